import { expect, test } from 'vitest';
import { pack, receive, unpack } from './tar';

const LONG = `${'a'.repeat(150)}.txt`;

test('packed files are unpacked with their names and content', async () => {
  const archive = pack([
    { name: 'ä.txt', content: new Blob(['x'.repeat(513)]) },
    { name: LONG, content: new Blob([]) },
  ]);
  const files = await unpack(archive);
  expect(files.map((file) => [file.name, file.content.size])).toEqual([
    ['ä.txt', 513],
    [LONG, 0],
  ]);
});

const archive = async () =>
  new Uint8Array(await pack([{ name: 'f', content: new Blob(['x'.repeat(600)]) }]).arrayBuffer());

// A size of -1000 caused an endless loop over the same header.
test.each(['-1000', '-1', '1e3', '9', '12x', '77777777777', '\xff'.repeat(12), `\x80${'\xff'.repeat(11)}`])(
  'the size %j is refused',
  async (size) => {
    const bytes = await archive();
    bytes.fill(0, 124, 136).set(
      Array.from(size, (c) => c.charCodeAt(0)),
      124,
    );
    const sum = bytes
      .fill(0x20, 148, 156)
      .subarray(0, 512)
      .reduce((sum, byte) => sum + byte, 0);
    bytes.set(new TextEncoder().encode(sum.toString(8)), 148);
    await expect(unpack(new Blob([bytes]))).rejects.toThrow('damaged');
  },
);

test('cut and changed archives are refused', async () => {
  const bytes = await archive();
  for (const end of [0, 100, 512, 1000, 1536])
    await expect(unpack(new Blob([bytes.subarray(0, end)]))).rejects.toThrow('damaged');
  await expect(unpack(new Blob([bytes.fill(0, 0, 1)]))).rejects.toThrow('damaged');
  await expect(unpack(pack([{ name: 'n'.repeat(70_000), content: new Blob([]) }]))).rejects.toThrow('damaged');
});

test('a stream without end is given up', async () => {
  const endless = new ReadableStream<Uint8Array>({ pull: (next) => next.enqueue(new Uint8Array(100)) });
  await expect(receive(endless, 1024)).rejects.toThrow('larger than 1 KiB');
});
