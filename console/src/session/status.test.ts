import { expect, test } from 'vitest';
import type { Session } from '../api/types';
import { canRestart, canStop, stopText } from './actions';
import { exitText, reasonOf, stateOf } from './status';

const session = (state: string, more = {}) => ({ name: 's', state, agentId: 'a', reason: '', ...more }) as Session;
const KEPT = { filesKeptUntil: '2026-01-01T00:00:00Z' };

test('the status of the agent overrides that in the session', () => {
  const [offline, online] = [new Map([['a', true]]), new Map([['a', false]])];
  const marked = session('running', { agentOffline: true, reason: 'agent a has been offline' });
  expect(stateOf(session('running'), offline)).toBe('unreachable');
  expect(reasonOf(session('running'), offline)).toContain('declare it lost');
  expect(stateOf(session('failed'), offline)).toBe('failed');
  expect(stateOf(marked, new Map())).toBe('unreachable');
  expect([stateOf(marked, online), reasonOf(marked, online)]).toEqual(['running', '']);
});

test('a terminated session offers actions only with files', () => {
  expect([canRestart(session('terminated')), canStop(session('terminated'))]).toEqual([false, false]);
  expect([canRestart(session('terminated', KEPT)), canStop(session('terminated', KEPT))]).toEqual([true, true]);
  expect([canRestart(session('lost')), canRestart(session('starting'))]).toEqual([true, false]);
});

test('every stop says what happens to the files', () => {
  expect(stopText(session('running'))).toContain('files are deleted');
  expect(stopText(session('failed', KEPT))).toContain('files are deleted');
  expect(stopText(session('running', { persistentHome: true }))).toContain('home directory is kept');
});

test('an exit names its cause', () => {
  const exits = [{ code: 0 }, { signal: 9 }, { outOfMemory: true }, { unhealthy: true }, {}, null] as Session['exit'][];
  expect(exits.map(exitText)).toEqual(['code 0', 'signal 9', 'out of memory', 'failed its health check', 'unknown', '']);
});
