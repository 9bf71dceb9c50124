// Unsaved text and running uploads are not lost without a question.
import assert from 'node:assert/strict';
import { api, checkAccess, dev, heading, home, must, test, visit } from './browser.mjs';
import { button, createPerson } from './person.mjs';

/** Bytes per second, at which the upload below takes minutes. */
const SLOW = 30_000;
const LARGE = { name: 'large.bin', mimeType: 'application/octet-stream', buffer: Buffer.alloc(8 * 2 ** 20) };

const alice = await createPerson('alice');
const link = (page, name) => page.getByRole('link', { name, exact: true });
const question = (page) => page.getByRole('dialog', { name: 'Leave this page?' });
const describe = (description) => ({ metadata: { name: 'notes' }, spec: { command: ['true'], description } });

/** Tries each way out of the page, and stays. */
async function refuseToLeave(page) {
  const address = page.url();
  for (const leave of [() => link(page, 'Homes').click(), () => page.evaluate(() => history.back())]) {
    await leave();
    await button(question(page), 'Cancel').click();
    await page.waitForURL(address);
  }
  await refuseReload(page);
}

async function refuseReload(page) {
  const asked = page.waitForEvent('dialog');
  await page.evaluate(() => void setTimeout(() => location.reload()));
  assert.equal((await asked).type(), 'beforeunload');
  await (await asked).dismiss();
}

await test('leaving-editor', async (page) => {
  const manifest = page.getByRole('textbox', { name: 'Manifest' });
  await page.goto(`${home}templates#token=${dev.admin_token}`);
  await link(page, 'demo').click();
  await manifest.waitFor();
  await visit(page, 'Templates');
  await link(page, 'New template').click();
  await manifest.fill('draft');
  await refuseToLeave(page);
  assert.equal(await manifest.inputValue(), 'draft');
  await page.evaluate(() => history.back());
  await button(question(page), 'Leave').click();
  await heading(page, 'Templates').waitFor();
  await visit(page, 'Homes');
});

await test('leaving-changed-template', async (page) => {
  const manifest = page.getByRole('textbox', { name: 'Manifest' });
  const stored = async () => (await must('GET', '/templates/notes')).manifest.spec.description;
  const shows = (text) =>
    page.waitForFunction((text) => document.querySelector('textarea')?.value.includes(text), text);
  await must('POST', '/templates', describe('first'));
  await page.goto(`${home}templates/notes#token=${dev.admin_token}`);
  await manifest.fill(JSON.stringify(describe('mine')));
  await must('DELETE', '/templates/notes');
  await page.getByText('This template was deleted.').waitFor();
  assert.equal((await api('GET', '/templates/notes')).status, 404);
  await button(page, 'Save template').click();
  await heading(page, 'Templates').waitFor();
  assert.equal(await stored(), 'mine');

  // An editor without changes follows the template.
  await link(page, 'notes').click();
  await shows('mine');
  await must('PUT', '/templates/notes', describe('second'));
  await shows('second');

  await manifest.fill(JSON.stringify(describe('discarded')));
  await must('PUT', '/templates/notes', describe('third'));
  await button(page, 'Discard my text').click();
  await shows('third');

  await manifest.fill(JSON.stringify(describe('kept')));
  await must('PUT', '/templates/notes', describe('fourth'));
  await page.getByText('Show the stored template').click();
  await page.getByText('description: fourth').waitFor();
  await checkAccess(page);
  await button(page, 'Keep my text').click();
  await button(page, 'Save template').click();
  await heading(page, 'Templates').waitFor();
  assert.equal(await stored(), 'kept');

  // Delete names the template that the page showed.
  await link(page, 'notes').click();
  await button(page, 'Delete').click();
  await must('DELETE', '/templates/notes');
  await must('POST', '/templates', describe('of a colleague'));
  await button(page, 'Delete template').click();
  await page.getByText('Template notes has changed in the meantime').waitFor();
  assert.equal(await stored(), 'of a colleague');
});

await test('leaving-forms', async (page) => {
  await alice.open(page, 'new');
  await page.getByRole('link', { name: /^Demo/ }).click();
  await page.getByLabel('Name', { exact: true }).fill('planned');
  await refuseToLeave(page);
  assert.equal(await page.getByLabel('Name', { exact: true }).inputValue(), 'planned');
  await link(page, 'Secrets').click();
  await button(question(page), 'Leave').click();
  await button(page, 'Add secret').click();
  await page.getByLabel('Value').fill('a long key');
  await refuseReload(page);
});

await test('leaving-upload', async (page, context) => {
  await alice.start({ name: 'web' });
  await alice.open(page, 'sessions');
  await link(page, 'web').click();
  await link(page, 'Files').click();
  await button(page, '~/').waitFor();
  const debug = await context.newCDPSession(page);
  await debug.send('Network.enable');
  const limit = (uploadThroughput) =>
    debug.send('Network.emulateNetworkConditions', {
      offline: false,
      latency: 0,
      downloadThroughput: -1,
      uploadThroughput,
    });
  const progress = page.getByText(/^[1-9][\d.]* KiB of 8(\.0)? MiB$/);
  await limit(SLOW);
  await page.getByLabel('Upload files').setInputFiles(LARGE);
  await progress.waitFor();
  await checkAccess(page);
  await refuseReload(page);
  // The upload continues behind the other tabs of its session.
  await link(page, 'Details').click();
  await link(page, 'Homes').click();
  await button(question(page), 'Cancel').click();
  await link(page, 'Files').click();
  await button(page, 'Cancel upload').click();
  await page.getByText('The upload was cancelled.').waitFor();

  await page.getByLabel('Upload files').setInputFiles(LARGE);
  await progress.waitFor();
  await link(page, 'Homes').click();
  const dropped = page.waitForEvent('requestfailed', (request) => request.method() === 'PUT');
  await button(question(page), 'Leave').click();
  await dropped;
  assert.doesNotMatch(alice.shell('web', 'ls'), /large/);

  await limit(-1);
  await page.goBack();
  await button(page, 'Connect').click();
  await button(page, '~/').waitFor();
  await page.getByLabel('Upload files').setInputFiles(LARGE);
  await button(page, 'Download large.bin').waitFor();
  assert.equal(Number(alice.shell('web', 'wc -c < large.bin')), LARGE.buffer.length);
  await visit(page, 'Homes');
});
