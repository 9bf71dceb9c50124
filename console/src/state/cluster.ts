// Status of the cluster, as the node that this page uses sees it.
import { effect, signal } from '@preact/signals';
import { pause, read } from '../api/client';
import { nodes } from '../api/nodes';
import type { Cluster } from '../api/types';
import { memberChanges, reconnect } from './live';
import { user } from './login';

const POLL_MS = 3_000;
/** Time in which a working node answers with its status. It needs no other node for that. */
const ANSWER_MS = 5_000;

export const cluster = signal<Cluster | null>(null);
/** Message about a node that failed. The page shows it in a corner. */
export const lostNode = signal('');
/** True while no node answers. */
export const unreachable = signal(false);

/** Polls the status while a user is logged in. */
export function start(): void {
  let stop = new AbortController();
  effect(() => {
    memberChanges.value;
    stop.abort();
    stop = new AbortController();
    if (user.value) void poll(stop.signal);
    else cluster.value = null;
  });
  let last = nodes.current.value;
  nodes.current.subscribe((url) => {
    const failed = cluster.value?.members.find((member) => member.http === last);
    if (url !== last) {
      lostNode.value = `Node ${failed?.id ?? last} did not answer`;
      reconnect();
    }
    last = url;
  });
}

async function poll(signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    const node = nodes.current.peek();
    try {
      const status = await read<Cluster>('/cluster', AbortSignal.any([signal, AbortSignal.timeout(ANSWER_MS)]));
      if (signal.aborted) return;
      nodes.learn(status.members.map((member) => member.http));
      // Behind a proxy, the page does not know which node sends its events.
      if (unreachable.peek() || hasLostMember(cluster.peek(), status)) reconnect();
      cluster.value = status;
      unreachable.value = false;
    } catch {
      if (signal.aborted) return;
      // The page marks its data as old until a node answers.
      unreachable.value = true;
      nodes.failed(node);
    }
    await pause(POLL_MS, signal);
  }
}

function hasLostMember(before: Cluster | null, now: Cluster): boolean {
  const isReachable = (id: number) => now.members.some((member) => member.id === id && member.reachable);
  return before?.members.some((member) => member.reachable && !isReachable(member.id)) ?? false;
}
