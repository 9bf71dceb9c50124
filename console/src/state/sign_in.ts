// Sign-in through an identity provider. This tab keeps the secret of the flow, so that no other browser can finish it.
import { signal } from '@preact/signals';
import { send } from '../api/client';
import type { User } from '../api/types';
import { ROOT } from '../root';
import { go, place, to } from '../router';
import { enter, notice } from './login';

const FLOW = 'regent.sign-in';

interface Flow {
  verifier: string;
  state: string;
  /** Page that the user asked for. It never leaves this tab, so no link can choose another site. */
  page: string;
  /** An admin only wants to see the result. */
  isTest: boolean;
}

/** Returns the answer of the provider to a test, or throws its error. The page of providers takes it. */
export const testCallback = signal<(() => { provider: string }) | null>(null);

/** Sends the browser to the login page of a provider. */
export async function beginSignIn(provider: string, isTest = false): Promise<void> {
  const body = { provider, origin: ROOT };
  const { url, verifier } = await send<{ url: string; verifier: string }>('POST', '/auth/oidc', body);
  const state = new URL(url).searchParams.get('state') ?? '';
  const flow: Flow = { verifier, state, isTest, page: location.pathname + location.search + location.hash };
  sessionStorage.setItem(FLOW, JSON.stringify(flow));
  location.assign(url);
}

/** Logs in if a provider has sent the browser back, and returns to the page that the user asked for. */
export async function finishSignIn(): Promise<void> {
  const {
    path: [page, provider = ''],
    query,
  } = place.value;
  if (page !== 'callback') return;
  const flow = JSON.parse(sessionStorage.getItem(FLOW) ?? 'null') as Flow | null;
  sessionStorage.removeItem(FLOW);
  // Also removes the code from the history.
  go(flow?.page ?? to([]), true);
  const callback = () => {
    if (!flow) throw new Error('this tab did not begin it');
    const [state, code] = [query.get('state'), query.get('code')];
    if (!code) {
      // A link from another site could choose the text, but does not know the state.
      const why = state === flow.state && query.get('error_description');
      throw new Error(
        `the provider answered ${/^\w{1,40}$/.exec(query.get('error') ?? '') ?? 'without a code'}${why ? `: ${why}` : ''}`,
      );
    }
    return { provider, origin: ROOT, verifier: flow.verifier, state, code };
  };
  if (flow?.isTest) {
    testCallback.value = callback;
    return;
  }
  try {
    const answer = await send<{ token: string; user: User }>('POST', '/auth/oidc/token', callback());
    enter(answer.token, answer.user, true);
  } catch (error) {
    notice.value = `The sign-in failed: ${(error as Error).message}`;
  }
}
