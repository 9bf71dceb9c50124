import { expect, test } from 'vitest';
import { bodyOf } from './new_session';

test('empty fields are left out of the request', () => {
  const empty = { name: '', cpu: '', memory: '', 'variable-0': '', 'value-0': '', tags: '' };
  expect(bodyOf('demo', empty)).toEqual({ template: 'demo', resources: {} });
});

test('cores, GiB, variables and tags are collected', () => {
  const values = { cpu: '2', memory: '0.3', 'variable-0': 'A', 'value-0': '1', 'variable-1': 'B', 'value-1': '', tags: 'x, y,' };
  expect(bodyOf('demo', values)).toEqual({
    template: 'demo',
    resources: { cpu: '2000m', memory: '307Mi' },
    env: { A: '1', B: '' },
    tags: ['x', 'y'],
  });
});

test('only an explicit choice overrides the template', () => {
  expect(bodyOf('demo', { restart: '', onHostLost: '', persistentHome: '' })).toEqual({ template: 'demo', resources: {} });
  const chosen = bodyOf('demo', { restart: 'never', onHostLost: 'replace', persistentHome: 'no' });
  expect(chosen).toMatchObject({ restart: 'never', onHostLost: 'replace', persistentHome: false });
  expect(bodyOf('demo', { onHostLost: 'exclusive' })).toEqual({ template: 'demo', resources: {}, exclusive: true });
});
