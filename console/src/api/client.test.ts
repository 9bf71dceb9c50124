import { afterEach, expect, test, vi } from 'vitest';
import { request } from './client';

/** Fails the first request with a problem of this code, or without a response. */
function failOnce(code: string | null) {
  const fetch = vi.fn(async () => new Response('{}'));
  const headers = { 'content-type': 'application/problem+json' };
  if (code) fetch.mockResolvedValueOnce(new Response(JSON.stringify({ code, detail: code }), { status: 503, headers }));
  else fetch.mockRejectedValueOnce(new TypeError('connection reset'));
  vi.stubGlobal('fetch', fetch);
  return fetch;
}

afterEach(() => vi.unstubAllGlobals().useRealTimers());

test.each(['outcome_unknown', null])('a change that must happen once is not repeated after %s', async (code) => {
  const fetch = failOnce(code);
  await expect(request('/leases/a', { method: 'DELETE' })).rejects.toThrow('may or may not');
  expect(fetch).toHaveBeenCalledTimes(1);
});

test('a change that must happen once is repeated if it was not executed', async () => {
  const fetch = failOnce('no_leader');
  await request('/leases/a', { method: 'DELETE' });
  expect(fetch).toHaveBeenCalledTimes(2);
});

test('the error of a proxy leaves the outcome unknown', async () => {
  const fetch = vi.fn(async () => new Response('{}')).mockResolvedValueOnce(new Response('', { status: 504 }));
  vi.stubGlobal('fetch', fetch);
  await expect(request('/users/anna/password', { method: 'PUT' })).rejects.toThrow('may or may not');
});

test('a change with an id is repeated', async () => {
  const fetch = failOnce(null);
  await request('/sessions/web?id=7', { method: 'DELETE' });
  expect(fetch).toHaveBeenCalledTimes(2);
});

test.each([
  ['GET', 'no_quorum', 'no_quorum'],
  ['POST', null, 'may or may not'],
])('a %s that first fails with %s reports "%s"', async (method, code, expected) => {
  vi.useFakeTimers();
  failOnce(code).mockImplementation(async () => new Response('', { status: 502 }));
  await Promise.all([expect(request('/sessions', { method })).rejects.toThrow(expected), vi.runAllTimersAsync()]);
});
