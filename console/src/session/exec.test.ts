import { afterEach, expect, test, vi } from 'vitest';
import { runReadOnly } from './exec';

/** Refuses the first connections, and reports this exit code on later ones. */
function refuse(refusals: number, exitCode: number) {
  const sockets = { count: 0 };
  class Socket {
    onclose = () => {};
    onmessage = (_: { data: Uint8Array }) => {};
    constructor() {
      const data = new TextEncoder().encode(`\x03${JSON.stringify({ exitCode, error: 'failed' })}`);
      queueMicrotask(() => (sockets.count++ < refusals ? this.onclose() : this.onmessage({ data })));
    }
  }
  vi.stubGlobal('WebSocket', Socket);
  return sockets;
}

afterEach(() => vi.unstubAllGlobals());

test('a command that only reads is repeated after a lost connection', async () => {
  refuse(2, 0);
  await expect(runReadOnly('web', ['ls'])).resolves.toBe('');
});

test('a command that fails is not repeated', async () => {
  const sockets = refuse(0, 1);
  await expect(runReadOnly('web', ['ls'])).rejects.toThrow('failed');
  expect(sockets.count).toBe(1);
});
