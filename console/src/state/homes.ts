// The list of homes, and their paths in the API.
import { withQuery } from '../api/client';
import type { Home } from '../api/types';
import { useAll } from './query';

/** Returns the homes of `owner`, or all that the user may see. Returns null until they are read. */
export function useHomes(owner = ''): readonly Home[] | null {
  return useAll<Home>(withQuery('/homes', { user: owner }), 'homes').data ?? null;
}

/** Returns the path of a home in the API. */
export function homePath(home: Home, action = '', query: Record<string, string> = {}): string {
  return `/homes/${encodeURIComponent(home.name)}${action}?${new URLSearchParams({ ...query, ...(home.user && { user: home.user }) })}`;
}
