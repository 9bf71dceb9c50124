// Sessions and templates, which many pages need, and the event stream.
//
// The stream tells all queries that the cluster has changed. The list of sessions is too long to be read for each change, so it also
// applies their events. Those lack what a node derives from other records, so the list is still read again, at a slower pace.
import { computed, effect } from '@preact/signals';
import {
  ApiProblem,
  type ListPage,
  MAX_PAGE,
  parseJson,
  pause,
  reach,
  readAt,
  request,
  revision,
  stale,
  withQuery,
} from '../api/client';
import { serverEvents } from '../api/lines';
import type { Event, Session, Template } from '../api/types';
import { Collection } from './collection';
import { reconnect, untilReconnect } from './contact';
import { user } from './login';
import { keepCurrent } from './query';

/** Nodes send a comment every 15 s. A longer silence means that the connection is lost. */
export const SILENCE_MS = 40_000;
const RETRY_MS = 1_000;
/** Shortest time between two reads of the sessions, and the time that each session adds. */
const SESSIONS_PAUSE_MS = 3_000;
const PAUSE_PER_SESSION_MS = 3;
/** The same for templates, which are large because of their icons. An event of a template ends it. */
const TEMPLATES_PAUSE_MS = 10_000;
/** Number of records in the first page, which is shown while the others are read. */
const FIRST_PAGE = 200;
/** Position after all events of a revision. */
const END_OF_REVISION = 4_294_967_295;

export const sessions = new Collection<Session>((session) => session.name);
export const templates = new Collection<Template>((template) => template.name);

/** Follows the cluster while a user is logged in. */
export function start(): void {
  // A browser has six connections to a node for all its tabs, so hidden ones end their streams.
  document.addEventListener('visibilitychange', reconnect);
  const login = computed(() => user.value?.id);
  effect(() => {
    login.value;
    sessions.clear();
    templates.clear();
  });
  // Other rights give other lists. The old ones stay until then, so that open forms keep their text.
  const rights = computed(() => user.value && JSON.stringify([user.value.id, user.value.role, user.value.groups]));
  effect(() => {
    const stop = new AbortController();
    if (rights.value) void follow(stop.signal);
    return () => stop.abort();
  });
}

async function follow(stop: AbortSignal): Promise<void> {
  // The lists are at least as new as this revision, so the events after it complete them.
  let position = `${revision.peek()}.${END_OF_REVISION}`;
  const ofSessions = {
    get minPauseMs() {
      return SESSIONS_PAUSE_MS + sessions.all.peek().length * PAUSE_PER_SESSION_MS;
    },
  };
  void keepCurrent(stop, ofSessions, (signal) => load(sessions, 'sessions', signal));
  let ofTemplates = new AbortController();
  const readTemplates = () => {
    ofTemplates.abort();
    ofTemplates = new AbortController();
    const until = AbortSignal.any([stop, ofTemplates.signal]);
    void keepCurrent(until, { minPauseMs: TEMPLATES_PAUSE_MS }, (signal) => load(templates, 'templates', signal));
  };
  readTemplates();

  while (!stop.aborted) {
    if (document.hidden) {
      await pause(RETRY_MS, AbortSignal.any([stop, untilReconnect()]));
      continue;
    }
    try {
      const call = { headers: { 'last-event-id': position }, signal: AbortSignal.any([stop, untilReconnect()]) };
      const response = await request(stale('/events?kinds=session,template'), call);
      for await (const batch of serverEvents(response.body!, SILENCE_MS)) {
        if (stop.aborted) return;
        // `gone` has no id, and ends the stream.
        const messages = batch.filter((message) => message.type !== 'gone');
        const events = messages.filter((message) => message.data).map((message) => parseJson<Event>(message.data));
        position = messages.at(-1)?.id ?? position;
        reach(Number.parseInt(position, 10));
        for (const event of events) if (event.kind.startsWith('session.')) apply(event);
        if (events.some((event) => event.kind.startsWith('template.'))) readTemplates();
      }
    } catch (error) {
      // Later events were deleted, or the cluster was restored. The next read of the lists has their effects.
      if (error instanceof ApiProblem && error.code === 'gone') position = `${revision.peek()}.${END_OF_REVISION}`;
    }
    await pause(RETRY_MS * Math.random(), stop);
  }
}

/** Keeps the derived fields that the last read has had. The ports of a new session stay undefined until the next one. */
function apply(event: Event): void {
  const session = event.record as Session | null;
  const known = sessions.get(event.subject);
  const derived =
    session && known && known.id === session.id
      ? {
          ports: known.ports,
          outdated: known.outdated,
          agentOffline: known.agentOffline && known.agentId === session.agentId,
        }
      : { ports: undefined };
  sessions.change(event.subject, session && ({ ...session, ...derived } as Session), event.revision);
}

/** Reads all pages. Returns the revision of the first one. */
async function load<T>(collection: Collection<T>, list: string, signal: AbortSignal): Promise<number> {
  collection.begin();
  let first: number | undefined;
  let cursor: string | null | undefined;
  do {
    const path = withQuery(`/${list}`, { limit: `${cursor ? MAX_PAGE : FIRST_PAGE}`, cursor });
    const { body, revision } = await readAt<ListPage>(path, signal);
    signal.throwIfAborted();
    collection.addPage(body[list] as T[], revision);
    first ??= revision;
    cursor = body.nextCursor;
  } while (cursor);
  collection.end();
  return first;
}
