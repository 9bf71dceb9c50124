// Keeps records up to date: reads them once, and then follows the event stream.
import { effect, signal } from '@preact/signals';
import { ApiProblem, lastSeen, parseJson, pause, readAt, request, stale } from '../api/client';
import { serverEvents } from '../api/lines';
import type { Agent, ApiToken, Command, Event, Session, Template, User } from '../api/types';
import { Collection } from './collection';
import { isAdmin, isOperator, user } from './login';

/** Nodes send a comment every 15 s. A longer silence means that the connection is lost. */
const SILENCE_MS = 40_000;
const RETRY_MS = 1_000;
/** Delay before the sessions are read again, so that many changes cause one read. */
const RELOAD_MS = 1_000;
/** Number of records in the first page, which is shown while the others are read. */
const FIRST_PAGE = 200;
const PAGE = 1_000;
/** Position after all events of a revision. */
const END_OF_REVISION = 4_294_967_295;

export const sessions = new Collection<Session>((session) => session.name);
export const templates = new Collection<Template>((template) => template.name);
export const agents = new Collection<Agent>((agent) => agent.agentId);
export const commands = new Collection<Command>((command) => command.commandId);
export const users = new Collection<User>((user) => user.username);
export const tokens = new Collection<ApiToken>((token) => token.id);
/** Changes with every event of a lease or member. Their lists are read again then. */
export const leaseChanges = signal(0);
export const memberChanges = signal(0);
/** Changes whenever the list of homes may be stale. */
export const homeChanges = signal(0);

interface Source {
  // biome-ignore lint/suspicious/noExplicitAny: each source has its own type of record
  collection: Collection<any>;
  /** Paths of the lists. Commands have one list for each status that a page shows. */
  paths: string[];
  field: string;
  /** Read as soon as the user has logged in, or when a page needs it. */
  needed: boolean;
}

const sources: Record<string, Source> = {
  session: { collection: sessions, paths: ['/sessions'], field: 'sessions', needed: true },
  template: { collection: templates, paths: ['/templates'], field: 'templates', needed: true },
  agent: { collection: agents, paths: ['/agents'], field: 'agents', needed: false },
  command: {
    collection: commands,
    paths: ['pending', 'sent', 'acknowledged', 'failed'].map((status) => `/commands?status=${status}`),
    field: 'commands',
    needed: false,
  },
  user: { collection: users, paths: ['/users'], field: 'users', needed: false },
  token: { collection: tokens, paths: ['/tokens'], field: 'tokens', needed: false },
};

/** Last id of the stream. Null if all records must be read. */
let position: string | null = null;
let stop = new AbortController();
/** Ends the current request for events. */
let connection = new AbortController();
let reloadTimer: ReturnType<typeof setTimeout> | undefined;

/** Follows the cluster while a user is logged in. */
export function start(): void {
  effect(() => {
    const name = user.value?.username;
    stop.abort();
    stop = new AbortController();
    position = null;
    for (const source of Object.values(sources)) source.collection.clear();
    sources.agent!.needed = isOperator.value;
    sources.command!.needed = isOperator.value;
    sources.user!.needed = isAdmin.value;
    sources.token!.needed = false;
    if (name) void follow(stop.signal);
  });
}

/** Reads the records of a kind if that has not happened yet. */
export function need(kind: keyof typeof sources): void {
  const source = sources[kind]!;
  if (source.needed) return;
  source.needed = true;
  // Otherwise the stream reads it once it is open.
  if (position) void load(source, stop.signal);
}

/** Opens the event stream again. A node that has gone silent closes nothing, so the stream would notice that only much later. */
export function reconnect(): void {
  connection.abort();
}

async function follow(signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    try {
      await stream(signal);
    } catch (error) {
      // Later events were deleted, or the cluster was restored.
      if (error instanceof ApiProblem && error.code === 'gone') {
        position = null;
        await readAt('/cluster', signal).catch(() => {});
      }
    }
    await pause(RETRY_MS * Math.random(), signal);
  }
}

async function stream(signal: AbortSignal): Promise<void> {
  if (!position) {
    // The lists are at least as new as this revision, so the events after it complete them.
    position = `${lastSeen()}.${END_OF_REVISION}`;
    for (const source of Object.values(sources)) if (source.needed) void load(source, signal);
    // This may run inside an effect, which must not subscribe to what it changes.
    homeChanges.value = homeChanges.peek() + 1;
  }
  const headers = { 'last-event-id': position };
  connection = new AbortController();
  const response = await request(stale('/events'), { headers, signal: AbortSignal.any([signal, connection.signal]) });
  for await (const batch of serverEvents(response.body!, SILENCE_MS)) {
    if (signal.aborted) return;
    for (const event of batch) {
      // This page read too slowly. The next request finds out that events are missing.
      if (event.type === 'gone') return;
      if (event.data) apply(parseJson<Event>(event.data));
      position = event.id;
    }
  }
}

function apply(event: Event): void {
  const [noun = ''] = event.kind.split('.');
  if (noun === 'lease') leaseChanges.value++;
  if (noun === 'member' || noun === 'cluster') memberChanges.value++;
  if (noun === 'home' || (noun === 'session' && (event.record as Session | null)?.home)) homeChanges.value++;
  const source = sources[noun];
  const record =
    noun === 'session' && event.record ? withKnownFields(event.record as Session) : (event.record as object | null);
  if (source?.needed) source.collection.change(event.subject, record, event.revision);
  if (noun === 'template' && event.record) void readTemplate(event.subject).catch(() => {});
  if (noun === 'template' && sessions.all.peek().some((session) => session.template === event.subject))
    reloadSessions();
}

/** Adds `ports` and `outdated`, which events omit. The ports of a new session stay undefined. */
function withKnownFields(session: Session): Session {
  const known = sessions.get(session.name);
  if (known?.createdAt !== session.createdAt) return { ...session, ports: undefined };
  // The new start may be an update, which changes both.
  if (known.outdated && known.generation !== session.generation) reloadSessions();
  return { ...session, ports: known.ports, outdated: known.outdated };
}

/** Reads the sessions again to learn which are outdated. */
function reloadSessions(): void {
  clearTimeout(reloadTimer);
  reloadTimer = setTimeout(() => {
    if (!position) return;
    if (sessions.loading) reloadSessions();
    else void load(sources.session!, stop.signal);
  }, RELOAD_MS);
}

/** Reads a template again. Events contain neither its icon nor whether it is available. */
export async function readTemplate(name: string): Promise<void> {
  const { body, revision } = await readAt<Template>(`/templates/${name}`, stop.signal);
  if (templates.get(name)) templates.change(name, body, revision);
}

async function load(source: Source, signal: AbortSignal): Promise<void> {
  const { collection, field } = source;
  collection.begin();
  for (const path of source.paths) {
    let cursor: string | undefined;
    do {
      const query = new URLSearchParams({ limit: `${cursor ? PAGE : FIRST_PAGE}`, ...(cursor && { cursor }) });
      const list = `${path}${path.includes('?') ? '&' : '?'}${query}`;
      // biome-ignore lint/suspicious/noExplicitAny: the field with the records differs between sources
      const page = await readAt<any>(list, signal).catch(() => null);
      if (signal.aborted) return;
      if (!page) {
        await pause(RETRY_MS, signal);
        continue;
      }
      collection.addPage(page.body[field], page.revision);
      cursor = page.body.nextCursor;
      if (!cursor) break;
    } while (!signal.aborted);
  }
  if (!signal.aborted) collection.end();
}
