// The actions of senders, operators and admins on a phone: each does what its dialog has said. Makes the screenshot of a rollout.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { mkdirSync, rmSync, writeFileSync } from 'node:fs';
import path from 'node:path';
import { fileURLToPath } from 'node:url';
import { api, checkAccess, checkWidth, dev, eventually, heading, home, must, test, visit } from './browser.mjs';

const PASSWORD = 'a long password';
const DIGITS = '123456789012345678901234567890';
const FLEET = Array.from({ length: 24 }, (_, n) => `web-${`${n + 1}`.padStart(2, '0')}`);
const WAITING = { template: 'demo', placement: { region: 'none' }, whenFull: 'queue' };

const folder = path.join(process.env.REGENT_DEV, 'fleet');
const flag = (name) => writeFileSync(path.join(folder, name), '');
const unflag = (name) => rmSync(path.join(folder, name));
mkdirSync(path.join(folder, 'actions'), { recursive: true });
const DEPLOY = `#!/bin/sh
echo unpacking >&2
while [ -e "hold-$REGENT_AGENT" ]; do sleep 0.05; done
if [ -e "break-$REGENT_AGENT" ]; then echo 'no space left on /srv' >&2; exit 1; fi
cat`;
writeFileSync(path.join(folder, 'actions/deploy_app'), DEPLOY, { mode: 0o755 });

const processes = [];
const env = { PATH: process.env.PATH, REGENT_LEASE_TTL: '5m' };
const start = (args, variables) =>
  processes.push(spawn(process.env.PROGRAM, args, { cwd: folder, env: { ...env, ...variables }, stdio: 'ignore' }));
process.on('exit', () => {
  for (const child of processes) child.kill('SIGKILL');
});

for (const username of ['ci', 'ada']) await must('POST', '/users', { username, password: PASSWORD });
for (const agentId of FLEET) {
  await must('POST', '/agents/register', { agentId, labels: { role: 'web' }, senders: { users: ['ci'] } });
  const { token } = await must('POST', `/agents/${agentId}/token`);
  start(['agent', 'serve', agentId, '--actions', 'actions'], { REGENT_URL: dev.nodes[0].http, REGENT_TOKEN: token });
}
await eventually(async () => {
  const { agents } = await must('GET', '/agents?label=role=web');
  assert(agents.every((agent) => agent.token));
});
await must('POST', '/agents/web-01/commands', { action: 'of_the_admin' });

