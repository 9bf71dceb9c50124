// The list of agents.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import type { Agent, ApiToken } from '../api/types';
import { place, to } from '../router';
import { cluster } from '../state/cluster';
import { agents } from '../state/live';
import { loadOf, usageOf } from '../state/usage';
import { bytes, cores, plural, quantity } from '../text';
import { Dialog, Field, Form, attempt } from '../ui/dialog';
import { Choice, Search, matchesSearch } from '../ui/filters';
import { Copy, Heading, State, Usage } from '../ui/show';
import { Table, type Column } from '../ui/table';

const COLUMNS: Column<Agent>[] = [
  { title: 'Agent', show: (agent) => <a href={to(['agents', agent.agentId])}>{agent.agentId}</a>, by: (agent) => agent.agentId },
  { title: 'Status', show: (agent) => <State value={agent.problem ? 'unhealthy' : agent.status} />, by: (agent) => agent.status },
  { title: 'Scheduling', show: (agent) => <State value={agent.scheduling} />, by: (agent) => agent.scheduling, class: 'wide' },
  {
    title: 'Sessions',
    show: (agent) => <Usage label="Sessions" used={usageOf(agent).sessions} total={agent.capacity.maxSessions ?? null} />,
    by: (agent) => usageOf(agent).sessions,
  },
  {
    title: 'CPU',
    show: (agent) => <Usage label="CPU" used={usageOf(agent).cpu} total={quantity(agent.capacity.cpu) || null} format={cores} />,
    by: (agent) => loadOf(agent),
    class: 'wide',
  },
  {
    title: 'Memory',
    show: (agent) => <Usage label="Memory" used={usageOf(agent).memory} total={quantity(agent.capacity.memory) || null} format={bytes} />,
    by: (agent) => usageOf(agent).memory,
    class: 'wide',
  },
  { title: 'Platform', show: (agent) => agent.platform, by: (agent) => agent.platform, class: 'wide' },
  { title: 'Region', show: (agent) => agent.region || '–', by: (agent) => agent.region, class: 'wide' },
  { title: 'Actions', show: (agent) => <CordonButton agent={agent} />, class: 'buttons' },
];

export function Agents() {
  const [adding, setAdding] = useState(false);
  const all = agents.all.value;
  const { query } = place.value;
  const shown = all.filter(
    (agent) =>
      (!query.get('status') || agent.status === query.get('status')) &&
      (!query.get('scheduling') || agent.scheduling === query.get('scheduling')) &&
      matchesSearch(agent.agentId, agent.platform, agent.region, ...Object.entries(agent.labels).flat()),
  );
  const note = shown.length === all.length ? plural(all.length, 'agent') : `${shown.length} of ${plural(all.length, 'agent')}`;
  return (
    <>
      <Heading title="Agents" note={note}>
        <Search label="Search agents" />
        <Choice label="Status" name="status" all="Online and offline" options={['online', 'offline']} />
        <Choice label="Scheduling" name="scheduling" all="All scheduling" options={['eligible', 'cordoned', 'draining']} />
        <button type="button" class="primary" onClick={() => setAdding(true)}>Add agent</button>
      </Heading>
      <Table
        label="Agents"
        records={shown}
        columns={COLUMNS}
        keyOf={(agent) => agent.agentId}
        open={(agent) => to(['agents', agent.agentId])}
        empty={agents.complete.value ? 'No agent matches. Agents run sessions on a machine, a Docker engine or a Kubernetes cluster.' : 'Loading'}
      />
      {adding && <AddAgent onClose={() => setAdding(false)} />}
    </>
  );
}

export function CordonButton({ agent }: { agent: Agent }) {
  const isEligible = agent.scheduling === 'eligible';
  const action = isEligible ? 'cordon' : 'uncordon';
  return (
    <button
      type="button"
      onClick={() => attempt(() => send('POST', `/agents/${agent.agentId}/${action}`))}
      title={isEligible ? 'Accept no new sessions' : 'Accept new sessions again'}
      aria-label={`${isEligible ? 'Cordon' : 'Uncordon'} ${agent.agentId}`}
    >
      {isEligible ? 'Cordon' : 'Uncordon'}
    </button>
  );
}

/** Creates a join token for a new agent, and shows the command that uses it. */
function AddAgent({ onClose }: { onClose: () => void }) {
  const [created, setCreated] = useState<{ id: string; runtime: string; token: string } | null>(null);
  if (!created) {
    const submit = async ({ id = '', runtime = '' }: Record<string, string>) => {
      const body = { join: `agent:${id}`, description: `agent ${id}`, expiresIn: '1h' };
      const token = await send<ApiToken>('POST', '/tokens', body);
      setCreated({ id, runtime, token: token.token ?? '' });
    };
    return (
      <Dialog title="Add an agent" onClose={onClose}>
        <Form action="Create token" submit={submit} onCancel={onClose}>
          <Field label="Agent id" name="id" required hint="A new name, such as docker-7" />
          <Field label="Runtime" name="runtime" options={['docker', 'process', 'kubernetes']} />
        </Form>
      </Dialog>
    );
  }
  const servers = (cluster.value?.members ?? []).map((member) => member.http).join(',');
  const trust = servers.includes('https://') ? ' --ca-file ca.pem' : '';
  const command =
    `regent agent run --agent-id ${created.id} --servers ${servers}${trust} --join-token-file join ` +
    `--data DIR --runtime ${created.runtime}`;
  return (
    <Dialog title={`Add agent ${created.id}`} onClose={onClose}>
      <ol>
        <li>
          <p>On the machine of the agent, store this token in the file <code>join</code>. It works once, for an hour.</p>
          <Copy text={created.token} label="Copy token" />
        </li>
        <li>
          <p>Start the agent there:</p>
          <Copy text={command} label="Copy command" />
        </li>
      </ol>
      <footer><button type="button" class="primary" onClick={onClose}>Done</button></footer>
    </Dialog>
  );
}
