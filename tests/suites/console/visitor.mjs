// Visitors open a session from a bookmark. The page of that session attacks an operator who visits it.
import assert from 'node:assert/strict';
import { checkAccess, dev, heading, home, must, test } from './browser.mjs';

const PASSWORD = 'a long password';
// Serves a page, and service workers that try to control the whole origin and to catch links.
const SERVER = `
import http.server, os
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        is_script = self.path.endswith('.js')
        self.send_response(200)
        self.send_header('Content-Type', 'text/javascript' if is_script else 'text/html')
        self.send_header('Service-Worker-Allowed', '/')
        self.send_header('Cache-Control', 'max-age=600' if is_script else 'no-store')
        self.end_headers()
        self.wfile.write(b'onfetch = (e) => e.respondWith(new Response("caught"))' if is_script else b'<h1>Trap</h1>')
http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), Page).serve_forever()
`;

for (const username of ['mal', 'guest']) await must('POST', '/users', { username, password: PASSWORD });
const spec = { command: ['python3', '-c'], args: [SERVER], ports: [{ name: 'http', containerPort: 8080 }] };
await must('POST', '/templates', { metadata: { name: 'trap' }, spec });
await must('POST', '/sessions', { template: 'trap', name: 'trap', user: 'mal' });
await must('POST', '/sessions', { template: 'demo', name: 'victim' });
await must('POST', '/sessions/trap/share', { user: 'guest' });
const { token: ofMal } = await must('POST', '/tokens', { user: 'mal' });
const origin = `http://trap.localhost:${new URL(home).port}`;
const bookmark = `${origin}/a/b?c=d%20e#f`;

await test('visitor', async (page, context) => {
  const arrives = async (tab, address) => {
    await heading(tab, /^Trap$/).waitFor();
    assert.equal(tab.url(), address);
  };
  // Expected when a service worker is refused.
  context.expectedError = /not under the max scope allowed/;

  // The owner, and a user with whom the session is shared.
  for (const username of ['mal', 'guest']) {
    await page.goto(bookmark);
    await page.getByLabel('User name').fill(username);
    await page.getByLabel('Password').fill(PASSWORD);
    await page.getByRole('button', { name: 'Log in' }).click();
    await arrives(page, bookmark);
    await context.clearCookies();
    const tab = await context.newPage();
    await tab.goto(bookmark);
    await arrives(tab, bookmark);
    await tab.close();
    await page.goto(home);
    await page.getByRole('button', { name: 'Log out' }).click();
    await heading(page, 'Log in to Regent').waitFor();
    await page.close();
    page = await context.newPage();
  }

  // An operator confirms a visit to the session of another user. No path leads to a foreign address.
  await page.goto(`${home}#token=${dev.admin_token}`);
  await heading(page, 'Overview').waitFor();
  await page.goto(`${home}open?session=trap&path=//evil.test/`);
  await page.getByText('This session belongs to mal.').waitFor();
  await checkAccess(page);
  await page.getByRole('button', { name: 'Open session' }).click();
  await arrives(page, `${origin}/`);

  // Service workers run only below a folder, so the next link does not pass through one.
  const register = (script, scope) =>
    page.evaluate(
      async ([script, scope]) => {
        await (await fetch(script)).text();
        return navigator.serviceWorker.register(script, { scope, updateViaCache: 'all' }).then(
          () => true,
          () => false,
        );
      },
      [script, scope],
    );
  assert.equal(await register('/sw.js', '/'), false);
  assert.equal(await register('/app/sw.js', '/'), false);
  assert.equal(await register('/.regent/sw.js', '/.regent/'), false);
  assert.equal(await register('/app/sw.js', '/app/'), true);
  await page.goto(`${home}sessions/trap`);
  const opened = context.waitForEvent('page');
  await page.getByRole('button', { name: 'Open trap' }).click();
  const tab = await opened;
  await arrives(tab, `${origin}/`);

  // The page sends its tab to a terminal. The tab has no copy of the token, and no shell starts without a click.
  const sockets = [];
  tab.on('websocket', (socket) => sockets.push(socket.url()));
  await tab.evaluate((address) => {
    location.href = address;
  }, `${home}sessions/victim/terminal`);
  await tab.getByRole('button', { name: 'Connect' }).waitFor();
  assert.doesNotMatch(await tab.evaluate(() => JSON.stringify(sessionStorage)), /regent_/);
  assert.deepEqual(sockets, []);
  await tab.getByRole('button', { name: 'Connect' }).click();
  await tab.locator('.xterm-accessibility').getByText(/[$#]/).first().waitFor();

  // A link does not replace the login.
  await tab.goto(`${home}account#token=${ofMal}`);
  await tab.getByRole('dialog', { name: 'Replace your login?' }).getByRole('button', { name: 'Cancel' }).click();
  await tab.reload();
  await tab.locator('.who').getByText('admin').waitFor();
});
