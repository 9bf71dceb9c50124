// The API token and its user. All tabs share it through `localStorage`, which browsers never copy to another origin.
import { computed, signal } from '@preact/signals';
import { ApiProblem, parse, read, refusal, revision, send, token } from '../api/client';
import type { User } from '../api/types';
import { ROOT } from '../root';
import { place } from '../router';
import { ask, attempt } from '../ui/dialog';

const TOKEN = 'regent.token';
/** Marks a token that a login in this browser created. Logging out revokes only such a token. */
const OWN = 'regent.own-token';

/** The user, or null before the login. */
export const user = signal<User | null>(null);
export const isOperator = computed(() => user.value?.role === 'operator' || user.value?.role === 'admin');
export const isAdmin = computed(() => user.value?.role === 'admin');
/** Reason why the login page is shown. */
export const notice = signal('');

/** Takes the token from an earlier login, or from a link such as that of `regent dev`. */
export async function resume(): Promise<void> {
  refusal.handle = () => leave('Your login has ended. Log in again.');
  addEventListener('storage', (event) => event.key === TOKEN && void useStored());
  // On the way to a session, the fragment belongs to that session.
  const fragment = new URLSearchParams(place.value.path[0] === 'open' ? '' : location.hash.slice(1));
  const given = fragment.get('link') ?? fragment.get('token');
  // The token must not stay in the address and the history.
  if (given) history.replaceState(null, '', location.pathname + location.search);
  await useStored();
  if (!given || given === token.value) return;
  const follow = () => (fragment.has('link') ? redeemLink(given) : useToken(given));
  if (!localStorage.getItem(TOKEN)) return follow().catch(report);
  // Any page can send its visitor to such a link.
  const text = 'This link contains the token of another login. Continue only if you know where the link came from.';
  void ask('Replace your login?', text, 'Replace login').then((yes) => yes && attempt(follow));
}

/** Exchanges the token of `regent cluster console-link`, which works once, for a login. */
async function redeemLink(secret: string): Promise<void> {
  // Not through `send`, which would end the current login if the link is used up.
  const response = await fetch(`${ROOT}/api/v1/auth/link`, {
    method: 'POST',
    headers: { authorization: `Bearer ${secret}` },
  });
  const answer = await parse<{ token: string; user: User; detail: string }>(response);
  if (!response.ok) throw new Error(`Cannot log in: ${answer.detail}.`);
  enter(answer.token, answer.user, true);
}

async function useStored(): Promise<void> {
  const stored = localStorage.getItem(TOKEN);
  if (stored) await useToken(stored, localStorage.getItem(OWN) !== null).catch(report);
  else token.value = user.value = null;
}

/** Logs in with an existing token. */
export async function useToken(secret: string, isOwn = false): Promise<void> {
  token.value = secret;
  try {
    const found = await read<User>('/auth/me');
    enter(secret, found, isOwn);
  } catch (error) {
    token.value = user.value = null;
    throw error;
  }
}

/** Logs in with a password. */
export async function logIn(username: string, password: string): Promise<void> {
  const answer = await send<{ token: string; user: User }>('POST', '/auth/login', { username, password });
  enter(answer.token, answer.user, true);
}

export async function logOut(reason = ''): Promise<void> {
  if (localStorage.getItem(OWN)) await send('POST', '/auth/logout').catch(() => {});
  leave(reason);
}

/** Stores a login. */
export function enter(secret: string, found: User, isOwn: boolean): void {
  if (isOwn) localStorage.setItem(OWN, 'yes');
  else localStorage.removeItem(OWN);
  // Last, because other tabs react to it.
  localStorage.setItem(TOKEN, secret);
  token.value = secret;
  notice.value = '';
  user.value = found;
}

function leave(reason: string): void {
  localStorage.removeItem(TOKEN);
  localStorage.removeItem(OWN);
  notice.value = reason;
  token.value = null;
  user.value = null;
  // The next login may be to another cluster at this address.
  revision.value = 0;
}

function report(error: unknown): void {
  const isRefused = error instanceof ApiProblem && error.code === 'unauthenticated';
  notice.value = isRefused ? 'The token is not valid. Log in again.' : (error as Error).message;
}
