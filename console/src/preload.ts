// Loads the large libraries in the background after the login.
//
// The first view does not wait for them. But scripts can come only from the node that served the page, so they must arrive
// before that node fails.
import { effect } from '@preact/signals';
import { user } from './state/login';

/** Longest wait for an idle moment. A busy page or a hidden tab may have none. */
const IDLE_TIMEOUT_MS = 1_000;

export function start(): void {
  effect(() => {
    if (!user.value) return;
    if ('requestIdleCallback' in window) requestIdleCallback(load, { timeout: IDLE_TIMEOUT_MS });
    else setTimeout(load, IDLE_TIMEOUT_MS);
  });
}

/** Ignores failures. The page that needs a library reports them. */
function load(): void {
  void Promise.allSettled([import('./yaml'), import('./session/xterm'), import('@novnc/novnc')]);
}
