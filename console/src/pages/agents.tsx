// The list of agents.
import { useState } from 'preact/hooks';
import { send, withQuery } from '../api/client';
import type { Agent } from '../api/types';
import { place, to } from '../router';
import { bytes, cores, quantity } from '../text';
import { ActionButton } from '../ui/action_button';
import { Choice, Search } from '../ui/filters';
import { PageLinks, usePage } from '../ui/paging';
import { Disk, Heading, State, Usage } from '../ui/show';
import { type Column, Lines, Table } from '../ui/table';
import { AddAgent } from './add_agent';

/** Heartbeats report the disks, without a change of the log. */
export const AGENT_PACE = { everyMs: 5_000 };

const COLUMNS: Column<Agent>[] = [
  {
    title: 'Agent',
    text: (agent) => [agent.agentId, agent.region],
    show: ({ agentId, region }) => <Lines lines={[<a href={to(['agents', agentId])}>{agentId}</a>, region]} />,
    class: 'name',
  },
  {
    title: 'Status',
    show: ({ problem, status, scheduling }) => (
      <Lines lines={[<State value={problem ? 'unhealthy' : status} />, scheduling]} />
    ),
    by: (agent) => `${agent.status} ${agent.scheduling}`,
  },
  {
    title: 'Sessions',
    show: (agent) => (
      <Usage label="Sessions" used={agent.allocated.sessions} total={agent.capacity.maxSessions ?? null} />
    ),
    by: (agent) => agent.allocated.sessions,
    class: 'wide short',
  },
  {
    title: 'CPU reserved',
    show: (agent) => (
      <Usage
        label="CPU reserved"
        used={quantity(agent.allocated.cpu)}
        total={quantity(agent.capacity.cpu) || null}
        format={cores}
      />
    ),
    by: (agent) => loadOf(agent),
    class: 'wide',
  },
  {
    title: 'Memory reserved',
    show: (agent) => (
      <Usage
        label="Memory reserved"
        used={quantity(agent.allocated.memory)}
        total={quantity(agent.capacity.memory) || null}
        format={bytes}
      />
    ),
    by: (agent) => quantity(agent.allocated.memory),
    class: 'wide amount',
  },
  {
    title: 'Disk',
    show: (agent) => <Disk free={agent.diskFree} total={agent.diskTotal} />,
    by: (agent) => agent.diskFree ?? 0,
    class: 'wide',
  },
  { title: 'Runtime', text: (agent) => [`${agent.platform} ${versionOf(agent)}`, isolationOf(agent)], class: 'wide' },
  { title: 'Actions', show: (agent) => <CordonButton agent={agent} />, class: 'buttons' },
];

export function versionOf(agent: Agent): string {
  const { version } = (agent.metadata ?? {}) as { version?: unknown };
  return typeof version === 'string' ? version : '';
}

function isolationOf({ isolation }: Agent): string {
  return isolation === 'none' ? 'no isolation' : (isolation ?? '');
}

/** Returns the share of the scarcest resource, from 0 to 1. */
export function loadOf({ allocated, capacity }: Agent): number {
  const share = (used: number, total: number) => (total > 0 ? used / total : 0);
  return Math.max(
    share(allocated.sessions, capacity.maxSessions ?? 0),
    share(quantity(allocated.cpu), quantity(capacity.cpu)),
    share(quantity(allocated.memory), quantity(capacity.memory)),
  );
}

export function Agents() {
  const [adding, setAdding] = useState(false);
  const { query } = place.value;
  const filters = { status: query.get('status'), scheduling: query.get('scheduling'), search: query.get('q') };
  const page = usePage<Agent>(withQuery('/agents', filters), 'agents', AGENT_PACE);
  return (
    <>
      <Heading title="Agents" note={page.count('agent')}>
        <Search label="Search agents" />
        <Choice label="Status" name="status" all="Online and offline" options={['online', 'offline']} />
        <Choice
          label="Scheduling"
          name="scheduling"
          all="All scheduling"
          options={['eligible', 'cordoned', 'draining']}
        />
        <button type="button" class="primary" onClick={() => setAdding(true)}>
          Add agent
        </button>
      </Heading>
      <Table
        label="Agents"
        records={page.records}
        isPart={page.isPart}
        columns={COLUMNS}
        keyOf={(agent) => agent.agentId}
        open={(agent) => to(['agents', agent.agentId])}
        note={(agent) => agent.problem}
        empty={page.empty('No agent matches. Agents run commands and sessions on your machines.')}
      />
      <PageLinks page={page} label="agents" />
      {adding && <AddAgent onClose={() => setAdding(false)} />}
    </>
  );
}

export function CordonButton({ agent }: { agent: Agent }) {
  const isEligible = agent.scheduling === 'eligible';
  const action = isEligible ? 'cordon' : 'uncordon';
  return (
    <ActionButton
      onClick={() => send('POST', `/agents/${agent.agentId}/${action}`)}
      title={isEligible ? 'Accept no new sessions and rollouts' : 'Accept them again'}
      aria-label={`${isEligible ? 'Cordon' : 'Uncordon'} ${agent.agentId}`}
    >
      {isEligible ? 'Cordon' : 'Uncordon'}
    </ActionButton>
  );
}
