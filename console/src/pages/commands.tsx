// Commands that are in flight or failed.
import { send } from '../api/client';
import type { Command } from '../api/types';
import { place, to } from '../router';
import { commands } from '../state/live';
import { plural } from '../text';
import { attempt } from '../ui/dialog';
import { Choice, matchesSearch, Search } from '../ui/filters';
import { Ago, Heading, State } from '../ui/show';
import { type Column, Table } from '../ui/table';

const IN_FLIGHT: readonly string[] = ['pending', 'sent', 'acknowledged'];

const COLUMNS: Column<Command>[] = [
  { title: 'Action', text: (command) => command.action.replaceAll('_', ' ') },
  {
    title: 'Status',
    show: (command) => <State value={command.status} />,
    by: (command) => command.status,
    class: 'wide amount',
  },
  {
    title: 'Session',
    text: (command) => command.sessionId,
    show: ({ sessionId }) => (sessionId ? <a href={to(['sessions', sessionId])}>{sessionId}</a> : '–'),
  },
  {
    title: 'Agent',
    text: (command) => command.agentId,
    show: ({ agentId }) => <a href={to(['agents', agentId])}>{agentId}</a>,
    class: 'wide',
  },
  {
    title: 'Sent',
    show: (command) => plural(command.attempts, 'time'),
    by: (command) => command.attempts,
    class: 'wide short',
  },
  {
    title: 'Created',
    show: (command) => <Ago time={command.createdAt} />,
    by: (command) => command.createdAt,
    class: 'wide age',
  },
  { title: 'Actions', show: (command) => <CommandButton command={command} />, class: 'buttons' },
];

export function Commands() {
  const status = place.value.query.get('status') ?? 'in flight';
  const all = commands.all.value;
  const shown = all.filter(
    (command) =>
      (status === 'in flight' ? IN_FLIGHT.includes(command.status) : command.status === status) &&
      matchesSearch(command.action, command.agentId, command.sessionId, command.error),
  );
  return (
    <>
      <Heading title="Commands" note={`${plural(shown.length, 'command')}, ${status}`}>
        <Search label="Search commands" />
        <Choice
          label="Status"
          name="status"
          all="In flight"
          options={['failed', 'completed', 'cancelled', 'expired']}
        />
      </Heading>
      <Table
        label="Commands"
        records={shown}
        columns={COLUMNS}
        keyOf={(command) => command.commandId}
        note={(command) => command.error ?? (IN_FLIGHT.includes(command.status) ? command.progress?.message : null)}
        order={{ column: 5, descending: true }}
        empty={
          commands.complete.value
            ? `No command is ${status}. Commands tell agents to start and stop sessions.`
            : 'Loading'
        }
      />
    </>
  );
}

function CommandButton({ command }: { command: Command }) {
  const act = (action: string) => attempt(() => send('POST', `/commands/${command.commandId}/${action}`));
  const name = `${command.action} of ${command.sessionId ?? command.agentId}`;
  // Only custom actions have a sender, and their handlers can be asked to stop.
  if (IN_FLIGHT.includes(command.status) && (command.status !== 'acknowledged' || command.sender)) {
    if (command.stopRequested) return <>Stop requested</>;
    return (
      <button type="button" onClick={() => act('cancel')} aria-label={`Cancel ${name}`}>
        Cancel
      </button>
    );
  }
  if (['failed', 'cancelled', 'expired'].includes(command.status) && !command.trimmed) {
    return (
      <button type="button" onClick={() => act('retry')} aria-label={`Retry ${name}`}>
        Retry
      </button>
    );
  }
  return null;
}
