// The source of what pages show: the answer to a read, which is repeated whenever the cluster has changed.
//
// No page derives a value from events. So a page that has been open for hours equals a fresh load, and a new field needs no code
// to stay current. Reads are local to the node, so they also work without a quorum; `contact.ts` then marks the page.
import { useEffect, useState } from 'preact/hooks';
import { ApiProblem, parseJson, pause, readAll, request, revision, revisionOf, stale } from '../api/client';
import { outdated, untilReconnect } from './contact';

/** Shortest time between two reads of one query. */
const MIN_PAUSE_MS = 500;
/** Ratio of the pause to the duration of the last read, so that a large answer or a slow node gets fewer requests. */
const PAUSE_PER_READ = 5;
/** Limit of that pause, since a read can also be slow because it has waited for a node. */
const MAX_PAUSE_MS = 10_000;
/** Pause after a read that has failed. */
const RETRY_MS = 1_000;
/** Interval at which a query looks whether it is due. */
const TICK_MS = 100;
/** Time after which a read starts again. */
const READ_TIMEOUT_MS = 60_000;

export interface Pace {
  /** Also reads at this interval, and asks the leader. For values that change without a revision, such as free disk space. */
  everyMs?: number;
  minPauseMs?: number;
}

export interface Query<T> {
  /** Undefined until the first answer, and after an error. */
  data?: T;
  /** The answer as JSON text. */
  text?: string;
  /** Revision of the state that `data` shows. */
  revision?: number;
  error?: ApiProblem;
}

/** Returns the current answer to a path. Null reads nothing. */
export function useQuery<T>(path: string | null, pace: Pace = {}): Query<T> {
  return useRead(path, pace, async (path, signal) => {
    const asksLeader = pace.everyMs !== undefined && !outdated.peek();
    const response = await request(asksLeader ? path : stale(path), { signal });
    const text = await response.text();
    return { data: parseJson<T>(text), text, revision: revisionOf(response) };
  });
}

/** Returns all records of a list that is known to be short. */
export function useAll<T>(path: string, field: string): Query<T[]> {
  return useRead(path, {}, async (path, signal) => {
    const { body, revision } = await readAll<T>(path, field, signal);
    return { data: body, revision };
  });
}

function useRead<T>(
  path: string | null,
  pace: Pace,
  read: (path: string, signal: AbortSignal) => Promise<Query<T>>,
): Query<T> {
  const [answer, setAnswer] = useState<{ path: string; query: Query<T> }>();
  useEffect(() => {
    if (path === null) return;
    const stop = new AbortController();
    void keepCurrent(stop.signal, pace, async (signal) => {
      const asked = revision.peek();
      const query = await read(path, signal).catch((error): Query<T> => {
        if (error instanceof ApiProblem && !error.isOfNode) return { error };
        throw error;
      });
      if (!stop.signal.aborted) setAnswer({ path, query });
      // Only a missing record or right is sure to last until the next change.
      const isLasting = !query.error || [400, 403, 404].includes(query.error.problem.status);
      return isLasting ? Math.max(asked, query.revision ?? 0) : -1;
    });
    return () => stop.abort();
  }, [path]);
  return answer?.path === path ? answer.query : {};
}

/** Calls `read` now, and again whenever the page is visible and the revision that it has returned is no longer the latest. */
export async function keepCurrent(
  stop: AbortSignal,
  pace: Pace,
  read: (signal: AbortSignal) => Promise<number>,
): Promise<void> {
  while (!stop.aborted) {
    const interrupted = AbortSignal.any([stop, untilReconnect()]);
    const began = performance.now();
    const shown = await read(AbortSignal.any([interrupted, AbortSignal.timeout(READ_TIMEOUT_MS)])).catch(() => -1);
    const duration = performance.now() - began;
    const { everyMs = Infinity, minPauseMs = MIN_PAUSE_MS } = pace;
    const rest = Math.max(minPauseMs, Math.min(MAX_PAUSE_MS, duration * PAUSE_PER_READ));
    await pause(shown < 0 ? RETRY_MS : rest, interrupted);

    const isDue = () => interrupted.aborted || revision.peek() > shown || performance.now() > began + everyMs;
    do await pause(TICK_MS, stop);
    while (!stop.aborted && (document.hidden || !isDue()));
  }
}
