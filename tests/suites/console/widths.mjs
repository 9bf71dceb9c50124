// Shows each page on a phone, a laptop and a large screen, with the longest names. Leaves a screenshot of each in
// `target/tmp/widths`. A guest finds a shared session.
import assert from 'node:assert/strict';
import path from 'node:path';
import { checkAccess, checkWidth, dev, heading, home, must, PAGES, test, visit } from './browser.mjs';

const WIDTHS = [390, 1280, 1920];
/** No text of this length may be shortened, not even beside the longest ones. */
const SHORT = 12;
const USER = 'maximiliane.oberhuber-schwarzenegger@research.example.org';
const LONG = 'quarterly-revenue-forecast-for-the-northern-region-2027';
const AGENT = 'gpu-rack-17.datacenter-frankfurt-2.example.org';

const tokens = {};
for (const username of [USER, 'newcomer']) {
  await must('POST', '/users', {
    username,
    password: 'a long password',
    quota: { sessions: 20, cpu: '8', memory: '32Gi' },
  });
  tokens[username] = (
    await must('POST', '/tokens', { user: username, description: `${LONG} on the laptop of ${username}` })
  ).token;
}
const { manifest } = await must('GET', '/templates/demo');
const parameters = [{ name: 'SSH_AUTHORIZED_KEY_OF_THE_USER', description: `The key for ${LONG}`, default: '' }];
await must('POST', '/templates', {
  metadata: { name: LONG },
  spec: { ...manifest.spec, displayName: LONG, category: LONG, parameters },
});
// Its sessions have the widest buttons.
const ports = [{ containerPort: 5432, appProtocol: 'tcp' }];
await must('POST', '/templates', {
  metadata: { name: 'db' },
  spec: { ...manifest.spec, displayName: 'Database', ports },
});
await must('POST', '/templates', { metadata: { name: 'broken' }, spec: { command: [`/opt/${LONG}/bin/start`] } });
await must('POST', '/agents/register', { agentId: AGENT, platform: 'kubernetes', region: 'europe-central-frankfurt' });
await must('POST', `/leases/${LONG}/acquire`, { holder: `${AGENT}/311`, ttlMs: 3_600_000 });
await must('POST', '/sessions?wait=60s', { template: LONG, name: LONG, home: LONG, user: USER });
await must('POST', '/sessions?wait=60s', {
  template: 'db',
  name: 'newcomer-web',
  home: 'newcomer-web',
  user: 'newcomer',
});
await must('POST', '/sessions?wait=60s', { template: 'broken', name: 'broken', user: USER });
await must('POST', '/sessions', {
  template: 'demo',
  name: 'waiting',
  placement: { region: 'mars' },
  whenFull: 'queue',
});
await must('POST', `/sessions/${LONG}/share`, { user: 'newcomer' });

await test('widths', async (page) => {
  const look = async (name) => {
    await page.waitForFunction(() => !document.body.innerText.includes('Loading'));
    for (const width of WIDTHS) {
      await page.setViewportSize({ width, height: 800 });
      await page.screenshot({ path: path.join(process.env.REGENT_TEST_SCREENSHOTS, 'widths', `${name}-${width}.png`) });
      await checkWidth(page);
      const shortened = await page
        .locator('table *')
        .evaluateAll((all) =>
          all
            .filter((element) => element.scrollWidth > element.clientWidth && element.clientWidth > 0)
            .map((element) => element.innerText),
        );
      assert.deepEqual(
        shortened.filter((text) => text.length <= SHORT),
        [],
        `${name} at ${width} px`,
      );
    }
  };

  await page.goto(`${home}#token=${dev.admin_token}`);
  for (const name of PAGES) {
    await visit(page, name);
    await look(name);
  }
  for (const [name, address] of Object.entries({
    ended: 'sessions?state=all',
    failed: 'commands?status=failed',
    session: `sessions/${LONG}`,
    files: `sessions/${LONG}/files`,
    agent: 'agents/dev',
    offline: `agents/${AGENT}`,
    template: `templates/${LONG}`,
    form: `new?template=${LONG}`,
  })) {
    await page.goto(home + address);
    await heading(page).waitFor();
    await look(name);
  }

  await visit(page, 'Agents');
  const { metadata } = await must('GET', '/agents/dev');
  await page.getByRole('row', { name: new RegExp(`^dev .* free process ${metadata.version} no isolation`) }).waitFor();

  // A user sees no templates for tests.
  await page.getByRole('button', { name: 'Log out' }).click();
  await heading(page, 'Log in to Regent').waitFor();
  await page.goto(`${home}new#token=${tokens.newcomer}`);
  const templates = page.getByRole('list', { name: 'Templates' }).locator('strong');
  await templates.first().waitFor();
  assert.deepEqual(await templates.allInnerTexts(), ['broken', 'Database', 'Demo', LONG]);
  const shared = page.getByRole('region', { name: 'Shared with you' }).getByRole('link', { name: LONG });
  await shared.waitFor();
  await checkAccess(page);
  await look('guest');
  await visit(page, 'Sessions');
  await shared.click();
  await page.getByRole('button', { name: `Open ${LONG}` }).waitFor();
  await look('shared');
  await visit(page, 'Sessions');
  await shared.waitFor();
  await must('POST', `/sessions/${LONG}/unshare`, { user: 'newcomer' });
  await shared.waitFor({ state: 'detached' });
});
