import { expect, test } from 'vitest';
import { LogPosition, plain } from './log';

test('new connection continues after the last line', () => {
  const position = new LogPosition();
  expect(position.query()).toContain('tail=');
  for (const line of ['T1 a', 'T2 b', 'T2 c']) expect(position.take(line)).not.toBeNull();
  expect(position.query()).toContain('since=T2');
  const again = ['T2 b', 'T2 c', 'T2 d', 'T3 e'].map((line) => position.take(line)?.text ?? null);
  expect(again).toEqual([null, null, 'd', 'e']);
});

test('colours are removed and other control characters shown', () => {
  expect(plain('\u001b[1;31mred\u001b[0m <b>\u0007')).toBe('red <b>\u2407');
  expect(plain('10 %\r20 %\r')).toBe('20 %');
});

test('many carriage returns do not block the page', () => {
  expect(plain(`${'\r'.repeat(1_000_000)}x`)).toBe('x');
});
