// An operator sees the state of the cluster. Text of agents and programs is shown as text. Makes the screenshots of the
// documentation.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';
import { checkAccess, dev, heading, home, must, PAGES, test, visit } from './browser.mjs';

const SCRIPT = '<script>document.title="changed"</script>';
const LINK = 'javascript:document.title="changed"';
const ESCAPE = '\u001b[2J';
const DESKTOP = {
  metadata: { name: 'x-terminal' },
  spec: {
    displayName: 'X terminal',
    description: 'A remote screen inside the console.',
    category: 'Desktops',
    command: ['sh', '-c'],
    args: [
      'Xtigervnc -displayfd 3 -SecurityTypes None -localhost -rfbport "$PORT" -geometry 800x600 3> display & ' +
        'until [ -s display ]; do sleep 0.05; done; DISPLAY=:$(cat display) exec xterm -geometry 200x60+0+0 -bg navy -fg white',
    ],
    ports: [{ name: 'vnc', containerPort: 5900 }],
    vnc: { enabled: true, port: 5900, protocol: 'vnc' },
  },
};
/** Fits on an agent with two cores. */
const SMALL = { cpu: '250m', memory: '512Mi' };
/** Gives the charts of a database something to show. */
const LOAD = 'export PGHOST=127.0.0.1 PGPORT=$PORT PGUSER=postgres; pgbench -iq && exec pgbench -S -R 300 -c 4 -T 60';
const PHONE = { width: 390, height: 800 };
const LAPTOP = { width: 1280, height: 800 };

const printing = (name, text) => ({
  metadata: { name },
  spec: { description: `${SCRIPT} ${LINK}`, command: ['sh', '-c'], args: [text] },
});
await must('POST', '/templates', DESKTOP);
await must('POST', '/templates', printing('report', `printf '%s\\n' '${SCRIPT}' '${LINK}' '${ESCAPE}'; exit 3`));
for (const username of ['alice', 'bob', 'chen']) {
  await must('POST', '/users', { username, password: 'a long password', quota: { sessions: 20, cpu: '8' } });
}
await must('POST', '/agents/register', {
  agentId: 'edge-7',
  platform: SCRIPT,
  region: LINK,
  labels: { disk: SCRIPT },
  capacity: { maxSessions: 8 },
});
await must('POST', '/leases/nightly-report/acquire', { holder: `worker-1/311 ${SCRIPT}`, ttlMs: 3_600_000 });
const failing = await must('POST', '/sessions', { template: 'report' });
const desktop = await must('POST', '/sessions', {
  template: 'x-terminal',
  user: 'chen',
  name: 'screen',
  resources: SMALL,
});
const inRepository = (path) => fileURLToPath(new URL(`../../../${path}`, import.meta.url));
const env = { REGENT_URL: dev.nodes[0].http, REGENT_TOKEN: dev.admin_token, XDG_CONFIG_HOME: process.env.REGENT_DEV };
const regent = (...args) => promisify(execFile)(process.env.PROGRAM, args, { env });
await regent('template', 'apply', '-f', inRepository('deploy/templates'));
for (const [name, template, user] of [
  ['preview', 'demo', 'bob'],
  ['crawler', 'demo', 'alice'],
  ['billing', 'postgresql', 'bob'],
  ['orders', 'postgresql', 'alice'],
]) {
  await must('POST', '/sessions', { name, template, user, resources: { ...SMALL, memory: '1Gi' } });
}

