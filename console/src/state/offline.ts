// Tracks which agents are offline. Events of sessions do not report that.
import { computed, effect, signal } from '@preact/signals';
import { pause, read } from '../api/client';
import type { Session } from '../api/types';
import { agents, sessions } from './live';
import { isOperator, user } from './login';

const POLL_MS = 5_000;

const polled = signal<ReadonlyMap<string, boolean>>(new Map());

/** Maps the id of an agent to true if it is offline. Agents with an unknown status are missing. */
export const offlineAgents = computed<ReadonlyMap<string, boolean>>(() =>
  isOperator.value
    ? new Map(agents.all.value.map((agent) => [agent.agentId, agent.status === 'offline']))
    : polled.value,
);

/** Polls the running sessions of a user who may not read agents. */
export function start(): void {
  effect(() => {
    const stop = new AbortController();
    polled.value = new Map();
    if (user.value && !isOperator.value) void poll(stop.signal);
    return () => stop.abort();
  });
}

async function poll(signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    await pause(POLL_MS, signal);
    if (signal.aborted || !sessions.all.value.some((session) => session.programRuns)) continue;
    // The last result stays valid until a node answers.
    const page = await read<{ sessions: Session[] }>('/sessions?live=true&limit=1000', signal).catch(() => null);
    if (page)
      polled.value = new Map(page.sessions.map((session) => [session.agentId ?? '', session.agentOffline === true]));
  }
}
