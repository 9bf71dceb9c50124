// The steps of docs/operate/team.md that happen in a browser: `node browser.mjs admin LINK|write|read|signInAndRead`.
import { readFileSync, writeFileSync } from 'node:fs';
import { chromium } from 'playwright-core';

const CONSOLE = 'https://regent.example.org';
const [step, link] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath: '/usr/bin/chromium', args: ['--disable-gpu'] });
const context = await browser.newContext(step === 'read' ? { storageState: 'cookies.json' } : {});
// Far above the time on a busy machine.
context.setDefaultTimeout(120_000);
let page = await context.newPage();

const click = (role, name) => page.getByRole(role, { name }).first().click();
const jupyter = () => page.frameLocator('#program');
const output = (text) => jupyter().locator('.jp-OutputArea-output', { hasText: text }).waitFor();

async function signIn(name) {
  await page.locator('[name=login]').fill(name);
  await page.locator('[name=password]').fill('any');
  await click('button', 'Sign-in');
  await click('button', 'Continue');
}

/** Runs code in the last cell of the notebook. */
async function run(code) {
  await jupyter()
    .getByText(/^Python 3.* \| Idle$/)
    .waitFor();
  await jupyter().locator('.jp-Notebook .cm-content').last().fill(code);
  await page.keyboard.press('Shift+Enter');
}

const steps = {
  async admin() {
    await page.goto(link);
    await click('link', 'Providers');
    await click('button', 'Test sign-in');
    await signIn('olga');
    await page.getByText('olga@example.org (new)').waitFor();

    // Another browser cannot use the same link.
    page = await browser.newPage();
    await page.goto(link);
    await page.getByText('this link was used or has expired').waitFor();
    await page.getByRole('button', { name: 'Sign in with company' }).waitFor();
  },

  async write() {
    await page.goto(CONSOLE);
    await click('button', 'Sign in with company');
    await signIn('anna');
    await click('link', /^Workspace/);
    await page.locator('.heading .state', { hasText: 'Running' }).waitFor();
    [page] = await Promise.all([context.waitForEvent('page'), click('button', 'JupyterLab')]);
    await jupyter().locator('.jp-LauncherCard[data-category=Notebook]').click();
    await run(
      [
        // Ignores the machine's source of packages, which the sandbox cannot reach.
        '%env PIP_CONFIG_FILE=/dev/null',
        '%pip install --user --no-index /opt/cowsay-6.1-py3-none-any.whl',
        'open("result.txt", "w").write(f"answer {6 * 7}"); print("cell", "done")',
      ].join('\n'),
    );
    await output('cell done');
    const isSave = (response) =>
      response.request().method() === 'PUT' && response.url().includes('/contents/Untitled.ipynb');
    const saved = page.waitForResponse(isSave);
    await page.keyboard.press('Control+s');
    await jupyter().getByRole('button', { name: 'Rename and Save' }).click();
    await saved;
    await page.waitForURL(/Untitled\.ipynb/);
    writeFileSync('notebook.url', page.url());
    await context.storageState({ path: 'cookies.json' });
  },

  async read() {
    await page.goto(readFileSync('notebook.url', 'utf8'));
    await output('cell done');
    // The notebook may contain the output of an earlier call.
    const now = Date.now();
    await run(`import cowsay; print(open("result.txt").read(), ${now})`);
    await output(`answer 42 ${now}`);
  },

  async signInAndRead() {
    await page.goto(CONSOLE);
    await click('button', 'Sign in with company');
    await signIn('anna');
    await page.getByText('anna-workspace').first().waitFor();
    await steps.read();
  },
};

try {
  await steps[step]();
  console.log(`browser: ${step} passed`);
} catch (error) {
  console.error(error, `\nat ${page.url()}; see target/tmp/team.png`);
  await page.screenshot({ path: 'failure.png' });
  process.exitCode = 1;
}
await browser.close();
