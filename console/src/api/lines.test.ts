import { expect, test } from 'vitest';
import { lines, serverEvents } from './lines';

function chunks(...texts: string[]): ReadableStream<Uint8Array> {
  const encoder = new TextEncoder();
  return new ReadableStream({
    start(controller) {
      for (const text of texts) controller.enqueue(encoder.encode(text));
      controller.close();
    },
  });
}

async function all<T>(batches: AsyncIterable<T[]>): Promise<T[]> {
  const items: T[] = [];
  for await (const batch of batches) items.push(...batch);
  return items;
}

test('lines that span chunks are joined', async () => {
  expect(await all(lines(chunks('a\nb', 'c\r\n', 'd')))).toEqual(['a', 'bc', 'd']);
});

test('events keep their id, and comments are ignored', async () => {
  const stream = chunks('id: 1.0\ndata: {"a"', ':1}\n\n: keep alive\n\nevent: gone\ndata: x\ndata: y\n\n');
  expect(await all(serverEvents(stream))).toEqual([
    { id: '1.0', type: 'message', data: '{"a":1}' },
    { id: '', type: 'gone', data: 'x\ny' },
  ]);
});

test('an id without data is passed on', async () => {
  expect(await all(serverEvents(chunks('id: 9.1\n\n:\n\n')))).toEqual([{ id: '9.1', type: 'message', data: '' }]);
});

test('silent stream fails', async () => {
  await expect(all(lines(new ReadableStream<Uint8Array>(), 10))).rejects.toThrow('no data');
});

test('a line without end is cut', async () => {
  expect(await all(lines(chunks('abcde', 'fgh', 'i\nj'), undefined, 3))).toEqual(['abc…', 'j']);
});
