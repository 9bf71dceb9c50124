// Reads the list of homes while a page shows it. A home names its session, so events of both change the list.
import { useEffect, useState } from 'preact/hooks';
import { pause, read } from '../api/client';
import type { Home } from '../api/types';
import { homeChanges } from './live';

/** Shortest interval between two reads of the list. */
const READ_INTERVAL_MS = 500;
const PAGE = 1_000;

/** Returns the homes of `owner`, or all that the user may see. Returns null until they are read. */
export function useHomes(owner = ''): readonly Home[] | null {
  const [list, setList] = useState<{ owner: string; homes: Home[] } | null>(null);
  useEffect(() => {
    const stop = new AbortController();
    void (async () => {
      let seen = -1;
      while (!stop.signal.aborted) {
        const changes = homeChanges.peek();
        const homes = changes === seen ? null : await readAll(owner, stop.signal).catch(() => null);
        if (homes && !stop.signal.aborted) {
          seen = changes;
          setList({ owner, homes });
        }
        await pause(READ_INTERVAL_MS, stop.signal);
      }
    })();
    return () => stop.abort();
  }, [owner]);
  return list?.owner === owner ? list.homes : null;
}

async function readAll(user: string, signal: AbortSignal): Promise<Home[]> {
  const homes: Home[] = [];
  let cursor = '';
  do {
    const query = new URLSearchParams({ limit: `${PAGE}`, ...(user && { user }), ...(cursor && { cursor }) });
    const page = await read<{ homes: Home[]; nextCursor?: string | null }>(`/homes?${query}`, signal);
    homes.push(...page.homes);
    cursor = page.nextCursor ?? '';
  } while (cursor);
  return homes;
}

/** Returns the path of a home in the API. */
export function homePath(home: Home, action = '', query: Record<string, string> = {}): string {
  return `/homes/${encodeURIComponent(home.name)}${action}?${new URLSearchParams({ ...query, ...(home.user && { user: home.user }) })}`;
}
