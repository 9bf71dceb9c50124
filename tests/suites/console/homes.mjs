// The owner learns of a drain's deadline, and gets files back from a home that was left behind. An admin assigns the home of
// a deleted user.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { checkAccess, dev, heading, home, must, test, visit } from './browser.mjs';

const tokens = {};
for (const user of ['alice', 'bob']) {
  await must('POST', '/users', { username: user, password: 'a long password' });
  tokens[user] = (await must('POST', '/tokens', { user })).token;
}
const shell = (user, session, script) => {
  const env = { REGENT_URL: dev.nodes[0].http, REGENT_TOKEN: tokens[user], XDG_CONFIG_HOME: process.env.REGENT_DEV };
  return execFileSync(process.env.PROGRAM, ['session', 'exec', session, '--', '/bin/sh', '-c', script], {
    env,
    encoding: 'utf8',
  });
};
const { agentId } = await must('POST', '/sessions?wait=60s', { template: 'demo', name: 'web' }, tokens.alice);
shell('alice', 'web', 'echo draft > ~/notes.txt');

await test('homes', async (page) => {
  const button = (name) => page.getByRole('button', { name, exact: typeof name === 'string' });
  const running = page.locator('.heading .state', { hasText: 'Running' });

  await page.goto(`${home}sessions#token=${tokens.alice}`);
  await heading(page, 'Sessions').waitFor();
  await must('POST', `/agents/${agentId}/drain`, { deadline: '1h' });
  await page.getByText('A drain will end or move 1 session.').waitFor();
  await checkAccess(page);
  await page.getByRole('link', { name: 'web', exact: true }).first().click();
  const warning = page.getByText(`Agent ${agentId} is being drained.`);
  await warning.waitFor();
  await must('POST', `/agents/${agentId}/uncordon`);
  await warning.waitFor({ state: 'detached' });

  await must('POST', '/sessions/web/restart', { emptyHome: true }, tokens.alice);
  await visit(page, 'Homes');
  await page.getByText('Expiring homes are deleted when their time is up.').waitFor();
  await checkAccess(page);
  await button(/^Use web~/).click();
  await page.getByText(/^The session continues with home web~/).waitFor();
  await page.getByLabel('Name', { exact: true }).fill('rescue');
  await checkAccess(page);
  await button('Start session').click();
  await running.waitFor();
  await page.getByRole('link', { name: 'Files', exact: true }).click();
  await button('Download notes.txt').waitFor();

  // She gets a deleted file back from an automatic save.
  shell('alice', 'rescue', 'mkdir ~/old; echo gone > ~/old/idea.txt');
  await visit(page, 'Homes');
  await button(/^History of web~/).click();
  await page.getByLabel('Name of a new snapshot').fill('now');
  await button('Take snapshot').click();
  await button('Browse now').waitFor();
  await button(/^Browse auto-/)
    .first()
    .click();
  shell('alice', 'rescue', 'rm -r ~/old');
  await button('old/').click();
  const [file] = await Promise.all([page.waitForEvent('download'), button('Download idea.txt').click()]);
  assert.equal(readFileSync(await file.path(), 'utf8'), 'gone\n');
  await button('Put back idea.txt').click();
  await page.getByText('idea.txt is back.').waitFor();
  shell('alice', 'rescue', 'echo newer > ~/old/idea.txt');
  await button('~/').click();
  await button('Put back old').click();
  await page.getByText('back as old.restored.').waitFor();
  assert.equal(
    shell('alice', 'rescue', 'cd; cat old/idea.txt old.restored/idea.txt; ls -A old'),
    'newer\ngone\nidea.txt\n',
  );
  await checkAccess(page);
  await page.keyboard.press('Escape');

  for (const name of ['web', 'rescue']) await must('DELETE', `/sessions/${name}`);
  await button('Log out').click();
  await heading(page, 'Log in to Regent').waitFor();
  await page.goto('about:blank');
  await page.goto(`${home}homes#token=${dev.admin_token}`);
  await button(/^Delete web~/).waitFor();
  await must('DELETE', '/users/alice');
  await button(/^Assign web~/).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('User').fill('bob');
  await dialog.getByLabel('New name').fill('inherited');
  await checkAccess(page);
  await button('Assign home').click();
  await page.getByRole('row').filter({ hasText: 'inherited' }).getByText('Persistent').waitFor();
  await must('POST', '/sessions?wait=60s', { template: 'demo', name: 'heir', home: 'inherited' }, tokens.bob);
  assert.equal(shell('bob', 'heir', 'cat ~/notes.txt'), 'draft\n');

  // Its machine fails, and the session need not wait for that.
  await page.goto(`${home}sessions/heir`);
  await running.waitFor();
  process.kill(dev.agents[0].pid, 'SIGKILL');
  await button('Continue from the last save').click();
  await checkAccess(page);
  await button('Continue').click();
  await button('Continue from the last save').waitFor({ state: 'detached' });
  assert.equal((await must('GET', '/sessions/heir')).state, 'pending');
});
