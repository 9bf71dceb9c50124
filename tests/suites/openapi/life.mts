// Runs a session and holds a lease, with the types that openapi-typescript has generated.

import assert from 'node:assert/strict';
import { setTimeout } from 'node:timers/promises';
import createClient from 'openapi-fetch';
import type { paths } from './schema.js';

const api = createClient<paths>({
  baseUrl: process.env.REGENT_URL,
  headers: { Authorization: `Bearer ${process.env.REGENT_TOKEN}` },
});

const { data: session, error } = await api.POST('/api/v1/sessions', {
  params: { query: { wait: '1m' } },
  body: { template: 'sleep' },
});
assert(session?.state === 'running', error?.detail);
const { data: list } = await api.GET('/api/v1/sessions', { params: { query: { live: true } } });
assert.deepEqual(
  list?.sessions.map(({ id }) => id),
  [session.id],
);
// @ts-expect-error The template is required.
assert.equal((await api.POST('/api/v1/sessions', { body: {} })).error?.code, 'invalid_request');

const own = { params: { path: { name: session.name } } };
assert.equal((await api.DELETE('/api/v1/sessions/{name}', own)).data?.id, session.id);
while ((await api.GET('/api/v1/sessions/{name}', own)).data?.state !== 'terminated') await setTimeout(50);

const params = { path: { name: 'jobs/typescript' } };
const acquire = (holder: string) =>
  api.POST('/api/v1/leases/{name}/acquire', { params, body: { holder, ttlMs: 60_000 } });
const { data: grant } = await acquire('a');
assert(grant);
const held = { params, body: { token: grant.token } };
assert.equal((await acquire('b')).error?.code, 'lease_held');
assert.equal((await api.POST('/api/v1/leases/{name}/renew', held)).data?.token, grant.token);
assert.equal((await api.POST('/api/v1/leases/{name}/release', held)).data?.token, grant.token);
assert.equal((await api.POST('/api/v1/leases/{name}/renew', held)).error?.code, 'lease_lost');
