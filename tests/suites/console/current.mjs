// Changes what each page shows through the API, and compares the open page with a fresh load. CONDITION says what happens to the page's
// node first: `none`, `killed`, `frozen`, `no-quorum`, or `proxy` for a node that is killed behind a proxy with TLS and a path.
import assert from 'node:assert/strict';
import { api, dev, eventually, heading, test } from './browser.mjs';
import { startProxy } from './proxy.mjs';

const CONDITION = process.env.CONDITION ?? 'none';
const [first, second, last] = dev.nodes;
const WAITING = { template: 'demo', placement: { region: 'none' }, whenFull: 'queue' };
const JOB = '/leases/jobs%2Fnightly';

/** Sends a change to the last node, which stays. Repeats it while the cluster has no leader. */
const change = (method, path, body, token) =>
  eventually(async () => {
    const answer = await api(method, path, body, token);
    assert(answer.status < 300, `${method} ${path}: ${JSON.stringify(answer)}`);
    return answer.body;
  });

await change('POST', '/cluster/transfer', { to: last.id });
await change('POST', '/users', { username: 'ada' });
await change('POST', '/agents/register', { agentId: 'edge', labels: { role: 'web' } });
await change('POST', '/rollouts', { name: 'v1', labels: { role: 'web' }, action: 'deploy' });
await change('POST', `${JOB}/acquire`, { holder: 'first', ttlMs: 3_600_000 });
await change('PUT', '/secrets/key', { value: 'a' });
await change('POST', '/sessions', { template: 'demo', name: 'secretive', secrets: { KEY: 'key' }, home: 'kept' });
const { commandId } = await change('POST', '/agents/edge/commands', { action: 'check' });
const { manifest } = await change('GET', '/templates/demo');

/** Address of a page, a change, and a text that the page has only afterwards. */
const ROWS = [
  ['users', () => change('POST', '/sessions', { ...WAITING, user: 'ada', name: 'hers' }), /ada\s+user\s+local\s+1\s/],
  ['users', () => change('PATCH', '/cluster/default-quota', { sessions: 7, gpu: 0 }), '1 of 7'],
  ['users', () => change('POST', '/tokens', { user: 'ada', description: 'her laptop' }), 'her laptop'],
  ['account', () => change('PATCH', '/users/admin/quota', { gpu: 0 }), /GPUs\s+0 of 0/],
  ['overview', () => change('POST', '/agents/register', { agentId: 'far' }), '2 agents are offline'],
  ['overview', () => change('DELETE', '/agents/far'), /agent edge is offline/i],
  ['agents', () => change('POST', '/agents/edge/cordon'), 'cordoned'],
  ['agents/edge', () => change('POST', '/agents/edge/commands', { action: 'more' }), /Waiting commands\s+2/],
  [`commands/${commandId}`, () => change('POST', `/commands/${commandId}/cancel`), 'Cancelled'],
  ['commands?status=in+flight', () => change('POST', `/commands/${commandId}/retry`), commandId],
  ['rollouts/v1', () => change('POST', '/rollouts/v1/cancel'), 'Cancelled'],
  ['rollouts', () => change('DELETE', '/rollouts/v1'), 'No rollout matches'],
  ['leases', () => change('POST', '/leases/other/acquire', { holder: 'second', ttlMs: 3_600_000 }), 'second'],
  ['leases/jobs%2Fnightly', () => change('DELETE', JOB), 'first (revoked)'],
  ['sessions', () => change('DELETE', '/secrets/key'), 'cannot start again'],
  ['sessions/secretive', () => change('PUT', '/secrets/key', { value: 'b' }), /^(?![\s\S]*cannot start again)/],
  ['secrets', () => change('PUT', '/secrets/another', { value: 'c' }), 'another'],
  ['homes', () => change('POST', '/sessions', { template: 'demo', home: 'second-home' }), 'second-home'],
  ['templates', () => change('POST', '/templates', { ...manifest, metadata: { name: 'copy' } }), 'copy'],
  [
    'new',
    () =>
      change('PUT', '/templates/copy', { metadata: { name: 'copy' }, spec: { ...manifest.spec, displayName: 'Twin' } }),
    'Twin',
  ],
  ['events?kind=user', () => change('POST', '/users', { username: 'newcomer' }), 'newcomer'],
  ['providers', () => change('PUT', '/identity-providers/ci', PROVIDER), 'https://ci.invalid'],
];
const PROVIDER = {
  issuer: 'https://ci.invalid',
  audiences: ['regent'],
  userClaim: 'sub',
  rules: [{ claims: { repository: 'a' }, role: 'user' }],
};

/** Returns the text of a page without what changes by itself: times, measurements, the progress of the log, and the port of its node. */
const textOf = (page) =>
  page.locator('main').evaluate((main) => {
    const copy = main.cloneNode(true);
    for (const part of copy.querySelectorAll('time, .chart, .outdated, [title^="Remaining"], [title^="Disk"]'))
      part.remove();
    return copy.textContent.replace(/(none|\d+ entr(y|ies))(?=0\.\d)|localhost:\d+/g, '');
  });

const proxy = CONDITION === 'proxy' ? await startProxy(dev.nodes) : null;
const root = proxy?.url ?? first.http;

await test(
  `current-${CONDITION}`,
  async (page, context) => {
    const fresh = await context.newPage();
    await fresh.goto(`${proxy?.url ?? last.http}/console/#token=${dev.admin_token}`);
    await heading(fresh, 'Overview').waitFor();
    await page.goto(`${root}/console/#token=${dev.admin_token}`);
    await page.getByRole('status').getByText('Connected').waitFor();
    const show = async (address) => {
      await page.evaluate((url) => {
        history.pushState(null, '', url);
        dispatchEvent(new PopStateEvent('popstate'));
      }, `${root}/console/${address}`);
      await page.waitForFunction(() => !document.body.innerText.includes('Loading'));
    };
    const compare = async (address) => {
      await fresh.goto(`${proxy?.url ?? last.http}/console/${address}`);
      await heading(fresh).waitFor();
      await eventually(async () => assert.equal(await textOf(page), await textOf(fresh), address));
    };

    if (CONDITION === 'no-quorum') {
      for (const [, makeChange] of ROWS) await makeChange();
      for (const node of [first, second]) process.kill(node.pid, 'SIGKILL');
      for (const address of new Set(ROWS.map(([address]) => address))) {
        await show(address);
        await page.getByRole('alert').getByText('has no quorum, so this page may be outdated').waitFor();
        assert.doesNotMatch(await page.locator('body').innerText(), /Connected to|, live|\d s? of 60 min/);
        await compare(address);
      }
      return;
    }

    if (CONDITION !== 'none') process.kill(first.pid, CONDITION === 'frozen' ? 'SIGSTOP' : 'SIGKILL');
    try {
      for (const [address, makeChange, expected] of ROWS) {
        const has = async () => {
          const text = await page.locator('main').innerText();
          return typeof expected === 'string' ? text.includes(expected) : expected.test(text);
        };
        await show(address);
        assert(!(await has()), `${address} has ${expected} too early`);
        await makeChange();
        await eventually(async () => assert(await has(), `${address} lacks ${expected}`));
        await compare(address);
      }
      await page.getByRole('alert').waitFor({ state: 'detached' });
    } finally {
      if (CONDITION === 'frozen') process.kill(first.pid, 'SIGCONT');
    }
  },
  proxy ? [new URL(root).host] : [],
);
proxy?.stop();
