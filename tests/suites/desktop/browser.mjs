// The template `browser`: everything that a user does with it, and then faults, all in one tab.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import {
  inside,
  killNodeOfStream,
  loseMachine,
  output,
  regent,
  runtime,
  session,
  startNode,
  until,
} from './cluster.mjs';
import { GERMAN, open, program, shows, typeGerman } from './tab.mjs';

const SIZE = { width: 1000, height: 640 };
/** Middle of the star in Chromium's address bar, which is filled if the page has a bookmark. */
const STAR = { x: SIZE.width - 110, y: 63 };
const STAR_BLUE = [11, 87, 208];
const PROFILE = '.config/chromium/Default';

/** Last report of page.html. */
let page = {};
const colour = [60, 200, 120];
createServer(async (request, response) => {
  if (request.url === '/report.csv') return response.setHeader('content-disposition', 'attachment').end('a,b');
  if (request.method === 'GET') return response.end(readFileSync(new URL('page.html', import.meta.url)));
  page = await json(request).catch(() => page);
  response.end(colour.join());
}).listen(80, '10.0.0.9');

export async function browser(tab) {
  const steps = [visit, type, paste, resize, transferFiles, playSound, bookmark, closeWindow, killNode];
  if (runtime === 'sandbox' || runtime === 'docker') steps.push(drain, loseAgent);
  for (const step of [...steps, stop]) {
    console.log(`   ${step.name}`);
    await step(tab);
  }
}

async function visit(tab) {
  await open(tab, 'browser');
  await shows(tab, [211, 227, 253], { x: 600, y: 15 });
  // A browser that is still starting loses keys.
  await until('the local page', async () => page.loadedAt || enterAddress(tab, '10.0.0.9'), 10_000);
  await shows(tab, colour);
}

async function enterAddress(tab, address) {
  await tab.keyboard.press('Control+l');
  await tab.keyboard.type(`${address}\n`);
}

async function focusPage(tab) {
  await until('the focus', () => tab.mouse.click(400, 500).then(() => page.hasFocus));
}

const hasText = (text) => until('the text', () => assert.equal(page.text, text) ?? true);

async function type(tab) {
  await focusPage(tab);
  await typeGerman(tab);
  await hasText(GERMAN);
}

async function paste(tab) {
  await tab.evaluate(() => navigator.clipboard.writeText(' Grüße'));
  await tab.keyboard.press('Control+v');
  await hasText(`${GERMAN} Grüße`);
  await tab.keyboard.press('Control+a');
  await tab.keyboard.press('Control+c');
  await until('the clipboard', async () => (await tab.evaluate(() => navigator.clipboard.readText())) === page.text);
}

async function resize(tab) {
  await tab.setViewportSize(SIZE);
  await until('the new size', () => page.size === `${SIZE.width}x${SIZE.height}`);
}

async function transferFiles(tab) {
  await enterAddress(tab, '10.0.0.9/report.csv');
  await until('the download in the session', () => inside('browser', 'cat Downloads/report.csv'));
  const click = (name) => program(tab).getByRole('button', { name }).first().click();
  await program(tab).locator('.toggle-handle').click();
  await click('Files');

  const [chooser] = await Promise.all([tab.waitForEvent('filechooser'), click('Upload Files')]);
  await chooser.setFiles({ name: 'März.txt', mimeType: 'text/plain', buffer: Buffer.from('uploaded') });
  await until('the upload', async () => (await inside('browser', 'cat Downloads/März.txt')) === 'uploaded');

  await click('Download Files');
  const files = program(tab).getByRole('dialog');
  const button = files.locator('button:has-text("report.csv") ~ button');
  const [download] = await Promise.all([tab.waitForEvent('download'), button.click()]);
  assert.equal(readFileSync(await download.path(), 'utf8'), 'a,b');
  await files.getByRole('button', { name: 'Close' }).click();
  await program(tab).locator('.toggle-handle').click();
}

async function playSound(tab) {
  // Selkies measures the samples that it plays.
  const level = () => tab.evaluate(() => frames[0].currentAudioLevel);
  assert.equal(await level(), 0);
  await focusPage(tab);
  await tab.keyboard.press('F2');
  await until('sound', level);
}

async function bookmark(tab) {
  await tab.keyboard.press('Control+d');
  await until('the bookmark', () => inside('browser', `grep 10.0.0.9 ${PROFILE}/Bookmarks`));
  await tab.keyboard.press('Enter');
}

async function closeWindow(tab) {
  await restarts(tab, () => tab.mouse.click(SIZE.width - 19, 20));
}

async function killNode(tab) {
  const node = await killNodeOfStream();
  await isBack(tab);
  startNode(node);
}

async function drain(tab) {
  const { agentId } = await session('browser');
  await restarts(tab, () => regent(`agent drain ${agentId} --deadline 1s --wait`).then(() => dismissNews(tab)));
  assert.notEqual((await session('browser')).agentId, agentId);
  await regent(`agent uncordon ${agentId}`);
}

async function loseAgent(tab) {
  const { agentId } = await session('browser');
  // This save contains the lock of a running Chromium.
  await regent('home snapshot browser running');
  await restarts(tab, () => loseMachine(agentId).then(() => dismissNews(tab)));
  assert.notEqual((await session('browser')).agentId, agentId);
}

/** Reads the home through another template, after Chromium has ended. */
async function stop(tab) {
  await tab.screenshot({ path: output('browser.png') });
  await regent('session delete browser --wait');
  await regent('session create workspace --name reader --home browser --disk 1Gi --wait --', 'exec sleep infinity');
  assert.match(
    await inside('reader', `grep -o '"exit_type":"[A-Za-z]*' ${PROFILE}/Preferences`),
    /Normal|SessionEnded/,
  );
  assert.equal(await inside('reader', 'ls -A -I .config -I .local -I ".bash*" -I .profile'), 'Downloads');
}

async function dismissNews(tab) {
  const news = tab.locator('#notice', { hasText: 'The programs of this session have ended' });
  await news.getByRole('button', { name: 'Dismiss' }).click();
}

async function restarts(tab, fault) {
  const { loadedAt } = page;
  await fault();
  await until('the restored page', () => page.loadedAt !== loadedAt);
  await isBack(tab);
}

/** Checks that the tab shows a live picture with the bookmark before any input, and that keys arrive. */
async function isBack(tab) {
  colour.push(colour.shift());
  await shows(tab, colour);
  await shows(tab, STAR_BLUE, STAR);
  await until('a key', () => tab.keyboard.press('x').then(() => page.text.includes('x')));
  // The tab may connect a second time, and loses the keys in between.
  await until('the empty field', async () => {
    await tab.keyboard.press('Control+a');
    await tab.keyboard.press('Delete');
    return page.text === '';
  });
}
