// The state of the cluster in one look, for operators.

import type { ComponentChildren } from 'preact';
import { send, withQuery } from '../api/client';
import type { Agent, Cluster, Member, MetricSample, Session } from '../api/types';
import { to } from '../router';
import { stateOf } from '../session/status';
import { cluster } from '../state/cluster';
import { sessions } from '../state/live';
import { isAdmin } from '../state/login';
import { useQuery } from '../state/query';
import { plural } from '../text';
import { ActionButton } from '../ui/action_button';
import { Chart, type Point } from '../ui/chart';
import { ask, tell } from '../ui/dialog';
import { Ago, Disk, Heading, Instructions, Panel, Stack, State, toneOf, Usage } from '../ui/show';
import { type Column, Table } from '../ui/table';
import { loadOf } from './agents';
import { SESSION_STATES } from './sessions';

/** A node takes a sample every ten seconds. */
const HISTORY_PACE = { everyMs: 10_000, minPauseMs: 5_000 };
/** Agents in the overview: those with the highest load. */
const BUSIEST = 8;
/** Agents that the overview reads, besides those of nodes and those with the most sessions. */
const FIRST_AGENTS = 25;

interface AgentList {
  agents: Agent[];
  total: number;
}

export function Overview() {
  const status = cluster.value;
  const first = useQuery<AgentList>(`/agents?limit=${FIRST_AGENTS}`).data;
  const ids = [
    ...(status?.members ?? []).flatMap((member) => member.name ?? []),
    ...withMostSessions(sessions.all.value),
  ];
  const hasMore = first && first.total > first.agents.length && ids.length > 0;
  const more = useQuery<AgentList>(hasMore ? withQuery('/agents', { ids: ids.join(',') }) : null).data;
  const both = [...(first?.agents ?? []), ...(more?.agents ?? [])];
  const agents = [...new Map(both.map((agent) => [agent.agentId, agent])).values()];
  return (
    <>
      <Heading title="Overview" note={status ? summary(status) : 'Loading'} />
      <Attention status={status} />
      <History />
      {status && <Machines status={status} agents={agents} isPart={agents.length < (first?.total ?? 0)} />}
      <div class="halves">
        <SessionStates />
        <BusiestAgents agents={agents} total={first?.total} />
      </div>
    </>
  );
}

function withMostSessions(all: readonly Session[]): string[] {
  const counts = new Map<string, number>();
  for (const { agentId, programRuns } of all) {
    if (agentId && programRuns) counts.set(agentId, (counts.get(agentId) ?? 0) + 1);
  }
  const most = [...counts].sort(([a, ofA], [b, ofB]) => ofB - ofA || a.localeCompare(b)).slice(0, BUSIEST);
  return most.map(([id]) => id).sort();
}

function summary(status: Cluster): string {
  const leader = status.leader ? `node ${status.leader} leads` : 'no leader';
  const exceptions = status.failureTolerance && status.exceptedHomes;
  const except = exceptions ? `, except for ${plural(exceptions, 'home')}` : '';
  return `${plural(status.members.length, 'node')}, ${leader}, term ${status.term}; ${plural(status.failureTolerance ?? 0, 'machine')} can fail${except}`;
}

/** Problems that the cluster reports, and records that wait for an operator. */
function Attention({ status }: { status: Cluster | null }) {
  const offline = useQuery<AgentList>('/agents?status=offline&limit=1').data;
  const failed = useQuery<{ total: number }>('/commands?status=failed&retryable=true&brief=true&limit=1').data;
  const halted = useQuery<{ total: number }>('/rollouts?status=halted&limit=1').data;
  const isKnown = status && offline && failed && halted && sessions.complete.value;
  const waiting = sessions.all.value.filter((session) => session.state === 'pending' && !session.agentId);
  const items: ComponentChildren[] = (status?.problems ?? []).map((problem) => <Problem problem={problem} />);
  if (offline?.total === 1 && !hasProblem(offline.agents[0]!, status)) {
    const id = offline.agents[0]!.agentId;
    items.push(
      <>
        agent {id} is offline. <a href={to(['agents', id])}>Show agent {id}</a>
      </>,
    );
  } else if (offline && offline.total > 1) {
    items.push(
      <>
        {plural(offline.total, 'agent')} are offline.{' '}
        <a href={to(['agents'], { status: 'offline' })}>Show offline agents</a>
      </>,
    );
  }
  if (waiting.length) {
    const text = `${plural(waiting.length, 'session')} ${waiting.length === 1 ? 'waits' : 'wait'} for an agent with free capacity.`;
    items.push(
      <>
        {text} <a href={to(['sessions'], { state: 'pending' })}>Show waiting sessions</a>
      </>,
    );
  }
  if (halted?.total) {
    items.push(
      <>
        {plural(halted.total, 'rollout')} halted.{' '}
        <a href={to(['rollouts'], { status: 'halted' })}>Show halted rollouts</a>
      </>,
    );
  }
  if (failed?.total) {
    items.push(
      <>
        {plural(failed.total, 'command')} failed. <a href={to(['commands'], { status: 'to retry' })}>Show and retry</a>
      </>,
    );
  }
  return (
    <section class={items.length ? 'attention' : 'attention calm'} aria-label="Needs attention">
      {items.length ? (
        <>
          <h2>Needs attention</h2>
          <ul>
            {items.map((item) => (
              <li>{item}</li>
            ))}
          </ul>
        </>
      ) : (
        <p>{isKnown ? 'No problems found' : 'Loading'}</p>
      )}
    </section>
  );
}

