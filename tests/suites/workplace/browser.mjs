// The user's Chromium. Each line of standard input names a step and its arguments as JSON, and gets the answer `done`.
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { fileURLToPath } from 'node:url';

// Only `require` searches NODE_PATH.
const { chromium } = createRequire(import.meta.url)('playwright-core');
const flags = ['--disable-gpu', '--ignore-certificate-errors', '--no-proxy-server'];
const browser = await chromium.launch({ executablePath: '/usr/bin/chromium', args: flags });
const context = await browser.newContext({ viewport: { width: 1280, height: 800 } });
// Far above the time on a busy machine.
context.setDefaultTimeout(150_000);
const tabs = { console: await context.newPage() };

const button = (scope, name) => scope.getByRole('button', { name, exact: true });
const notebook = () => tabs.notebook.frameLocator('#program');
const editor = () => tabs.editor.frameLocator('#program');
const notice = (tab, hasText) => tab.locator('#notice', { hasText }).waitFor();
const tools = () => [tabs.notebook, tabs.editor];

async function photograph(name, only = Object.keys(tabs)) {
  for (const tab of only) {
    const path = fileURLToPath(new URL(`../../../target/tmp/workplace/${name}-${tab}.png`, import.meta.url));
    await tabs[tab].screenshot({ path });
  }
}

async function openTool(name, label) {
  [tabs[name]] = await Promise.all([context.waitForEvent('page'), button(tabs.console, label).click()]);
  // She agrees to leave a page when she reloads it.
  tabs[name].on('dialog', (dialog) => dialog.accept());
}

/** Clicks a button if the dialog with it appears before `other` happens. */
async function answerUntil(answer, other) {
  if (await Promise.race([answer.waitFor().then(() => true), other.then(() => false)])) await answer.click();
  await other;
}

async function addCell(text) {
  const input = notebook().locator('.jp-Notebook .jp-Cell.jp-mod-active .cm-content');
  const empty = input.filter({ hasNotText: /\S/ });
  // JupyterLab lays out a long notebook while it scrolls, so a click on its footer can land on a cell.
  for (let attempt = 1; attempt === 1 || !(await empty.isVisible()); attempt++) {
    assert(attempt <= 10, 'the notebook adds no cell');
    await notebook().locator('.jp-Notebook-footer').click();
    await empty.waitFor({ timeout: 15_000 }).catch(() => {});
  }
  // JupyterLab moves the focus to a new cell a moment later, and text that is typed in that moment goes nowhere.
  for (let attempt = 1; (await input.innerText()).trim() !== text; attempt++) {
    assert(attempt <= 5, 'the new cell takes no text');
    await input.fill(text);
  }
}