await test('operator', async (page) => {
  const shot = (name) => page.screenshot({ path: inRepository(`docs/images/console-${name}.png`) });

  // The link of `regent dev`. The token does not stay in the address.
  await page.goto(`${home}#token=${dev.admin_token}`);
  await heading(page, 'Overview').waitFor();
  assert.equal(page.url(), home);
  await page.getByText('agent edge-7 is offline').waitFor();
  await page.getByRole('table', { name: 'Machines' }).getByText('Leader', { exact: true }).waitFor();

  // All pages, in both colour schemes.
  for (const name of PAGES) {
    await visit(page, name);
    await page.waitForFunction(() => !document.body.innerText.includes('Loading'));
    await checkAccess(page);
    await page.emulateMedia({ colorScheme: 'dark' });
    await checkAccess(page);
    await page.emulateMedia({ colorScheme: 'light' });
  }

  // Text of agents and programs.
  await visit(page, 'Agents');
  await page.getByText(SCRIPT).first().waitFor();
  await page.getByRole('link', { name: 'edge-7' }).click();
  await page.getByText(LINK).waitFor();
  await page.getByText(`disk=${SCRIPT}`).waitFor();
  await visit(page, 'Leases');
  await page.getByText(`worker-1/311 ${SCRIPT}`).waitFor();
  await page.goto(`${home}sessions/${failing.name}/log`);
  await page.getByText('\u241b[2J').waitFor();
  await page.getByText(SCRIPT).waitFor();
  await page.goto(`${home}sessions/${failing.name}`);
  await page.getByRole('region', { name: 'Last output' }).getByText(LINK).waitFor();
  await page.goto(`${home}new`);
  await page.getByText(LINK).waitFor();
  assert.match(await page.title(), / · Regent$/);
  assert.equal(await page.locator('a[href^="javascript:" i]').count(), 0);

  // A desktop in the page.
  await page.goto(`${home}sessions/${desktop.name}/desktop`);
  await page.getByRole('button', { name: 'Connect' }).click();
  await page.waitForFunction(() => {
    const canvas = document.querySelector('.screen canvas');
    if (!canvas?.width) return false;
    const [red, green, blue] = canvas.getContext('2d').getImageData(canvas.width / 2, canvas.height / 2, 1, 1).data;
    return red === 0 && green === 0 && blue === 128;
  });

  // Every change arrives without a reload.
  await visit(page, 'Agents');
  await page.getByRole('button', { name: 'Cordon edge-7' }).click();
  await page.getByRole('button', { name: 'Uncordon edge-7' }).waitFor();
  await visit(page, 'Commands');
  const added = await must('POST', '/sessions', { template: 'demo', user: 'alice', name: 'website' });
  await visit(page, 'Sessions');
  const row = page.getByRole('row').filter({ hasText: added.name });
  await row.getByText('Running').waitFor();

  // Screenshots of the documentation.
  await must('DELETE', '/templates/report');
  await must('PUT', `/sessions/${added.name}/hibernate`);
  await row.getByText('Hibernated', { exact: true }).waitFor();
  await page.getByRole('button', { name: 'Connect to orders' }).waitFor();
  await shot('sessions');
  // A template with VNC opens in the page.
  await page.getByRole('button', { name: `Open ${desktop.name}` }).click();
  await page.getByRole('status').getByText('Connected', { exact: true }).waitFor();
  await page.locator('.screen canvas').click();
  await page.keyboard.type('echo "Hello from $REGENT_SESSION"\n');
  await page.emulateMedia({ colorScheme: 'dark' });
  await shot('desktop');
  await page.emulateMedia({ colorScheme: 'light' });
  await visit(page, 'Overview');
  // A chart needs some samples, which a node takes every ten seconds.
  await page.waitForFunction(() => document.querySelectorAll('.chart .line').length === 4);
  await shot('overview');

  // The same for a user.
  const { token } = await must('POST', '/tokens', { user: 'alice' });
  await page.getByRole('button', { name: 'Log out' }).click();
  await heading(page, 'Log in to Regent').waitFor();
  await page.goto(`${home}new#token=${token}`);
  await page
    .getByRole('link', { name: /^Workspace/ })
    .locator('img')
    .waitFor();
  await page
    .getByRole('link', { name: /^orders/ })
    .getByText('Running')
    .waitFor();
  await shot('catalogue');
  await page.emulateMedia({ colorScheme: 'dark' });
  await page.setViewportSize(PHONE);
  await checkAccess(page);
  await shot('phone');
  await page.setViewportSize(LAPTOP);
  await page.emulateMedia({ colorScheme: 'light' });
  await page.getByRole('link', { name: /^orders/ }).click();
  await page.locator('.chart .line').first().waitFor({ state: 'attached' });
  await regent('session', 'exec', '-d', 'orders', '--', '/bin/sh', '-c', LOAD);
  await page.waitForFunction(() => document.querySelector('.chart .line')?.getAttribute('d').split('L').length > 6);
  await shot('session');
});
