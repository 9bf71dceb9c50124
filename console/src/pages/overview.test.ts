import { expect, test } from 'vitest';
import type { Agent, Member, MetricSample } from '../api/types';
import { machinesOf, writes } from './overview';

test('writes are the growth of the revision', () => {
  const sample = (time: string, revision: number) => ({ time: `2026-01-01T00:00:${time}Z`, revision }) as MetricSample;
  const points = writes([sample('00', 10), sample('10', 30), sample('20', 30 + 2 ** 41), sample('30', 31 + 2 ** 41)]);
  expect(points.map((point) => point.value)).toEqual([2, 0.1]);
});

test('a node and an agent with one name are one machine', () => {
  const agents = [{ agentId: 'm1' }, { agentId: 'worker' }] as Agent[];
  const rows = (members: object[]) =>
    machinesOf(members as Member[], agents).map(({ name, member, agent }) => [name, member?.id, agent?.agentId]);
  expect(rows([{ id: 1, name: 'm1' }])).toEqual([
    ['m1', 1, 'm1'],
    ['worker', undefined, 'worker'],
  ]);
  expect(rows([{ id: 1 }])).toEqual([['node 1', 1, undefined]]);
});
