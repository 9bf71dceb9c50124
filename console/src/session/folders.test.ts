import { expect, test } from 'vitest';
import { parseList, portable } from './folders';

test('folders, files and links are recognised', () => {
  const records = '41ed 4096 1700000000 ./my folder/\n81a4 12 1700000000 ./a.txt/\na1ff 3 1 ./link/\nnoise\n';
  const { home, folder, entries } = parseList(['/root', '/srv', records, 'link/'].join('\0'));
  expect([home, folder]).toEqual(['/root', '/srv']);
  expect(entries.map((entry) => [entry.name, entry.isFolder, entry.isLink, entry.size])).toEqual([
    ['my folder', true, false, 4096],
    ['a.txt', false, false, 12],
    ['link', true, true, 3],
  ]);
});

test('a line break in a name starts no other entry', () => {
  const { entries } = parseList(['/', '/', '81a4 1 1 ./a\n81a4 1 1 b/\n', ''].join('\0'));
  expect(entries.map((entry) => entry.name)).toEqual(['a\n81a4 1 1 b']);
});

test('odd times do not hide a folder', () => {
  const { entries } = parseList(['/', '/', '81a4 1 -5 ./old/\n81a4 1 99999999999999999 ./late/\n', ''].join('\0'));
  expect(entries.map((entry) => entry.changed)).toEqual(['1969-12-31T23:59:55.000Z', null]);
});

test('only paths in the home become relative', () => {
  const paths = ['/home/a', '/home/a/b', '/home/ab', '/'];
  expect(paths.map((path) => portable(path, '/home/a'))).toEqual(['.', './b', '/home/ab', '/']);
});
