// Describes the state of a session. A running session whose agent is offline is `unreachable`.
import type { Session } from '../api/types';

const RANKS: Record<string, number> = { running: 0, hibernated: 2, failed: 3, lost: 3, terminated: 4 };

export function stateOf(session: Session): Session['state'] | 'unreachable' {
  return (session.state === 'running' || session.programRuns) && session.agentOffline ? 'unreachable' : session.state;
}

/** Returns the reason for the state. The page of the session adds the next action. */
export function reasonOf(session: Session): string {
  return stateOf(session) === 'unreachable' ? `Agent ${session.agentId} is offline.` : session.reason;
}

/** Returns the reason, and whether the session is outdated, paused or stopped. */
export function noteOf(session: Session): string {
  return [session.outdated && 'outdated', session.sleep, reasonOf(session)].filter(Boolean).join('; ');
}

/** Returns a number for sorting: running sessions first, then changing, hibernated and ended ones, each newest first. */
export function rankOf(session: Session): number {
  const group = RANKS[session.state] ?? 1;
  return group * 2 ** 48 - Date.parse(session.createdAt);
}

/** Returns the sessions that a drain will end or move, the earliest first. */
export function drainedOf(sessions: readonly Session[]): Session[] {
  return sessions
    .filter((session) => session.drainDeadline)
    .sort((a, b) => Date.parse(a.drainDeadline!) - Date.parse(b.drainDeadline!));
}

export function exitText(exit: Session['exit']): string {
  if (!exit) return '';
  if (exit.unhealthy) return 'failed its health check';
  if (exit.fenced) return 'stopped by its watchdog';
  if (exit.outOfMemory) return 'out of memory';
  if (exit.outOfDisk) return 'used too much disk space';
  if (exit.signal != null) return `signal ${exit.signal}`;
  return exit.code != null ? `code ${exit.code}` : 'unknown';
}