/** Returns true if a problem already says that this agent or its machine is offline. */
function hasProblem(agent: Agent, status: Cluster | null): boolean {
  const member = status?.members.find((member) => member.name === agent.agentId);
  return (status?.problems ?? []).some(
    ({ code, subject }) =>
      (code === 'agent_offline' && subject === `agent/${agent.agentId}`) ||
      (code === 'node_unreachable' && subject === `node/${member?.id}`),
  );
}

const SEVERITIES = { error: 'Error', warning: 'Warning', info: 'Recent' };

function Problem({ problem }: { problem: NonNullable<Cluster['problems']>[number] }) {
  const advice = `${problem.severity === 'info' ? 'If it lasts' : 'To do'}: ${problem.action}.`;
  return (
    <>
      <strong>{SEVERITIES[problem.severity]}:</strong> <Instructions text={`${problem.message}. ${advice}`} />
    </>
  );
}

function History() {
  const samples = useQuery<{ samples: MetricSample[] }>('/cluster/history', HISTORY_PACE).data?.samples ?? [];
  const points = (value: (sample: MetricSample) => number): Point[] =>
    samples.map((sample) => ({ time: Date.parse(sample.time), value: value(sample) }));
  return (
    <section class="history" aria-label="Last hour">
      <Chart title="Running sessions" points={points((sample) => sample.runningSessions)} />
      <Chart title="Agents online" points={points((sample) => sample.onlineAgents)} />
      <Chart title="Commands in flight" points={points((sample) => sample.openCommands)} />
      <Chart title="Writes per second" points={writes(samples)} format={(value) => value.toFixed(1)} />
    </section>
  );
}

/** Returns the growth of the revision per second. A restore raises it without writes. */
export function writes(samples: readonly MetricSample[]): Point[] {
  const points: Point[] = [];
  for (let n = 1; n < samples.length; n++) {
    const [before, after] = [samples[n - 1]!, samples[n]!];
    const time = Date.parse(after.time);
    const seconds = (time - Date.parse(before.time)) / 1000;
    const growth = after.revision - before.revision;
    if (seconds > 0 && growth < 2 ** 40) points.push({ time, value: growth / seconds });
  }
  return points;
}

/** A node and an agent that share a name, or one of the two. */
export interface Machine {
  name: string;
  member?: Member | undefined;
  agent?: Agent | undefined;
}

/** Agents count as machines only in a cluster from `regent init`. Elsewhere, one may stand for a whole Kubernetes cluster. */
export function machinesOf(members: readonly Member[], allAgents: readonly Agent[]): Machine[] {
  const withNode = members.map((member) => ({
    name: member.name ?? `node ${member.id}`,
    member,
    agent: allAgents.find((agent) => agent.agentId === member.name),
  }));
  if (!members.some((member) => member.name)) return withNode;
  const others = allAgents.filter((agent) => !members.some((member) => member.name === agent.agentId));
  return [...withNode, ...others.map((agent) => ({ name: agent.agentId, agent }))];
}

