import { expect, test } from 'vitest';
import type { Home, Template } from '../api/types';
import { bodyOf, describeHome } from './new_session';

test('empty fields are left out of the request', () => {
  const empty = { name: '', cpu: '', memory: '', 'variable-0': '', 'value-0': '', tags: '' };
  expect(bodyOf('demo', empty)).toEqual({ template: 'demo', resources: {} });
});

test('cores, GiB, variables and tags are collected', () => {
  const values = {
    cpu: '2',
    memory: '0.3',
    'variable-0': 'A',
    'value-0': '1',
    'variable-1': 'B',
    'value-1': '',
    tags: 'x, y,',
  };
  expect(bodyOf('demo', values)).toEqual({
    template: 'demo',
    resources: { cpu: '2000m', memory: '307Mi' },
    env: { A: '1', B: '' },
    tags: ['x', 'y'],
  });
});

test('parameters keep the exact texts of the template, and can be cleared', () => {
  const parameters = [
    { name: 'A', default: 'one\ntwo\n' },
    { name: 'B', default: 'b' },
  ];
  expect(bodyOf('demo', { 'parameter-A': 'onetwo', 'parameter-B': '' }, parameters).parameters).toEqual({
    A: 'one\ntwo\n',
    B: '',
  });
});

test('region and labels choose the agent', () => {
  expect(bodyOf('demo', { region: 'eu', labels: 'disk = ssd, a=b=c' }).placement).toEqual({
    region: 'eu',
    labels: { disk: 'ssd', a: 'b=c' },
  });
  expect(() => bodyOf('demo', { labels: 'gpu' })).toThrow('KEY=VALUE');
});

test('only an explicit choice overrides the template', () => {
  expect(bodyOf('demo', { restart: '', onHostLost: '', persistentHome: '' })).toEqual({
    template: 'demo',
    resources: {},
  });
  const chosen = bodyOf('demo', { restart: 'never', onHostLost: 'replace', persistentHome: 'no' });
  expect(chosen).toMatchObject({ restart: 'never', onHostLost: 'replace', persistentHome: false });
  expect(bodyOf('demo', { onHostLost: 'exclusive' })).toEqual({ template: 'demo', resources: {}, exclusive: true });
});

test('the home is sent only if it has a name', () => {
  expect(bodyOf('demo', { home: '' })).not.toHaveProperty('home');
  expect(bodyOf('demo', { home: 'work' })).toMatchObject({ home: 'work' });
});

test('the form says whether a home is new, free or taken', () => {
  const home = (more = {}) => ({ name: 'h', template: 'demo', state: 'persistent', agentId: 'a', ...more }) as Home;
  const template = { name: 'demo', manifest: { spec: { network: 'restricted' } } } as Template;
  const cases: [Home | undefined, string, boolean][] = [
    [undefined, 'will be new', true],
    [home(), 'on agent a', true],
    [home({ state: 'expiring', storage: 'nfs' }), 'on storage nfs', true],
    [home({ session: 'web' }), 'in use by session web', false],
    [home({ template: 'ssh' }), 'no other template can use', true],
    [home({ template: 'ssh', bound: true }), 'belongs to template ssh', false],
    [home({ state: 'deleting' }), 'being deleted', false],
    [home({ state: 'unknown' }), 'assigned by an admin', false],
  ];
  for (const [found, text, isUsable] of cases) {
    expect(describeHome('h', template, found)).toEqual({ text: expect.stringContaining(text), isUsable });
  }
});
