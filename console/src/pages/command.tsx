// One command: its progress, payload, result and earlier runs.
import type { Agent, Command } from '../api/types';
import { AgentLink, CommandButton, isInFlight, JsonPanel } from '../command/parts';
import { useQuery } from '../state/query';
import { Ago, Facts, Heading, Panel, State, Usage } from '../ui/show';
import { partOf } from './commands';

export function CommandPage({ name }: { name: string }) {
  const { data: command, text = '', error } = useQuery<Command>(`/commands/${encodeURIComponent(name)}`);
  if (!command) return <Heading title={name} note={error?.message ?? 'Loading'} />;
  const { status, progress, stopRequested, attempts, maxAttempts, runs = [] } = command;
  return (
    <>
      <Heading
        title={command.action}
        note={
          <>
            <State value={status} /> {name}
          </>
        }
      >
        <CommandButton command={command} />
      </Heading>
      {stopRequested && isInFlight(command) && (
        <p class="attention warning">
          Its agent was asked to stop it ({stopRequested.cause}), and has not answered yet. It can still complete.
        </p>
      )}
      {status === 'pending' && <Obstacle command={command} />}
      {command.error && (
        <Panel title={isInFlight(command) ? 'Error of the last attempt' : 'Error'}>
          <pre class="output" tabIndex={0}>
            {command.error}
          </pre>
        </Panel>
      )}
      {progress && (
        <Panel title={isInFlight(command) ? 'Progress' : 'Last progress'} link={<Ago time={progress.at} />}>
          <div class="progress">
            {progress.percent != null && (
              <Usage label="Progress" used={progress.percent} total={100} text={`${progress.percent} %`} warn={false} />
            )}
            <p>{progress.message}</p>
          </div>
        </Panel>
      )}
      <Panel title="Command">
        <Facts
          facts={[
            ['Agent', <AgentLink id={command.agentId} />],
            ['Replica', command.replica],
            ['Sender', command.sender ?? 'the cluster'],
            ['Part of', partOf(command)],
            ['Run', command.run],
            ['Attempts', maxAttempts ? `${attempts} of ${maxAttempts}` : `${attempts}`],
            ['Timeout', command.timeout],
            ['Created', <Ago time={command.createdAt} />],
            ['Sent', <Ago time={command.sentAt} />],
            ['Ended', <Ago time={command.completedAt} />],
          ]}
        />
      </Panel>
      {command.trimmed ? (
        <p class="attention warning">Its payload and result were removed, to free memory or because of their size.</p>
      ) : (
        <div class="halves">
          <JsonPanel title="Payload" record={text} member="payload" />
          {status === 'completed' && <JsonPanel title="Result" record={text} member="result" />}
        </div>
      )}
      {runs.length > 0 && (
        <Panel title="Earlier runs">
          <ul class="rows">
            {runs.toReversed().map((run) => (
              <li key={run.run}>
                <span>
                  Run {run.run}: <State value={run.status} />
                </span>
                <Ago time={run.completedAt} />
                {run.error && <small>{run.error}</small>}
              </li>
            ))}
          </ul>
        </Panel>
      )}
    </>
  );
}

/** Says why a command waits, if the user may read its agent. */
function Obstacle({ command: { agentId, sender } }: { command: Command }) {
  const agent = useQuery<Agent>(`/agents/${agentId}`).data;
  const waits = (reason: string) => <p class="attention warning">It waits, because {reason}.</p>;
  if (agent?.status === 'offline') return waits('its agent is offline');
  // The actions of sessions wait for neither of the following.
  if (!agent || !sender) return null;
  if (agent.scheduling !== 'eligible') return waits(`its agent is ${agent.scheduling}`);
  return agent.queue?.running ? waits('its agent runs an earlier command') : null;
}