function Machines({ status, agents, isPart }: { status: Cluster; agents: readonly Agent[]; isPart: boolean }) {
  const newest = Math.max(...status.members.map((member) => member.appliedIndex ?? 0));
  const none = <span class="muted">–</span>;
  const ofNode = (show: (member: Member) => ComponentChildren) => (machine: Machine) =>
    machine.member ? show(machine.member) : none;
  const columns: Column<Machine>[] = [
    { title: 'Machine', text: ({ name, member }) => [name, member?.http.replace(/^https?:\/\//, '')], class: 'name' },
    { title: 'Node', show: ofNode((member) => <State value={member.reachable ? member.role : 'unreachable'} />) },
    { title: 'Agent', show: ({ agent }) => (agent ? <State value={agentState(agent)} /> : none), class: 'wide' },
    { title: 'Store', show: ofNode((member) => storeState(member, status) ?? none), class: 'wide' },
    { title: 'Last backup', show: ofNode((member) => <Ago time={member.lastBackupAt} />), class: 'wide' },
    { title: 'Lag', show: ofNode((member) => lag(member, newest)), class: 'wide short' },
    {
      title: 'Disk',
      show: ofNode((member) => <Disk free={member.diskFree} total={member.diskTotal} />),
      class: 'wide amount',
    },
    { title: 'Version', text: ({ member }) => member?.version, class: 'wide' },
    {
      title: 'Actions',
      show: ({ member }) => member && <NodeButtons member={member} status={status} />,
      class: 'buttons node',
    },
  ];
  return (
    <Panel title="Machines" link={isPart && <a href={to(['agents'])}>Further agents</a>}>
      <Table
        label="Machines"
        records={machinesOf(status.members, agents)}
        columns={columns}
        keyOf={({ name, member }) => (member ? `${member.id}`.padStart(20) : name)}
        empty="Loading"
      />
    </Panel>
  );
}

function agentState(agent: Agent): string {
  if (agent.problem) return 'unhealthy';
  return agent.status === 'online' && agent.scheduling !== 'eligible' ? agent.scheduling : agent.status;
}

function storeState(member: Member, status: Cluster): ComponentChildren {
  if (!status.homeStores?.includes(member.id)) return null;
  const has = (code: string) =>
    status.problems?.some((problem) => problem.code === code && problem.subject === `node/${member.id}`);
  if (!member.reachable || has('store_offline')) return <State value="offline" />;
  return <State value={has('store_full') ? 'unhealthy' : 'online'} />;
}

function lag(member: Member, newest: number): string {
  if (!member.reachable) return '–';
  const behind = newest - (member.appliedIndex ?? newest);
  return behind > 0 ? plural(behind, 'entry', 'entries') : 'none';
}

function NodeButtons({ member, status }: { member: Member; status: Cluster }) {
  const { id } = member;
  const lead = async () => {
    const text = `Node ${id} becomes the leader. Writes wait for a moment and do not fail.`;
    if (await ask('Transfer leadership?', text, 'Transfer leadership')) {
      await send('POST', '/cluster/transfer', { to: id });
      tell(`Node ${id} is the leader.`);
    }
  };
  const remove = async () => {
    const text = `Node ${id} leaves the cluster for good. Its id cannot be used again. Add another node first if this one voted.`;
    if (await ask('Remove this node?', text, `Remove node ${id}`)) {
      await send('DELETE', `/cluster/members/${id}`);
      tell(`Node ${id} was removed.`);
    }
  };
  return (
    <>
      {member.reachable && member.voter && id !== status.leader && (
        <ActionButton onClick={lead} aria-label={`Make leader: node ${id}`}>
          Make leader
        </ActionButton>
      )}
      {/* The problem of a dead machine names the command that replaces it together with its agent. */}
      {isAdmin.value && !member.reachable && !member.name && (
        <ActionButton onClick={remove} aria-label={`Remove node ${id}`}>
          Remove
        </ActionButton>
      )}
    </>
  );
}

function SessionStates() {
  const all = sessions.all.value.map((session) => stateOf(session));
  const counts = SESSION_STATES.map((state) => ({
    state,
    count: all.filter((shown) => shown === state).length,
  })).filter(({ count }) => count > 0);
  return (
    <Panel title="Sessions" link={<a href={to(['sessions'])}>All sessions</a>}>
      {counts.length === 0 && <p class="empty">{sessions.complete.value ? 'No sessions' : 'Loading'}</p>}
      <Stack parts={counts.map(({ state, count }) => ({ tone: toneOf(state), count }))} />
      <ul class="legend">
        {counts.map(({ state, count }) => (
          <li>
            <a href={to(['sessions'], { state })}>
              <State value={state} /> <strong>{count.toLocaleString('en')}</strong>
            </a>
          </li>
        ))}
      </ul>
    </Panel>
  );
}

function BusiestAgents({ agents, total }: { agents: readonly Agent[]; total: number | undefined }) {
  const busiest = agents
    .map((agent) => ({ agent, load: loadOf(agent) }))
    .sort((a, b) => b.load - a.load || a.agent.agentId.localeCompare(b.agent.agentId))
    .slice(0, BUSIEST);
  return (
    <Panel
      title="Agents"
      link={<a href={to(['agents'])}>{total === undefined ? 'Loading' : plural(total, 'agent')}</a>}
    >
      {total === 0 && <p class="empty">No agents. Add one on the page Agents.</p>}
      <ul class="agents">
        {busiest.map(({ agent, load }) => (
          <li>
            <a href={to(['agents', agent.agentId])}>{agent.agentId}</a>
            <State value={agentState(agent)} />
            <span>{plural(agent.allocated.sessions, 'session')}</span>
            <Usage label="Scarcest resource" used={load} total={1} text={`${Math.round(load * 100)} % reserved`} />
          </li>
        ))}
      </ul>
    </Panel>
  );
}
