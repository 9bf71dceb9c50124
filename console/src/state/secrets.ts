// Lists of secrets.
import type { Secret } from '../api/types';
import { useAll } from './query';

export type Scope = 'user' | 'templates';

/** Returns the secrets of a scope, or null until they are read. */
export function useSecrets(scope: Scope): Secret[] | null {
  return useAll<Secret>(`/secrets?scope=${scope}`, 'secrets').data ?? null;
}
