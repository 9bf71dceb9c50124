// One rollout, with a grid of its agents.
import { send, withQuery } from '../api/client';
import type { Rollout, RolloutAgent } from '../api/types';
import { JsonPanel, Progress } from '../command/parts';
import { go, place, to } from '../router';
import { useQuery } from '../state/query';
import { plural } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask } from '../ui/dialog';
import { PageLinks, usePage } from '../ui/paging';
import { Ago, Facts, Heading, Panel, Stack } from '../ui/show';

const TONES = { completed: 'good', failed: 'bad', running: 'busy', skipped: 'ended', waiting: 'rest' } as const;

export function RolloutPage({ name }: { name: string }) {
  const path = `/rollouts/${encodeURIComponent(name)}`;
  const { data: rollout, text = '', error } = useQuery<Rollout>(path);
  const status = place.value.query.get('status');
  const page = usePage<RolloutAgent>(withQuery(`${path}/agents`, { status }), 'agents');
  if (!rollout) return <Heading title={name} note={error?.message ?? 'Loading'} />;
  const { counts } = rollout;
  const parts = Object.entries(TONES)
    .map(([status, tone]) => ({ status, tone, count: counts[status as keyof typeof TONES] }))
    .filter(({ count }) => count > 0);
  const selection = Object.entries(rollout.labels).map((pair) => pair.join('='));
  if (rollout.region) selection.push(`region ${rollout.region}`);
  return (
    <>
      <Heading
        title={name}
        note={
          <>
            <Progress status={rollout.status} /> {rollout.reason}
          </>
        }
      >
        <Buttons rollout={rollout} path={path} />
      </Heading>
      <Panel
        title={`${rollout.action} on ${plural(counts.total, 'agent')}`}
        link={status && <a href={to(['rollouts', name])}>All agents</a>}
      >
        <Stack parts={parts} />
        <ul class="legend">
          {parts.map((part) => (
            <li>
              <a
                href={to(['rollouts', name], { status: part.status })}
                aria-current={part.status === status || undefined}
              >
                <Progress status={part.status} /> <strong>{part.count.toLocaleString('en')}</strong>
              </a>
            </li>
          ))}
        </ul>
        {page.records.length === 0 && <p class="empty">{page.empty('No agent has this status.')}</p>}
        <ul class="grid" aria-label="Agents">
          {page.records.map((agent) => (
            <Tile key={agent.agentId} agent={agent} />
          ))}
        </ul>
        <PageLinks page={page} label="agents" />
      </Panel>
      <div class="halves">
        <Panel title="Rollout">
          <Facts
            facts={[
              ['Sender', rollout.sender],
              ['Selection', selection.join(', ')],
              ['Agents at a time', rollout.maxParallel ?? 'all'],
              ['Failures that it tolerates', `${rollout.maxFailures ?? 'any'}`],
              ['Timeout', rollout.timeout],
              ['Started', <Ago time={rollout.createdAt} />],
              ['Ended', <Ago time={rollout.completedAt} />],
            ]}
          />
        </Panel>
        <JsonPanel title="Payload" record={text} member="payload" />
      </div>
    </>
  );
}

function Tile({ agent: { agentId, status, commandId, error, reason } }: { agent: RolloutAgent }) {
  const why = error ?? reason;
  const tone = TONES[status as keyof typeof TONES];
  const content = (
    <>
      <span class={`state ${tone}`}>
        <span>{agentId}</span>
      </span>
      <small>{why ? `${status}: ${why}` : status}</small>
    </>
  );
  return (
    <li class={tone} title={why ? `${agentId}\n${why}` : agentId}>
      {commandId ? <a href={to(['commands', commandId])}>{content}</a> : <div>{content}</div>}
    </li>
  );
}

function Buttons({ rollout: { name, status, counts, completedAt }, path }: { rollout: Rollout; path: string }) {
  const cancel = async () => {
    const text = 'No further agent gets the action. Those that run it are asked to stop.';
    if (await ask(`Cancel rollout ${name}?`, text, 'Cancel rollout')) await send('POST', `${path}/cancel`);
  };
  const retry = async () => {
    const text = 'Each agent on which the action has failed runs it again. Then the waiting ones follow.';
    if (await ask(`Retry rollout ${name}?`, text, 'Retry rollout')) await send('POST', `${path}/retry`);
  };
  const remove = async () => {
    if (!(await ask(`Delete rollout ${name}?`, 'Its commands and their results are deleted, too.', 'Delete rollout')))
      return;
    await send('DELETE', path);
    go(to(['rollouts']));
  };
  const isOpen = status === 'running' || status === 'halted';
  const mayRetry = status === 'halted' || (isOpen ? counts.failed > 0 : completedAt && status !== 'completed');
  return (
    <>
      {mayRetry && (
        <ActionButton class="primary" onClick={retry}>
          Retry
        </ActionButton>
      )}
      {isOpen && <ActionButton onClick={cancel}>Cancel</ActionButton>}
      {completedAt && <ActionButton onClick={remove}>Delete</ActionButton>}
    </>
  );
}
