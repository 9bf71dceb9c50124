// Reads the status of the cluster and the user's own account again and again. Their answers show whether the page is current.
import { computed, effect, signal } from '@preact/signals';
import { parse, pause, read, request } from '../api/client';
import { nodes } from '../api/nodes';
import type { Cluster, User } from '../api/types';
import { outdated, reconnect } from './contact';
import { user } from './login';

const POLL_MS = 2_000;
/** Time in which a working node answers, also during an election. */
const ANSWER_MS = 4_000;

export const cluster = signal<Cluster | null>(null);
/** Message about a node that failed. The page shows it in a corner. */
export const lostNode = signal('');

/** Polls while a user is logged in. */
export function start(): void {
  const login = computed(() => user.value?.id);
  effect(() => {
    const stop = new AbortController();
    cluster.value = null;
    outdated.value = '';
    if (login.value !== undefined) void poll(stop.signal);
    return () => stop.abort();
  });
  let last = nodes.current.value;
  nodes.current.subscribe((url) => {
    if (url === last) return;
    const failed = cluster.peek()?.members.find((member) => member.http === last);
    // Without a quorum, the page tries all nodes in turn.
    if (!outdated.peek()) lostNode.value = `Node ${failed?.id ?? last} did not answer`;
    last = url;
    reconnect();
  });
}

async function poll(signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    const problem = await check(signal);
    if (signal.aborted) return;
    if (problem !== outdated.peek()) {
      outdated.value = problem;
      reconnect();
    }
    await pause(POLL_MS, signal);
  }
}

/** Returns the reason why the page may be outdated. Then it also leaves the node, which may be cut off from the others. */
async function check(stop: AbortSignal): Promise<string> {
  const inTime = () => AbortSignal.any([stop, AbortSignal.timeout(ANSWER_MS)]);
  let node = nodes.current.peek();
  let problem = 'No node answers';
  try {
    const status = await read<Cluster>('/cluster', inTime());
    if (stop.aborted) return '';
    node = nodes.current.peek();
    nodes.learn(status.members.map((member) => member.http));
    // Behind a proxy, the page does not know which node sends its events.
    if (hasLostMember(cluster.peek(), status)) reconnect();
    cluster.value = status;

    // A quorum confirms this read. Its revision makes all other reads follow.
    const confirmed = await request('/auth/me', { signal: inTime(), isLastAttempt: true }).catch(() => null);
    const account = await (confirmed ? parse<User>(confirmed) : read<User>('/auth/me', inTime()));
    if (stop.aborted) return '';
    if (JSON.stringify(account) !== JSON.stringify(user.peek())) user.value = account;
    if (confirmed) return '';
    problem = `Node ${status.node} has no quorum`;
  } catch {
    if (stop.aborted) return '';
  }
  nodes.failed(node);
  return problem;
}

function hasLostMember(before: Cluster | null, now: Cluster): boolean {
  const isReachable = (id: number) => now.members.some((member) => member.id === id && member.reachable);
  return before?.members.some((member) => member.reachable && !isReachable(member.id)) ?? false;
}
