// A user logs in, starts a session, uses it, and goes on while the node of the page fails.
import assert from 'node:assert/strict';
import { api, checkAccess, dev, heading, must, test } from './browser.mjs';

const PASSWORD = 'a password of alice';
/** Compressed size of everything that the first page loads. */
const MAX_FIRST_VIEW = 200 * 1024;

await must('POST', '/users', { username: 'alice', password: PASSWORD });

await test('user', async (page, context) => {
  const state = (name) => page.locator('.heading .state', { hasText: name });
  const open = async () => {
    const tab = context.waitForEvent('page');
    await page.getByRole('button', { name: /^Open/ }).click();
    return tab;
  };

  // The address of a node leads to the console.
  await page.goto(dev.nodes[0].http);
  await heading(page, 'Log in to Regent').waitFor();
  // Before the login, which starts to load the large libraries in the background.
  const size = await page.evaluate(() =>
    [...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')]
      .filter((entry) => !entry.name.includes('/api/'))
      .reduce((sum, entry) => sum + entry.encodedBodySize, 0),
  );
  console.log(`first view: ${Math.round(size / 1024)} KiB compressed`);
  assert(size > 0 && size < MAX_FIRST_VIEW);
  await checkAccess(page);
  await page.getByLabel('User name').fill('alice');
  await page.getByLabel('Password').fill('wrong');
  await page.getByRole('button', { name: 'Log in' }).click();
  await page.getByRole('alert').getByText('wrong user name or password').waitFor();
  await page.getByLabel('Password').fill(PASSWORD);
  await page.getByRole('button', { name: 'Log in' }).click();

  await heading(page, 'Catalogue').waitFor();

  // Add a secret, and change it.
  await page.getByRole('link', { name: 'Secrets' }).click();
  await page.getByRole('button', { name: 'Add secret' }).click();
  await page.getByRole('dialog').getByLabel('Name').fill('key');
  await page.getByRole('dialog').getByLabel('Value').fill('first');
  await checkAccess(page);
  await page.getByRole('button', { name: 'Save secret' }).click();
  await page.getByRole('button', { name: 'Change key' }).click();
  await page.getByRole('dialog').getByLabel('Value').fill('hunter2\n');
  await page.getByRole('button', { name: 'Save secret' }).click();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await checkAccess(page);

  // Start a session from a template.
  await page.getByRole('link', { name: 'Catalogue' }).click();
  await page.getByRole('link', { name: /^Demo/ }).click();
  await page.getByLabel('CPU cores').fill('0.2');
  await page.getByText('More settings').click();
  await page.getByLabel('Name of variable 1').fill('KEY');
  await page.getByLabel('Or secret for variable 1').selectOption('key');
  await checkAccess(page);
  await page.getByRole('button', { name: 'Start session' }).click();
  await state('Running').waitFor();
  await page.getByText('from secret key').waitFor();
  await checkAccess(page);
  const tab = await open();
  await tab.getByRole('heading', { name: 'It runs' }).waitFor();
  assert.equal(await tab.evaluate(() => window.opener), null);
  await tab.close();

  // Log, terminal and files.
  await page.getByRole('link', { name: 'Log', exact: true }).click();
  await page.getByText('demo: serving on').waitFor();
  await page.getByRole('link', { name: 'Terminal' }).click();
  const terminal = page.locator('.xterm-accessibility');
  await page.locator('.xterm-helper-textarea').focus();
  await terminal.getByText(/[$#]/).first().waitFor();
  await page.keyboard.type('echo a$((20+22))b > note.txt; cat note.txt\n');
  await terminal.getByText('a42b', { exact: true }).waitFor();
  await page.keyboard.type('echo "<$KEY>"\n');
  await terminal.getByText('<hunter2>', { exact: true }).waitFor();
  await checkAccess(page);
  await page.getByRole('link', { name: 'Files' }).click();
  const download = page.waitForEvent('download');
  await page.getByRole('button', { name: 'Download note.txt' }).click();
  assert.equal(await text(await (await download).createReadStream()), 'a42b\n');
  const file = { name: 'upload.txt', mimeType: 'text/plain', buffer: Buffer.from('from the browser') };
  await page.getByLabel('Upload files').setInputFiles(file);
  await page.getByText('upload.txt').waitFor();
  // Regression: an upload replaced a file without a question.
  await page.getByLabel('Upload files').setInputFiles({ ...file, name: 'note.txt' });
  await page.getByRole('dialog').getByText('already has note.txt').waitFor();
  await page.getByRole('dialog').getByRole('button', { name: 'Cancel' }).click();
  const kept = page.waitForEvent('download');
  await page.getByRole('button', { name: 'Download note.txt' }).click();
  assert.equal(await text(await (await kept).createReadStream()), 'a42b\n');

  // Operators' pages: neither the console nor the API shows them.
  const pages = page.getByRole('navigation', { name: 'Pages' }).getByRole('link');
  assert.deepEqual(await pages.allInnerTexts(), ['Catalogue', 'Sessions', 'Homes', 'Secrets', 'Account']);
  const session = page.url().split('/').at(-2);
  await page.goto(`${dev.nodes[0].http}/console/agents`);
  await heading(page, 'Page not found').waitFor();
  const { token } = await must('POST', '/auth/login', { username: 'alice', password: PASSWORD });
  assert.equal((await api('GET', '/cluster/history', undefined, token)).status, 403);
  // A user gets only the agents to which she may send commands.
  assert.deepEqual((await must('GET', '/agents', undefined, token)).agents, []);
  await page.goBack();
  await page.getByRole('link', { name: 'Details' }).click();

  // The node of the page fails, and the page goes on.
  process.kill(dev.nodes[0].pid, 'SIGKILL');
  await page
    .getByRole('status')
    .getByText(/Node 1 did not answer. Connected to node [23]/)
    .waitFor();
  await page.getByRole('button', { name: /^Hibernate/ }).click();
  await state('Hibernated').waitFor();
  // A visit wakes the session.
  const visit = await open();
  await visit.getByRole('heading', { name: 'It runs' }).waitFor();
  await state('Running').waitFor();
  // The terminal was loaded before the node failed.
  await page.getByRole('link', { name: 'Terminal' }).click();
  await page.locator('.xterm-helper-textarea').focus();
  await terminal.getByText(/[$#]/).first().waitFor();
  await page.keyboard.type('echo $((6*7))c\n');
  await terminal.getByText('42c', { exact: true }).waitFor();

  await page.getByRole('button', { name: `Delete ${session}` }).click();
  const question = page.getByRole('dialog', { name: 'Delete this session?' });
  await question.getByText(session).waitFor();
  await question.getByRole('button', { name: 'Delete session' }).click();
  await state('Terminated').waitFor();

  await page.getByRole('link', { name: 'Secrets' }).click();
  await page.getByRole('button', { name: 'Delete key' }).click();
  await page.getByRole('button', { name: 'Delete secret' }).click();
  await page.getByText('No secrets').waitFor();
});

async function text(stream) {
  const chunks = await stream.toArray();
  return Buffer.concat(chunks).toString();
}
