// The list of agents.
import { useEffect, useState } from 'preact/hooks';
import { poll, send } from '../api/client';
import type { Agent, ApiToken } from '../api/types';
import { place, to } from '../router';
import { cluster } from '../state/cluster';
import { agents } from '../state/live';
import { loadOf, usageOf } from '../state/usage';
import { bytes, cores, plural, quantity } from '../text';
import { attempt, Dialog, Field, Form } from '../ui/dialog';
import { Choice, matchesSearch, Search } from '../ui/filters';
import { Copy, Disk, Heading, State, Usage } from '../ui/show';
import { type Column, Lines, Table } from '../ui/table';

/** Interval at which the disks are read. Events do not contain them. */
const DISK_INTERVAL_MS = 5_000;
/** The longest page of the API. Further agents show their disks on their own pages. */
const MAX_DISKS = 1_000;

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
      <Usage label="Sessions" used={usageOf(agent).sessions} total={agent.capacity.maxSessions ?? null} />
    ),
    by: (agent) => usageOf(agent).sessions,
    class: 'wide short',
  },
  {
    title: 'CPU reserved',
    show: (agent) => (
      <Usage
        label="CPU reserved"
        used={usageOf(agent).cpu}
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
        used={usageOf(agent).memory}
        total={quantity(agent.capacity.memory) || null}
        format={bytes}
      />
    ),
    by: (agent) => usageOf(agent).memory,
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

export function Agents() {
  const [adding, setAdding] = useState(false);
  const [disks, setDisks] = useState(new Map<string, Partial<Agent>>());
  useEffect(() => {
    const take = ({ agents }: { agents: Agent[] }) =>
      setDisks(
        new Map(agents.map(({ agentId, diskFree = null, diskTotal = null }) => [agentId, { diskFree, diskTotal }])),
      );
    return poll(`/agents?limit=${MAX_DISKS}`, DISK_INTERVAL_MS, take);
  }, []);
  const all = agents.all.value.map((agent) => ({ ...agent, ...disks.get(agent.agentId) }));
  const { query } = place.value;
  const shown = all.filter(
    (agent) =>
      (!query.get('status') || agent.status === query.get('status')) &&
      (!query.get('scheduling') || agent.scheduling === query.get('scheduling')) &&
      matchesSearch(
        agent.agentId,
        agent.platform,
        versionOf(agent),
        isolationOf(agent),
        agent.region,
        ...Object.entries(agent.labels).flat(),
      ),
  );
  const note =
    shown.length === all.length ? plural(all.length, 'agent') : `${shown.length} of ${plural(all.length, 'agent')}`;
  return (
    <>
      <Heading title="Agents" note={note}>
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
        records={shown}
        columns={COLUMNS}
        keyOf={(agent) => agent.agentId}
        open={(agent) => to(['agents', agent.agentId])}
        note={(agent) => agent.problem}
        empty={
          agents.complete.value
            ? 'No agent matches. Agents run sessions on a machine, a Docker engine or a Kubernetes cluster.'
            : 'Loading'
        }
      />
      {adding && <Add onClose={() => setAdding(false)} />}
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

/** Machines of a cluster from `regent init` join with one command. */
function Add({ onClose }: { onClose: () => void }) {
  const hasMachines = cluster.value?.members.some((member) => member.name);
  return hasMachines ? <AddMachine onClose={onClose} /> : <AddAgent onClose={onClose} />;
}

function AddMachine({ onClose }: { onClose: () => void }) {
  const [command, setCommand] = useState('');
  const submit = async ({ runtime = '' }: Record<string, string>) => {
    const body = { join: 'agent:*', description: 'console', expiresIn: '1h' };
    const token = await send<ApiToken>('POST', '/tokens', body);
    setCommand(`sudo regent join ${token.machineToken}${runtime === 'docker' ? ' --runtime docker' : ''}`);
  };
  return (
    <Dialog title="Add a machine" onClose={onClose}>
      {command ? (
        <>
          <p>Install Regent on the new machine, and run this there. It works once, for an hour.</p>
          <Copy text={command} label="Copy command" />
          <footer>
            <button type="button" class="primary" onClick={onClose}>
              Done
            </button>
          </footer>
        </>
      ) : (
        <Form action="Create token" submit={submit} onCancel={onClose}>
          <Field label="Runtime" name="runtime" options={['process', 'docker']} />
        </Form>
      )}
    </Dialog>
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
          <p>
            On the machine of the agent, store this token in the file <code>join</code>. It works once, for an hour.
          </p>
          <Copy text={created.token} label="Copy token" />
        </li>
        <li>
          <p>Start the agent there:</p>
          <Copy text={command} label="Copy command" />
        </li>
      </ol>
      <footer>
        <button type="button" class="primary" onClick={onClose}>
          Done
        </button>
      </footer>
    </Dialog>
  );
}
