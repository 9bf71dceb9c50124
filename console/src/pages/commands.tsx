// The list of commands, newest first: those of the user, or all for operators.
import { useState } from 'preact/hooks';
import { withQuery } from '../api/client';
import type { Command } from '../api/types';
import { AgentLink, CommandButton, isInFlight } from '../command/parts';
import { SendCommand } from '../command/send';
import { place, to } from '../router';
import { Choice, Search } from '../ui/filters';
import { PageLinks, usePage } from '../ui/paging';
import { Ago, Heading, State } from '../ui/show';
import { type Column, Lines, Table } from '../ui/table';

/** Choices of the filter that are not one status. */
const SELECTIONS = new Map<string, Record<string, string>>([
  ['in flight', { open: 'true' }],
  ['to retry', { status: 'failed', retryable: 'true' }],
]);

const COLUMNS: Column<Command>[] = [
  {
    title: 'Action',
    text: (command) => [command.action, command.commandId],
    show: ({ action, commandId }) => <Lines lines={[<a href={to(['commands', commandId])}>{action}</a>, commandId]} />,
    class: 'name',
  },
  {
    title: 'Status',
    show: (command) => <State value={command.status} />,
    by: (command) => command.status,
    class: 'status',
  },
  {
    title: 'Agent',
    text: (command) => command.agentId,
    show: ({ agentId }) => <AgentLink id={agentId} />,
    class: 'wide',
  },
  { title: 'Part of', text: (command) => command.rollout ?? command.sessionId, show: partOf, class: 'wide' },
  { title: 'Sender', text: (command) => command.sender, class: 'wide' },
  {
    title: 'Created',
    show: (command) => <Ago time={command.createdAt} />,
    by: (command) => command.createdAt,
    class: 'wide age',
  },
  { title: 'Actions', show: (command) => <CommandButton command={command} />, class: 'buttons' },
];

export function Commands() {
  const [isSending, setSending] = useState(false);
  const { query } = place.value;
  const status = query.get('status');
  const filters = {
    ...(SELECTIONS.get(status ?? '') ?? { status }),
    search: query.get('q'),
    agent: query.get('agent'),
  };
  const page = usePage<Command>(withQuery('/commands?newest=true&brief=true', filters), 'commands');
  return (
    <>
      <Heading title="Commands" note={page.count('command') + (filters.agent ? ` of agent ${filters.agent}` : '')}>
        <Search label="Search commands" />
        <Choice
          label="Status"
          name="status"
          all="All statuses"
          options={[...SELECTIONS.keys(), 'failed', 'completed', 'cancelled', 'expired']}
        />
        <button type="button" class="primary" onClick={() => setSending(true)}>
          Send command
        </button>
      </Heading>
      <Table
        label="Commands"
        records={page.records}
        isPart={page.isPart}
        columns={COLUMNS}
        keyOf={(command) => command.commandId}
        open={(command) => to(['commands', command.commandId])}
        note={(command) => command.error ?? (isInFlight(command) ? command.progress?.message : null)}
        order={{ column: 5, descending: true }}
        empty={page.empty('No command matches. A command tells an agent to run an action.')}
      />
      <PageLinks page={page} label="commands" />
      {isSending && <SendCommand onClose={() => setSending(false)} />}
    </>
  );
}

export function partOf({ rollout, sessionId }: Command) {
  if (rollout) return <a href={to(['rollouts', rollout])}>{rollout}</a>;
  return sessionId ? <a href={to(['sessions', sessionId])}>{sessionId}</a> : '–';
}
