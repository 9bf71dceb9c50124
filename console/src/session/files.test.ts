import { expect, test } from 'vitest';
import { parseList } from './files';

test('folders and files with spaces are recognised', () => {
  const { folder, entries } = parseList('/root\n41ed 4096 1700000000 my folder\n81a4 12 1700000000 a.txt\nnoise\n');
  expect(folder).toBe('/root');
  expect(entries.map((entry) => [entry.name, entry.isFolder, entry.size])).toEqual([
    ['my folder', true, 4096],
    ['a.txt', false, 12],
  ]);
});

test('odd times do not hide a folder', () => {
  const { entries } = parseList('/\n81a4 1 -5 old\n81a4 1 99999999999999999 late\n');
  expect(entries.map((entry) => entry.changed)).toEqual(['1969-12-31T23:59:55.000Z', null]);
});
