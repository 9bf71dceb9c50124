// People sign in through a certified OIDC provider: from a bookmark while a node fails, and on the command line.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import http from 'node:http';
import { createRequire } from 'node:module';
import net from 'node:net';
import path from 'node:path';
import { promisify } from 'node:util';
import { api, checkAccess, dev, heading, must, test, visit } from './browser.mjs';

const require = createRequire(new URL('../../../console/package.json', import.meta.url));
const { default: Provider } = await import(require.resolve('oidc-provider'));
const SECRET = 'a secret with % and :';
const front = new URL(process.env.CONSOLE_URL);

// A load balancer that prefers the first node.
const balancer = net.createServer((client) => {
  const connect = ([node, ...others]) => {
    const server = net.connect(new URL(node.http).port, '127.0.0.1');
    const next = () => (others.length ? connect(others) : client.destroy());
    server.once('error', next).once('connect', () => {
      server.off('error', next).on('error', () => client.destroy());
      client.pipe(server).pipe(client);
    });
  };
  connect(dev.nodes);
  client.on('error', () => {});
});
await once(balancer.listen(front.port, front.hostname), 'listening');

const server = http.createServer();
await once(server.listen(0, '127.0.0.1'), 'listening');
const issuer = `http://127.0.0.1:${server.address().port}`;
const provider = new Provider(issuer, {
  clients: [
    {
      client_id: 'regent',
      client_secret: SECRET,
      redirect_uris: [`${front.origin}/console/callback/company`],
      grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'],
    },
  ],
  pkce: { required: () => true },
  // It sends these only at the userinfo endpoint.
  claims: { openid: ['sub'], profile: ['preferred_username', 'name'], groups: ['groups'] },
  findAccount: (_, id) => ({
    accountId: id,
    claims: () => ({
      sub: id,
      preferred_username: id,
      name: `Dr. ${id} Müller`,
      groups: id === 'mal' ? [] : ['staff'],
    }),
  }),
  features: { deviceFlow: { enabled: true } },
});
// The pages of the provider would load a font from the internet.
provider.use(async (context, next) => {
  await next();
  if (typeof context.body === 'string') context.body = context.body.replace(/@import url\(.*?\);/g, '');
});
server.on('request', provider.callback());

await must('PUT', '/identity-providers/company', {
  issuer,
  clientId: 'regent',
  clientSecret: SECRET,
  userClaim: 'preferred_username',
  groupsClaim: 'groups',
  rules: [{ claims: { groups: 'staff' }, role: 'user' }],
});

async function logIn(page, name) {
  await page.locator('[name=login]').fill(name);
  await page.locator('[name=password]').fill('any');
  await page.getByRole('button', { name: 'Sign-in' }).click();
  await page.getByRole('button', { name: 'Continue' }).click();
}

const env = { PATH: process.env.PATH, XDG_CONFIG_HOME: path.join(process.env.REGENT_DEV, 'config') };
const regent = (...args) => promisify(execFile)(process.env.PROGRAM, args, { env });

await test(
  'sign_in',
  async (page, context) => {
    const button = page.getByRole('button', { name: 'Sign in with company' });

    // The device flow creates the user.
    const login = regent('login', '--provider', 'company', '--url', dev.nodes.at(-1).http);
    const address = await new Promise((resolve, reject) => {
      let printed = '';
      login.child.stderr.on('data', (text) => {
        printed += text;
        const found = /open (\S+) /.exec(printed);
        if (found) resolve(found[1]);
      });
      login.catch(reject);
    });
    await page.goto(address);
    await page.getByRole('heading', { name: 'Confirm Device' }).waitFor();
    await page.getByRole('button', { name: 'Continue' }).click();
    await logIn(page, 'alice');
    await login;
    const alice = JSON.parse((await regent('whoami', '-o', 'json')).stdout);
    assert.deepEqual([alice.username, alice.role, alice.groups], ['alice', 'user', ['company:staff']]);
    await regent('session', 'create', 'demo', '--name', 'notes', '--queue', '--wait');

    // An admin tests the sign-in of another account, which creates no user.
    await context.clearCookies();
    await page.goto(`${front.origin}/console/#token=${dev.admin_token}`);
    await visit(page, 'Providers');
    await page.getByText('user if groups is staff').waitFor();
    await checkAccess(page);
    await page.getByRole('button', { name: 'Test sign-in' }).click();
    await logIn(page, 'jürgen');
    await page.getByText(/^jurgen--\w{8} \(new\)$/).waitFor();
    await checkAccess(page);
    await page.getByRole('button', { name: 'Close', exact: true }).click();
    await visit(page, 'Users');
    await page.getByRole('row', { name: /Dr. alice Müller.*company:staff/ }).waitFor();
    assert.deepEqual(
      (await must('GET', '/users')).users.map((user) => user.username),
      ['admin', 'alice'],
    );
    await page.getByRole('button', { name: 'Log out' }).click();
    await button.waitFor();

    // An account that matches no rule is refused.
    await context.clearCookies();
    await page.goto(`${front.origin}/console/`);
    await button.waitFor();
    await checkAccess(page);
    await button.click();
    await logIn(page, 'mal');
    await page.getByText('no rule of provider company matches').waitFor();
    assert.equal(
      (await api('GET', '/users')).body.users.some((user) => user.username === 'mal'),
      false,
    );

    // A bookmark leads through the sign-in, which begins on the first node and ends on another.
    await context.clearCookies();
    const bookmark = new URL('/?from=bookmark', (await must('GET', '/sessions/notes')).status.url);
    bookmark.port = new URL(dev.nodes.at(-1).http).port;
    await page.goto(bookmark.href);
    await button.click();
    await page.locator('[name=login]').waitFor();
    process.kill(Number(process.env.FIRST_NODE_PID), 'SIGKILL');
    const callback = page.waitForRequest(/\/console\/callback\//);
    await logIn(page, 'alice');
    await page.getByRole('heading', { name: 'It runs' }).waitFor();
    const arrived = new URL(page.url());
    assert.deepEqual([arrived.hostname, arrived.search], [bookmark.hostname, bookmark.search]);

    // A new tab needs no sign-in. The address of the callback does not work a second time.
    await page.goto('about:blank');
    const tab = await context.newPage();
    await tab.goto(`${front.origin}/console/`);
    await visit(tab, 'Account');
    await tab.getByText('signed in with company').waitFor();
    assert.equal(await tab.getByRole('button', { name: 'Change password' }).count(), 0);
    await tab.getByRole('button', { name: 'Log out' }).click();
    await heading(tab, 'Log in to Regent').waitFor();
    await tab.goto((await callback).url());
    await tab.getByText('this tab did not begin it').waitFor();
  },
  [front.host, new URL(issuer).host],
);
process.exit();
