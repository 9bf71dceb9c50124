// Lists of secrets. They are short and rarely shown, so each page reads its own.
import { useEffect, useState } from 'preact/hooks';
import { poll } from '../api/client';
import type { Secret } from '../api/types';

const POLL_INTERVAL_MS = 5000;

export type Scope = 'user' | 'templates';

/** Returns the secrets of a scope, or null until they are read. One page holds all that a scope can have. */
export function useSecrets(scope: Scope): { secrets: Secret[] | null; reload: () => void } {
  const [secrets, setSecrets] = useState<Secret[] | null>(null);
  const [reloads, setReloads] = useState(0);
  useEffect(() => {
    const path = `/secrets?scope=${scope}&limit=1000`;
    return poll<{ secrets: Secret[] }>(path, POLL_INTERVAL_MS, (body) => setSecrets(body.secrets));
  }, [scope, reloads]);
  return { secrets, reload: () => setReloads((count) => count + 1) };
}
