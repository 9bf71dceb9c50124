// One agent: its state, capacity, replicas and sessions.
import { useEffect, useState } from 'preact/hooks';
import { poll, send } from '../api/client';
import type { Agent, ApiToken } from '../api/types';
import { go, to } from '../router';
import { agents, sessions } from '../state/live';
import { usageOf } from '../state/usage';
import { bytes, cores, plural, quantity } from '../text';
import { ask, attempt, Dialog, Field, FormDialog } from '../ui/dialog';
import { Ago, Copy, Disk, Facts, Heading, Panel, State, Usage } from '../ui/show';
import { CordonButton, versionOf } from './agents';
import { SessionTable } from './sessions';

/** Interval at which the disk and the progress of a drain are read. Events do not contain them. */
const POLL_INTERVAL_MS = 2_000;

export function AgentPage({ name }: { name: string }) {
  const [draining, setDraining] = useState(false);
  const [secret, setSecret] = useState('');
  const [polled, setPolled] = useState<Agent>();
  useEffect(() => poll<Agent>(`/agents/${encodeURIComponent(name)}`, POLL_INTERVAL_MS, setPolled), [name]);
  const agent = agents.all.value.find((agent) => agent.agentId === name);
  if (!agent) return <Heading title={name} note={agents.complete.value ? 'This agent does not exist.' : 'Loading'} />;
  const own = sessions.all.value.filter((session) => session.agentId === name);

  const createToken = async () => {
    const text = `The token lets a program act as agent ${name}. Existing tokens of the agent stay valid.`;
    if (!(await ask('Create a token?', text, 'Create token'))) return;
    await attempt(async () => setSecret((await send<ApiToken>('POST', `/agents/${name}/token`)).token ?? ''));
  };
  const declareLost = async () => {
    const text =
      `Sessions of agent ${name} with the policy "replace" start on other agents now, with the last save of their homes, if there ` +
      'is one. The others become lost. If the machine is only cut off, its programs keep running until the agent returns.';
    if (await ask('Declare this agent lost?', text, 'Declare agent lost')) {
      await attempt(() => send('POST', `/agents/${name}/lost`), `Agent ${name} was declared lost.`);
    }
  };
  const remove = async () => {
    const live = usageOf(agent).sessions + usageOf(agent).stopped;
    const lost = live
      ? `Its ${plural(live, 'session')} will be lost, or move if the policy is "replace".`
      : 'It has no sessions.';
    if (!(await ask('Delete this agent?', `Agent ${name} and its tokens are deleted. ${lost}`, 'Delete agent'))) return;
    if (await attempt(() => send('DELETE', `/agents/${name}${live ? '?force=true' : ''}`))) go(to(['agents']));
  };
  return (
    <>
      <Heading
        title={name}
        note={
          <>
            <State value={agent.problem ? 'unhealthy' : agent.status} /> <State value={agent.scheduling} />
          </>
        }
      >
        <CordonButton agent={agent} />
        <button type="button" onClick={() => setDraining(true)}>
          Drain
        </button>
        {agent.status === 'offline' && (
          <button type="button" onClick={declareLost}>
            Declare lost
          </button>
        )}
        <button type="button" onClick={createToken}>
          Create token
        </button>
        <button type="button" onClick={remove}>
          Delete
        </button>
      </Heading>
      {agent.problem && (
        <p class="attention">This agent gets no sessions until its machine is repaired: {agent.problem}</p>
      )}
      {agent.scheduling === 'draining' && <DrainProgress drain={polled?.drain} />}
      <Panel title="Agent">
        <Facts facts={factsOf(agent, polled)} />
      </Panel>
      <Panel title={plural(own.length, 'session')}>
        <SessionTable sessions={own} empty="This agent has no sessions." />
      </Panel>
      {draining && <Drain agent={agent} onClose={() => setDraining(false)} />}
      {secret && (
        <Dialog title={`Token of agent ${name}`} onClose={() => setSecret('')}>
          <p>
            This token is shown only once. Store it in the file that <code>--token-file</code> names.
          </p>
          <Copy text={secret} label="Copy token" />
          <footer>
            <button type="button" class="primary" onClick={() => setSecret('')}>
              Done
            </button>
          </footer>
        </Dialog>
      )}
    </>
  );
}

function factsOf(agent: Agent, polled: Agent | undefined): Parameters<typeof Facts>[0]['facts'] {
  const { capacity } = agent;
  const used = usageOf(agent);
  const labels = Object.entries(agent.labels).map(([key, value]) => `${key}=${value}`);
  const replicas = agent.replicas.map(
    (replica) => `${replica.name || 'the agent'} on node ${replica.node}${replica.leader ? ' (leads)' : ''}`,
  );
  return [
    ['Sessions', <Usage label="Sessions" used={used.sessions} total={capacity.maxSessions ?? null} />],
    [
      'CPU reserved',
      <Usage label="CPU reserved" used={used.cpu} total={quantity(capacity.cpu) || null} format={cores} />,
    ],
    [
      'Memory reserved',
      <Usage label="Memory reserved" used={used.memory} total={quantity(capacity.memory) || null} format={bytes} />,
    ],
    ['GPUs reserved', capacity.gpu && <Usage label="GPUs reserved" used={used.gpu} total={capacity.gpu} />],
    ['Disk', <Disk free={polled?.diskFree} total={polled?.diskTotal} />],
    ['Running command', polled?.queue?.running],
    ['Waiting commands', polled?.queue?.waiting || null],
    ['Platform', agent.platform],
    ['Version', versionOf(agent)],
    ['Isolation', agent.isolation === 'none' ? 'none: sessions can read the files of other users' : agent.isolation],
    ['Region', agent.region],
    ['Labels', labels.join(', ')],
    ['Shared folders', agent.folders?.join(', ')],
    ['Connected', agent.connectedAt && <Ago time={agent.connectedAt} />],
    ['Connections', replicas.join(', ')],
  ];
}

function DrainProgress({ drain }: { drain: Agent['drain'] }) {
  if (!drain) return null;
  return (
    <div class="attention warning" role="status">
      {drain.complete ? 'The drain is complete.' : `The drain has ${plural(drain.homes, 'home')} left.`}
      {drain.unsavedHomes > 0 && ` Not saved, and only on this agent: ${plural(drain.unsavedHomes, 'home')}.`}
      {drain.details.map((line) => (
        <div>{line}</div>
      ))}
    </div>
  );
}

function Drain({ agent, onClose }: { agent: Agent; onClose: () => void }) {
  const submit = ({ deadline }: Record<string, string>) =>
    send('POST', `/agents/${agent.agentId}/drain`, deadline ? { deadline } : {});
  return (
    <FormDialog title={`Drain ${agent.agentId}`} action="Drain agent" submit={submit} onClose={onClose}>
      <p>
        The agent has {plural(usageOf(agent).sessions, 'session')} and accepts no new ones. Sessions with the policy
        "replace" move to other agents, and the others follow at the deadline. Saved homes move with them. A session
        whose home cannot follow ends instead, and keeps its files; a temporary home goes to the trash 24 hours later.
        Paused programs end at the deadline, and their sessions stay asleep.
      </p>
      <Field
        label="Move or end the remaining sessions after"
        name="deadline"
        placeholder="never"
        hint="Such as 30m or 2h"
      />
    </FormDialog>
  );
}
