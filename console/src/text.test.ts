import { expect, test } from 'vitest';
import { parseJson } from './api/client';
import { bytes, duration, quantity, visible } from './text';

test('control and direction characters become visible', () => {
  expect(visible('a\u001b[31m\u0000b\u202ec\n')).toBe('a\u241b[31m\u2400b\ufffdc\n');
});

test('text in responses is made visible, also if it is escaped', () => {
  expect(parseJson('{"a":["x\\u001b","y\u202e","<b>"]}')).toEqual({ a: ['x\u241b', 'y\ufffd', '<b>'] });
});

test('quantities of Kubernetes are parsed', () => {
  expect([quantity('500m'), quantity('2'), quantity('2Gi'), quantity('1M'), quantity(null)]).toEqual([
    0.5,
    2,
    2 ** 31,
    1e6,
    0,
  ]);
});

test('sizes and durations use one unit', () => {
  expect([bytes(0), bytes(1536), bytes(2 ** 34)]).toEqual(['0 B', '1.5 KiB', '16 GiB']);
  expect([duration(1500), duration(61_000), duration(3 * 3600_000)]).toEqual(['1.5 s', '61 s', '3 h']);
});
