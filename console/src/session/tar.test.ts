import { expect, test } from 'vitest';
import { pack, unpack } from './tar';

const LONG = `${'a'.repeat(150)}.txt`;

test('packed files are unpacked with their names and content', async () => {
  const archive = pack([
    { name: 'ä.txt', content: new Blob(['x'.repeat(513)]) },
    { name: LONG, content: new Blob([]) },
  ]);
  const files = await unpack(archive);
  expect(files.map((file) => [file.name, file.content.size])).toEqual([['ä.txt', 513], [LONG, 0]]);
});
