import { expect, test } from 'vitest';
import type { Session } from '../api/types';
import { canDelete, canRestart, deleteText } from './actions';
import { drainedOf, exitText, reasonOf, stateOf } from './status';

const session = (state: string, more = {}) => ({ name: 's', state, agentId: 'a', reason: '', ...more }) as Session;

test('a running session of an offline agent is unreachable', () => {
  const running = session('running', { agentOffline: true });
  expect([stateOf(running), reasonOf(running)]).toEqual(['unreachable', 'Agent a is offline.']);
  expect(stateOf(session('failed', { agentOffline: true }))).toBe('failed');
});

test('an ended session offers actions until it is deleted', () => {
  for (const state of ['terminated', 'failed', 'lost']) {
    for (const deleted of [false, true]) {
      expect([canRestart(session(state, { deleted })), canDelete(session(state, { deleted }))]).toEqual([
        !deleted,
        !deleted,
      ]);
    }
  }
  expect([canRestart(session('starting')), canDelete(session('terminating'))]).toEqual([false, false]);
});

test('every deletion says what happens to the files', () => {
  expect(deleteText(session('running'))).toContain('temporary home goes to the trash');
  expect(deleteText(session('failed'))).toContain('temporary home goes to the trash');
  expect(deleteText(session('running', { home: 'work' }))).toContain('home work is kept');
});

test('the earliest deadline of a drain comes first', () => {
  const [late, early] = ['02', '01'].map((day) => session('running', { drainDeadline: `2026-01-${day}T00:00:00Z` }));
  expect(drainedOf([late!, session('running'), early!])).toEqual([early, late]);
});

test('an exit names its cause', () => {
  const exits = [{ code: 0 }, { signal: 9 }, { outOfMemory: true }, { unhealthy: true }, {}, null] as Session['exit'][];
  expect(exits.map(exitText)).toEqual([
    'code 0',
    'signal 9',
    'out of memory',
    'failed its health check',
    'unknown',
    '',
  ]);
});
