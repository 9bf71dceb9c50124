// Changes of the cluster as they happen, and those of the last minutes.
import { useEffect, useState } from 'preact/hooks';
import { ApiProblem, parseJson, pause, readAt, request, stale } from '../api/client';
import { serverEvents } from '../api/lines';
import type { Event } from '../api/types';
import { place } from '../router';
import { outdated, untilReconnect } from '../state/contact';
import { SILENCE_MS } from '../state/live';
import { plural } from '../text';
import { Choice, matchesSearch, Search } from '../ui/filters';
import { Heading } from '../ui/show';
import { type Column, Table } from '../ui/table';

/** Revisions before now whose events are shown at first, and events that the page keeps. */
const PAST_REVISIONS = 1_000;
const MAX_EVENTS = 5_000;
/** Time after which a silent stream has no past events. The API does not mark their end. */
const PAST_TIMEOUT_MS = 1_000;
const RETRY_MS = 1_000;
const NOUNS = [
  'session',
  'home',
  'agent',
  'command',
  'rollout',
  'lease',
  'template',
  'user',
  'token',
  'provider',
  'member',
] as const;

const COLUMNS: Column<Event>[] = [
  { title: 'Time', text: (event) => new Date(event.time).toLocaleTimeString(), by: order },
  {
    title: 'Event',
    text: (event) => [event.kind.replace('.', ' ').replaceAll('_', ' '), subjectOf(event)],
    class: 'name',
  },
  { title: 'By', text: (event) => event.by, class: 'wide' },
  { title: 'Reason', text: reason, class: 'wide name' },
];

export function Events() {
  const [events, setEvents] = useState<readonly Event[] | null>(null);
  const [paused, setPaused] = useState<readonly Event[] | null>(null);
  const kind = place.value.query.get('kind') ?? '';
  useEffect(() => {
    const stop = new AbortController();
    setEvents(null);
    void follow(kind, stop.signal, (added) => setEvents((events) => [...(events ?? []), ...added].slice(-MAX_EVENTS)));
    return () => stop.abort();
  }, [kind]);
  const shown = (paused ?? events ?? []).filter((event) =>
    matchesSearch(event.kind, subjectOf(event), event.by, reason(event)),
  );
  return (
    <>
      <Heading title="Events" note={events ? `${plural(shown.length, 'event')}${stateOf(paused !== null)}` : 'Loading'}>
        <Search label="Search events" />
        <Choice label="Kind" name="kind" all="All kinds" options={NOUNS} />
        <button type="button" aria-pressed={paused !== null} onClick={() => setPaused(paused ? null : (events ?? []))}>
          {paused ? 'Continue' : 'Pause'}
        </button>
      </Heading>
      <Table
        label="Events"
        records={shown}
        columns={COLUMNS}
        keyOf={(event) => event.id}
        order={{ column: 0, descending: true }}
        empty={
          !events
            ? 'Loading'
            : events.length
              ? 'No event matches.'
              : 'No recent events. Every change of the cluster appears here.'
        }
      />
    </>
  );
}

function stateOf(isPaused: boolean): string {
  if (isPaused) return ', paused';
  return outdated.value ? '' : ', live';
}

function order(event: Event): string {
  const [revision = '', n = ''] = event.id.split('.');
  return revision.padStart(16, '0') + n.padStart(10, '0');
}

/** Returns the name of the subject. Events name a home by its id. */
function subjectOf({ kind, subject, record }: Event): string {
  const home = kind.startsWith('home.') && (record as { name?: string } | null)?.name;
  return home || subject;
}

function reason(event: Event): string {
  const record = event.record as { reason?: string; error?: string } | null;
  return event.reason || record?.reason || record?.error || '';
}

async function follow(kinds: string, signal: AbortSignal, add: (events: Event[]) => void): Promise<void> {
  let after = '';
  while (!signal.aborted) {
    try {
      after ||= `${Math.max(1, (await readAt('/cluster', signal)).revision - PAST_REVISIONS)}.0`;
      const query = new URLSearchParams({ after, ...(kinds && { kinds }) });
      const response = await request(stale(`/events?${query}`), {
        signal: AbortSignal.any([signal, untilReconnect()]),
      });
      setTimeout(() => signal.aborted || add([]), PAST_TIMEOUT_MS);
      for await (const batch of serverEvents(response.body!, SILENCE_MS)) {
        if (signal.aborted) return;
        const messages = batch.filter((event) => event.type === 'message');
        const changes = messages.filter((event) => event.data).map((event) => parseJson<Event>(event.data));
        after = messages.at(-1)?.id ?? after;
        if (changes.length > 0) add(changes);
      }
    } catch (error) {
      // Some of the events were already deleted: begin with the oldest one.
      if (error instanceof ApiProblem && error.code === 'gone') after = 'oldest';
    }
    await pause(RETRY_MS, signal);
  }
}
