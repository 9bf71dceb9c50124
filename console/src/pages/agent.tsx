// One agent: its state, capacity, replicas and sessions.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import type { Agent, ApiToken } from '../api/types';
import { SendCommand } from '../command/send';
import { go, to } from '../router';
import { sessions } from '../state/live';
import { useQuery } from '../state/query';
import { bytes, cores, plural, quantity } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask, Dialog, Field, FormDialog, tell } from '../ui/dialog';
import { Ago, Copy, Disk, Facts, Heading, Panel, State, Usage } from '../ui/show';
import { AGENT_PACE, CordonButton, versionOf } from './agents';
import { SessionTable } from './sessions';

export function AgentPage({ name }: { name: string }) {
  const [dialog, setDialog] = useState<'drain' | 'send' | null>(null);
  const [secret, setSecret] = useState('');
  const path = `/agents/${encodeURIComponent(name)}`;
  const { data: agent, revision, error } = useQuery<Agent>(path, AGENT_PACE);
  if (!agent) return <Heading title={name} note={error?.message ?? 'Loading'} />;
  const own = sessions.all.value.filter((session) => session.agentId === name);

  const createToken = async () => {
    const text = `The token lets a program act as agent ${name}. Existing tokens of the agent stay valid.`;
    if (!(await ask('Create a token?', text, 'Create token'))) return;
    setSecret((await send<ApiToken>('POST', `${path}/token`)).token ?? '');
  };
  const declareLost = async () => {
    const text =
      `Sessions of agent ${name} with the policy "replace" start on other agents now, with the last save of their homes, if there ` +
      'is one. The others become lost. If the machine is only cut off, its programs keep running until the agent returns.';
    if (!(await ask('Declare this agent lost?', text, 'Declare agent lost'))) return;
    await send('POST', `${path}/lost?unchangedSince=${revision}`);
    tell(`Agent ${name} was declared lost.`);
  };
  const remove = async () => {
    const live = agent.allocated.sessions + (agent.allocated.stopped ?? 0);
    const lost = live
      ? `Its ${plural(live, 'session')} will be lost, or move if the policy is "replace".`
      : 'It has no sessions.';
    if (!(await ask('Delete this agent?', `Agent ${name} and its tokens are deleted. ${lost}`, 'Delete agent'))) return;
    await send('DELETE', `${path}?force=${live > 0}&unchangedSince=${revision}`);
    go(to(['agents']));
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
        <button type="button" onClick={() => setDialog('drain')}>
          Drain
        </button>
        {agent.status === 'offline' && <ActionButton onClick={declareLost}>Declare lost</ActionButton>}
        <button type="button" onClick={() => setDialog('send')}>
          Send command
        </button>
        <ActionButton onClick={createToken}>Create token</ActionButton>
        <ActionButton onClick={remove}>Delete</ActionButton>
      </Heading>
      {agent.problem && (
        <p class="attention">This agent gets no sessions until its machine is repaired: {agent.problem}</p>
      )}
      {agent.scheduling === 'draining' && <DrainProgress drain={agent.drain} />}
      <Panel title="Agent" link={<a href={to(['commands'], { agent: name })}>Its commands</a>}>
        <Facts facts={factsOf(agent)} />
      </Panel>
      <Panel title={plural(own.length, 'session')}>
        <SessionTable sessions={own} empty="This agent has no sessions." />
      </Panel>
      {dialog === 'drain' && <Drain agent={agent} onClose={() => setDialog(null)} />}
      {dialog === 'send' && <SendCommand agent={agent} onClose={() => setDialog(null)} />}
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

function factsOf(agent: Agent): Parameters<typeof Facts>[0]['facts'] {
  const { capacity, allocated: used, queue, senders } = agent;
  const labels = Object.entries(agent.labels).map(([key, value]) => `${key}=${value}`);
  const replicas = agent.replicas.map(
    (replica) => `${replica.name || 'the agent'} on node ${replica.node}${replica.leader ? ' (leads)' : ''}`,
  );
  return [
    ['Sessions', <Usage label="Sessions" used={used.sessions} total={capacity.maxSessions ?? null} />],
    [
      'CPU reserved',
      <Usage label="CPU reserved" used={quantity(used.cpu)} total={quantity(capacity.cpu) || null} format={cores} />,
    ],
    [
      'Memory reserved',
      <Usage
        label="Memory reserved"
        used={quantity(used.memory)}
        total={quantity(capacity.memory) || null}
        format={bytes}
      />,
    ],
    ['GPUs reserved', capacity.gpu && <Usage label="GPUs reserved" used={used.gpu ?? 0} total={capacity.gpu} />],
    ['Disk', <Disk free={agent.diskFree} total={agent.diskTotal} />],
    ['Running command', queue?.running && <a href={to(['commands', queue.running])}>{queue.running}</a>],
    ['Waiting commands', queue?.waiting || null],
    ['Senders', [...(senders?.users ?? []), ...(senders?.groups ?? []).map((group) => `group ${group}`)].join(', ')],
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
        The agent has {plural(agent.allocated.sessions, 'session')} and accepts no new ones. Sessions with the policy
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
