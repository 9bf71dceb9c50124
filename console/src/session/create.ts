// Creates sessions, for the tiles of the catalogue and for the form.
import { ApiProblem, parse, pause, request, send } from '../api/client';
import type { Home, Session } from '../api/types';
import { user } from '../state/login';
import { isCurrent } from './actions';

/** Time for which a tile waits for the end of a deleted session. */
const END_TIMEOUT_MS = 120_000;
const END_INTERVAL_MS = 500;
const PAGE = 1_000;

/**
 * Returns the user's session of a template on the template's usual home, and creates it if there is none. A deleted session keeps
 * that home until it has ended, so this waits for it. Returns null if the home is in the trash, which the user should know first.
 */
export async function findOrCreate(template: string, onWait: (ending: Session) => void): Promise<Session | null> {
  const deadline = Date.now() + END_TIMEOUT_MS;
  const isUsual = (one: Session) => one.template === template && one.home === template && isCurrent(one);
  for (;;) {
    const session = (await readOwn<Session>('sessions')).find(isUsual);
    if (!session) break;
    if (session.state !== 'terminating') return session;
    if (Date.now() > deadline) throw new Error(`Session ${session.name} has not ended yet. Its page says why.`);
    onWait(session);
    await pause(END_INTERVAL_MS);
  }
  return isOnlyInTrash(template, await readOwn<Home>('homes')) ? null : createWithUsualName(template);
}

/** Returns whether a session with this home would get an empty one, while the trash has one that had the name. */
export function isOnlyInTrash(name: string, homes: readonly Home[]): boolean {
  if (homes.some((home) => home.name === name)) return false;
  return homes.some((home) => home.state === 'trashed' && home.name === `${name}~${home.id}`);
}

/**
 * Creates a session, if possible under the name `USER-TEMPLATE`. A workspace that is created again then keeps its addresses, under
 * which the browser has stored unsaved text.
 */
export async function createWithUsualName(template: string, body: object = {}): Promise<Session> {
  const login = user.value?.username ?? '';
  const name = `${login.split('@')[0]}-${template}`.toLowerCase().replace(/[^a-z0-9]+/g, '-');
  try {
    return await send<Session>('POST', '/sessions', { ...body, template, name });
  } catch (error) {
    const mayBeTheName = error instanceof ApiProblem && ['session_exists', 'invalid_request'].includes(error.code);
    if (!mayBeTheName) throw error;
    return send<Session>('POST', '/sessions', { ...body, template });
  }
}

/** Reads the user's records from the leader. Those of the page may be incomplete, or lag behind a deletion. */
async function readOwn<T>(kind: 'sessions' | 'homes'): Promise<T[]> {
  const records: T[] = [];
  let cursor = '';
  do {
    const query = new URLSearchParams({
      user: user.value?.username ?? '',
      limit: `${PAGE}`,
      ...(cursor && { cursor }),
    });
    const page = await parse<Record<typeof kind, T[]> & { nextCursor?: string | null }>(
      await request(`/${kind}?${query}`),
    );
    records.push(...page[kind]);
    cursor = page.nextCursor ?? '';
  } while (cursor);
  return records;
}