await test('operations', async (page) => {
  const button = (name) => page.getByRole('button', { name, exact: true });
  const dialog = page.getByRole('dialog').last();
  const confirm = (name) => dialog.getByRole('button', { name, exact: true }).click();
  const fill = async (fields) => {
    for (const [label, value] of Object.entries(fields)) await dialog.getByLabel(label, { exact: true }).fill(value);
  };
  const look = async () => {
    await checkWidth(page);
    await checkAccess(page);
  };
  const logIn = async (username) => {
    await page.goto(home);
    await page.getByLabel('User name').fill(username);
    await page.getByLabel('Password', { exact: true }).fill(PASSWORD);
    await button('Log in').click();
  };
  const status = (text) => page.locator('.heading .state').getByText(text, { exact: true }).waitFor();
  const refusal = async () => {
    await page.getByText('Nothing was done, because it has changed').waitFor();
    await page.locator('.message').getByRole('button').click();
  };
  await page.setViewportSize({ width: 390, height: 800 });

  // A sender follows a command, and sees only hers.
  await logIn('ci');
  await visit(page, 'Commands');
  await page.getByText('No command matches').waitFor();
  flag('hold-web-01');
  await button('Send command').click();
  await fill({ Agent: 'web-01', Action: 'deploy_app', 'Payload, as JSON': '{version: 1}' });
  await confirm('Send command');
  await dialog.getByText('The payload is not JSON').waitFor();
  await fill({ 'Payload, as JSON': `{"build": ${DIGITS}}` });
  await dialog.getByRole('button', { name: 'Send command' }).dblclick();
  await page.getByRole('region', { name: 'Progress' }).getByText('unpacking').waitFor();
  await page.getByRole('button', { name: /^Cancel/ }).click();
  await status('Cancelled');
  unflag('hold-web-01');
  await page.getByRole('button', { name: /^Retry/ }).click();
  await page.getByRole('region', { name: 'Result' }).getByText(DIGITS).waitFor();
  await page.getByRole('region', { name: 'Earlier runs' }).getByText('Cancelled', { exact: true }).waitFor();
  await look();
  await visit(page, 'Commands');
  await page.getByRole('searchbox').fill('deploy app');
  await page.getByText('1 command', { exact: true }).waitFor();

  // Her rollout halts, and a retry continues it.
  await visit(page, 'Rollouts');
  flag('break-web-09');
  for (const agent of FLEET.slice(13, 17)) flag(`hold-${agent}`);
  await button('New rollout').click();
  await fill({ Labels: 'role=web', Action: 'deploy_app', 'Payload, as JSON': '{"version": "2.1"}' });
  await fill({ Name: 'release-2.1', 'Agents at a time': '4', 'Failures that it tolerates': '1' });
  await confirm('Start rollout');
  await dialog.getByText('4 at a time. Now they match 24 agents.').waitFor();
  await confirm('Start');
  const tiles = page.getByRole('list', { name: 'Agents' }).getByRole('listitem');
  await tiles.filter({ hasText: 'web-17' }).getByText('running').waitFor();
  await page.getByRole('link', { name: 'Running 4' }).waitFor();
  await look();
  await page.setViewportSize({ width: 1280, height: 800 });
  await page.screenshot({ path: fileURLToPath(new URL('../../../docs/images/console-rollout.png', import.meta.url)) });
  await page.setViewportSize({ width: 390, height: 800 });
  await page.getByRole('link', { name: 'Failed 1' }).click();
  await eventually(async () => assert.equal(await tiles.count(), 1));
  await tiles.getByRole('link').click();
  await page.getByRole('region', { name: 'Error' }).getByText('no space left on /srv').waitFor();
  await page.getByRole('link', { name: 'release-2.1' }).click();
  await button('Cancel').click();
  await confirm('Cancel rollout');
  await button('Delete').waitFor();
  unflag('break-web-09');
  for (const agent of FLEET.slice(13, 17)) unflag(`hold-${agent}`);
  await button('Retry').click();
  await confirm('Retry rollout');
  await page.getByRole('link', { name: 'Completed 24' }).waitFor();
  await button('Delete').click();
  await confirm('Delete rollout');
  await page.getByText('No rollout matches').waitFor();

  // Her token says that it ends with her login. Her pages follow her role.
  await visit(page, 'Account');
  await button('Create token').click();
  await dialog.getByText('It ends with your login at the latest.').waitFor();
  await confirm('Cancel');
  await must('PUT', '/users/ci/role', { role: 'admin' });
  await visit(page, 'Users');

  // The token of an admin lasts as long as the form has said.
  await button('Create token').click();
  await fill({ Description: 'lasting' });
  await confirm('Create token');
  await dialog.getByText('It has no expiry.').waitFor();
  const lasting = await dialog.locator('code').innerText();
  await confirm('Done');

  // An edit sends only what was changed, and is stored whole or not at all.
  const ada = async () => (await must('GET', '/users?search=ada')).users[0];
  await must('PUT', '/cluster/default-quota', { sessions: 5 });
  await button('Edit ada').click();
  await fill({ CPU: '2', 'New password': 'short' });
  await confirm('Save');
  await dialog.getByRole('alert').waitFor();
  assert.deepEqual((await ada()).ownQuota, {});
  await fill({ CPU: '', 'New password': 'another password' });
  await dialog.getByLabel('Role').selectOption('operator');
  await confirm('Save');
  await page.getByText('The new password is stored').waitFor();
  assert.deepEqual([(await ada()).ownQuota, (await ada()).role], [{}, 'operator']);

  // A deletion ends only the sessions that its question has counted.
  await must('POST', '/sessions', { ...WAITING, user: 'ada' });
  await button('Delete ada').click();
  await dialog.getByText('1 session will be ended').waitFor();
  await must('POST', '/sessions', { ...WAITING, user: 'ada' });
  await confirm('Delete user');
  await refusal();
  await button('Delete ada').click();
  await dialog.getByText('2 sessions will be ended').waitFor();
  await confirm('Delete user');
  await button('Edit ada').waitFor({ state: 'detached' });

  // A lease shows all candidates, and is taken only from the holder that the question has named.
  const acquire = (holder) => api('POST', '/leases/job/acquire', { holder, ttlMs: 3_600_000, waitMs: 60_000 });
  const { token } = (await acquire('first')).body;
  const waiting = new AbortController();
  for (let n = 0; n < 12; n++) {
    const body = JSON.stringify({ holder: `candidate_${n}`, ttlMs: 3_600_000, waitMs: 60_000 });
    const headers = { authorization: `Bearer ${dev.admin_token}`, 'content-type': 'application/json' };
    const url = `${dev.nodes[0].http}/api/v1/leases/job/acquire`;
    void fetch(url, { method: 'POST', headers, body, signal: waiting.signal }).catch(() => {});
  }
  await visit(page, 'Leases');
  await page.getByRole('searchbox').fill('candidate 11');
  await page.getByText('1 lease', { exact: true }).waitFor();
  await page.getByRole('link', { name: 'job', exact: true }).click();
  await page.getByRole('region', { name: '12 candidates' }).waitFor();
  await look();
  await button('Release job').click();
  await dialog.getByText('first loses the lease').waitFor();
  await must('POST', '/leases/job/release', { token });
  await confirm('Release lease');
  await refusal();
  assert.equal((await must('GET', '/leases/job')).revoked, false);
  waiting.abort();

  // An operator adds an agent of her own with the command that the dialog shows.
  await visit(page, 'Agents');
  await button('Add agent').click();
  await dialog.getByLabel('It runs').selectOption('actions');
  await fill({ 'Agent id': 'web-01' });
  await confirm('Create token');
  await dialog.getByText('Agent web-01 exists').waitFor();
  await fill({ 'Agent id': 'own' });
  await confirm('Create token');
  await dialog.getByRole('button', { name: /^Copy command/ }).waitFor();
  const [joinToken, command] = await dialog.locator('.copy code').allInnerTexts();
  writeFileSync(path.join(folder, 'join'), joinToken, { mode: 0o600 });
  start(command.split(' ').slice(1));
  await confirm('Done');
  await page.getByRole('link', { name: 'own', exact: true }).click();
  await status('Online');

  // Its failed command needs attention until the agent is deleted.
  await must('DELETE', `/commands/${(await must('GET', '/commands?search=of_the_admin')).commands[0].commandId}`);
  await button('Send command').click();
  await fill({ Action: 'missing' });
  await confirm('Send command');
  await status('Failed');
  await visit(page, 'Overview');
  await page.getByText('1 command failed').waitFor();
  await page.goto(`${home}agents/own`);
  await button('Delete').click();
  await confirm('Delete agent');
  await heading(page, 'Agents').waitFor();
  await visit(page, 'Overview');
  await page.getByRole('region', { name: 'Needs attention' }).getByText('Loading').waitFor({ state: 'detached' });
  assert.equal(await page.getByText('command failed').count(), 0);

  // A hidden tab frees the connection of its stream, and catches up when it is shown.
  const setHidden = (value) =>
    page.evaluate((value) => {
      Object.defineProperty(document, 'hidden', { value, configurable: true });
      document.dispatchEvent(new Event('visibilitychange'));
    }, value);
  await visit(page, 'Sessions');
  const streamEnds = page.waitForEvent('requestfailed', (request) => request.url().includes('/events?'));
  await setHidden(true);
  await streamEnds;
  await must('POST', '/sessions', { ...WAITING, name: 'meanwhile' });
  await setHidden(false);
  await page.getByRole('link', { name: 'meanwhile' }).waitFor();

  await button('Log out').click();
  await heading(page, 'Log in to Regent').waitFor();
  assert.equal((await api('GET', '/auth/me', undefined, lasting)).status, 200);
});
process.exit();
