// Knows whether this page can be current. `cluster.ts` finds that out; all readers follow it.
import { signal } from '@preact/signals';

/** Reason why the page may be outdated, or empty. */
export const outdated = signal('');

let connections = new AbortController();

/** Returns a signal that aborts when reads must start again. */
export function untilReconnect(): AbortSignal {
  return connections.signal;
}

/** Starts all reads and streams again. A node that has gone silent closes nothing, so they would notice that much later. */
export function reconnect(): void {
  const former = connections;
  connections = new AbortController();
  former.abort();
}