const steps = {
  async start(password) {
    const page = tabs.console;
    await page.goto('https://regent.corp.test');
    await page.getByLabel('User name').fill('anna');
    await page.getByLabel('Password').fill(password);
    await button(page, 'Log in').click();
    await page.getByRole('link', { name: /^Workspace/ }).waitFor();
    await photograph('catalogue');
    await page.getByRole('link', { name: /^Workspace/ }).click();
    await page.locator('.heading .state', { hasText: 'Running' }).waitFor();
    await page.getByText('regent ssh anna-workspace').waitFor();
    await photograph('start');
  },

  /** The shell and its variables survive a reload. */
  async terminal(command) {
    const page = tabs.console;
    const shows = (text) => page.locator('.xterm-rows', { hasText: text }).waitFor();
    await button(page, 'Terminal').click();
    await shows('anna@');
    await page.keyboard.type(`${command}; kept=$((6 * 7)); echo cloned-$?\n`);
    await shows('cloned-0');
    await page.reload();
    await shows('cloned-0');
    await page.keyboard.type('echo kept-$kept $(python -V)\n');
    await shows('kept-42 Python 3');
    await photograph('terminal');
    await page.getByRole('link', { name: 'Details' }).click();
  },

  /** Regression: lines of fast output were missing, and a reload lost all earlier ones. */
  async scrollsBack() {
    const page = tabs.console;
    const shows = (text) => page.locator('.xterm-rows', { hasText: text }).waitFor();
    await page.getByRole('link', { name: 'Terminal' }).click();
    await shows('kept-42');
    await page.locator('.xterm-helper-textarea').focus();
    await page.keyboard.type('seq -f line-%g- 1001 1300\n');
    await shows('line-1300-');
    await page.reload();
    await shows('line-1300-');
    // tmux first draws 24 rows, and then those of the page.
    await shows('line-1270-');
    const visibleLines = async () => (await page.locator('.xterm-rows').innerText()).match(/line-\d+-/g) ?? [];
    const seen = new Set(await visibleLines());
    while (!seen.has('line-1001-')) {
      const [top] = await visibleLines();
      await page.keyboard.press('PageUp');
      await page.locator('.xterm-rows > div').first().filter({ hasNotText: top }).waitFor();
      await shows(top);
      for (const line of await visibleLines()) seen.add(line);
    }
    assert.equal(seen.size, 300);
    await page.keyboard.type('echo back-$kept\n');
    await shows('back-42');
    await page.getByRole('link', { name: 'Details' }).click();
  },

  async openNotebook() {
    await openTool('notebook', 'JupyterLab');
    await notebook().locator('.jp-LauncherCard[data-category=Notebook]').first().click();
    await notebook()
      .getByText(/^Python 3.* \| Idle$/)
      .waitFor();
    await tabs.notebook.keyboard.press('Control+s');
    await button(notebook(), 'Rename and Save').click();
  },

  async compute(code, output) {
    await addCell(code);
    await tabs.notebook.keyboard.press('Control+Enter');
    const cell = notebook().locator('.jp-Notebook .jp-Cell').last();
    await cell.locator('.jp-InputPrompt', { hasText: /\d/ }).waitFor();
    if (output) await cell.locator('.jp-OutputArea', { hasText: output }).waitFor();
  },

  async openEditor(file) {
    await openTool('editor', 'Editor');
    await editor().getByRole('treeitem', { name: 'project' }).click();
    await editor().getByRole('treeitem', { name: file }).dblclick();
    await steps.editorShows('notes');
  },

  editorShows: (hasText) => editor().locator('.view-line', { hasText }).waitFor(),

  /** Leaves unsaved text in both tools. */
  async write(word) {
    await addCell(`# ${word}`);
    await editor().locator('.view-line').first().click();
    await tabs.editor.keyboard.press('Control+End');
    await tabs.editor.keyboard.insertText(`${word}\n`);
    await editor().locator('.tab.dirty').waitFor();
    // Input that is not reported yet would wake the session again.
    const isIdle = (response) => response.url().endsWith('/.regent/status') && response.request().method() === 'GET';
    await Promise.all(tools().map((tab) => tab.waitForResponse(isIdle).then(() => tab.waitForResponse(isIdle))));
  },

  /** After the loss of a machine, both tools ask whether to replace the older file. */
  async save() {
    const isSave = (response) =>
      response.ok() && response.request().method() === 'PUT' && response.url().includes('Untitled.ipynb');
    const saved = tabs.notebook.waitForResponse(isSave);
    const pressSave = async () => {
      await notebook().locator('.jp-Notebook .cm-content').last().click();
      await tabs.notebook.keyboard.press('Control+s');
      await saved;
    };
    // JupyterLab may already be asking, after an automatic save.
    await answerUntil(button(notebook(), 'Overwrite'), pressSave());

    await editor().locator('.view-line').first().click();
    await tabs.editor.keyboard.press('Control+s');
    await answerUntil(button(editor(), 'Overwrite'), editor().locator('.tab.dirty').waitFor({ state: 'detached' }));
  },

  async saveAndClose(file, word) {
    const tab = editor().locator('.tab.active', { hasText: file });
    await editor().getByRole('treeitem', { name: file }).dblclick();
    await editor().locator(`.monaco-editor[data-uri$="${file}"] .view-line`).first().click();
    await tabs.editor.keyboard.insertText(word);
    await tab.and(editor().locator('.dirty')).waitFor();
    await tabs.editor.keyboard.press('Control+s');
    await editor().locator('.tab.dirty').waitFor({ state: 'detached' });
    await tab.click({ button: 'middle' });
    await tab.waitFor({ state: 'detached' });
  },

  async putBack(save) {
    const page = tabs.console;
    await page.getByRole('link', { name: 'Get a deleted file back' }).click();
    await button(page, `Browse ${save}`).waitFor();
    await photograph('history', ['console']);
    await button(page, `Browse ${save}`).click();
    await button(page, 'project/').click();
    await button(page, 'Put back data.csv').click();
    await page.getByText('data.csv is back.').waitFor();
    await button(page, 'Put back README.md').click();
    await page.getByText('back as README.restored.md').waitFor();
    await photograph('put-back', ['console']);
    await page.goBack();
  },

  async openDesktop() {
    await openTool('desktop', 'Desktop');
    await tabs.desktop.frameLocator('#program').locator('.toggle-handle').waitFor();
  },

  async closeDesktop() {
    await photograph('attack', ['desktop']);
    await tabs.desktop.close();
    delete tabs.desktop;
  },

  /** Waits until both tools have polled their sleeping servers, and wakes the session. */
  async sleeps() {
    for (const tab of tools()) await notice(tab, 'The session sleeps');
    for (let round = 0; round < 12; round++) await tabs.notebook.waitForResponse('**/.regent/status');
    await photograph('asleep');
    await tabs.notebook.getByText('The session sleeps').click();
  },

  async notice(text) {
    for (const tab of tools()) await notice(tab, text);
    await photograph(text.split(' ').at(-1));
  },

  /** Variables and text are there, without a dialog. */
  async continues(word) {
    // A cell that is sent into a broken connection is lost, so she repeats it.
    await addCell('print("x is", x + 1)');
    const result = notebook().locator('.jp-Notebook .jp-Cell').last().locator('.jp-OutputArea', { hasText: 'x is 42' });
    for (let attempt = 1; !(await result.isVisible()); attempt++) {
      assert(attempt <= 15, 'the kernel does not answer');
      await notebook().locator('.jp-Notebook .cm-content').last().click();
      await tabs.notebook.keyboard.press('Control+Enter');
      await result.waitFor({ timeout: 10_000 }).catch(() => {});
    }
    await steps.editorShows(word);
    await editor()
      .locator('.statusbar')
      .getByText(/Reconnecting|Disconnected/)
      .waitFor({ state: 'hidden' });
    await editor().locator('.monaco-dialog-box').waitFor({ state: 'hidden' });
    for (const tab of tools()) await tab.locator('#notice').waitFor({ state: 'hidden' });
    assert.equal(await notebook().locator('.jp-Dialog').count(), 0);
    await photograph(word);
  },

  /** Both tabs name the cause, and keep her text. The editor needs a reload, after which it restores that. */
  async isTold(word, cause, lostFile) {
    for (const tab of tools()) {
      await notice(tab, 'The programs of this session have ended');
      await notice(tab, cause);
    }
    const accept = notebook().locator('.jp-Dialog .jp-mod-accept');
    await accept.or(notebook().getByText('No Kernel')).first().waitFor();
    await button(editor(), 'Reload Window').waitFor();
    await photograph(word);
    if (await accept.isVisible()) await accept.click();
    await button(editor(), 'Reload Window').click();
    if (lostFile) {
      await editor().locator('.monaco-dialog-box', { hasText: lostFile }).waitFor();
      await photograph('lost-text', ['editor']);
      await button(editor(), 'Restore my text').click();
      await editor().locator('.tab.active', { hasText: lostFile }).waitFor();
      await editor().locator('.tab', { hasText: 'notes.txt' }).click();
    }
    await editor().locator('.monaco-dialog-box').waitFor({ state: 'hidden' });
    await steps.editorShows(word);
    for (const tab of tools()) await button(tab, 'Dismiss').click();
  },

  async newKernel() {
    await tabs.notebook.reload();
    // The status bar names the kernel only while the notebook has the focus.
    const isIdle = notebook().locator('.jp-Notebook-ExecutionIndicator[data-status=idle]').waitFor();
    await answerUntil(button(notebook(), 'Select Kernel'), isIdle);
  },
};

try {
  for await (const line of createInterface({ input: process.stdin })) {
    const [step, ...values] = JSON.parse(line);
    await steps[step](...values);
    console.log('done');
  }
} catch (error) {
  console.error(error, '\nsee target/tmp/workplace');
  await photograph('failure');
  console.log('failed');
}
await browser.close();
process.exit();
