import { expect, test } from 'vitest';
import { manifestOf } from './template_editor';

test('a manifest is YAML or JSON, and takes the chosen icon', async () => {
  expect(await manifestOf('{"spec": {"icon": "a"}}')).toEqual({ spec: { icon: 'a' } });
  expect(await manifestOf('---\nspec: {icon: a}', 'b')).toEqual({ spec: { icon: 'b' } });
});

test.each([
  ['', 'needs the keys'],
  ['spec: 1', 'needs the keys'],
  ['spec: {}\n---\nspec: {}', 'Enter one template'],
  ['spec: {}\nspec: {}', 'line 2'],
])('%j is refused with its cause', (text, cause) => expect(manifestOf(text)).rejects.toThrow(cause));
