// Opens each template that has an image, on one runtime: `node cases.mjs RUNTIME [CASE,...]`. run.sh provides the machine.
import assert from 'node:assert/strict';
import { browser } from './browser.mjs';
import { inRepository, inside, output, regent, run, runtime, session, startCluster, until } from './cluster.mjs';
import { GERMAN, newTab, open, opening, program, shows, typeGerman } from './tab.mjs';

/** Horizontal positions of the buttons in the panel. */
const PANEL = { menu: 18, terminal: 54, files: 90, browser: 126 };
/** Waits for the blue centre of the icon of Chromium. */
const showsPanel = (tab) => shows(tab, [26, 115, 232], { x: PANEL.browser, y: 702 });

async function desktop(tab) {
  const click = (button) => tab.mouse.click(PANEL[button], 702);
  const xdotool = (words) => inside('desktop', `DISPLAY=:0 xdotool ${words}`);
  const launch = async (button, title) => {
    await click(button);
    await until(title, async () => (await xdotool('getactivewindow getwindowname')).includes(title));
  };
  await open(tab, 'desktop');
  await showsPanel(tab);
  await launch('browser', 'Chromium');
  await xdotool('getactivewindow windowminimize');
  await launch('files', 'Thunar');
  await xdotool('getactivewindow windowsize 700 360 windowmove 330 25');
  await launch('terminal', 'Terminal');
  await xdotool('getactivewindow windowsize 680 300 windowmove 560 320');
  await tab.keyboard.type('echo ');
  await typeGerman(tab);
  await tab.keyboard.type(' > notes.txt\nclear; mkdir Documents Pictures Projects; head -1 /etc/os-release; ls\n');
  await until('the typed commands', () => inside('desktop', 'ls -d Projects'));
  assert.equal(await inside('desktop', 'cat notes.txt'), GERMAN);
  assert.equal(await inside('desktop', 'ls -A -I "[!.]*" -I .config -I .local -I ".bash*" -I .profile'), '');
  await click('menu');
  await shows(tab, [250, 250, 250], { x: 200, y: 630 });
  await tab.screenshot({ path: output('desktop.png') });

  // The user continues on another computer, or has a guest.
  const second = await newTab();
  await second.goto(await regent(opening('desktop')));
  await showsPanel(second);
  // Regression: the second tab disconnected the first.
  await tab.keyboard.press('Escape');
  await until('the first tab to type', async () => {
    await tab.mouse.click(900, 500);
    await tab.keyboard.type('touch together\n');
    return inside('desktop', 'ls together');
  });
  await second.close();
}

/** Regression: a site whose name had changed to loopback got the screen, and the files in Downloads. */
async function rebinding(tab) {
  await open(tab, 'browser');
  await inside('browser', 'touch Downloads/secret.txt');
  const visit = (host) =>
    inside(
      'browser',
      `chromium --headless --no-sandbox --host-resolver-rules='MAP rebound.test 127.0.0.1' \
        --user-data-dir=$(mktemp -d) --dump-dom http://${host}:\${PORT:-8080}/api/files/`,
    );
  assert.match(await visit('localhost'), /secret.txt/);
  assert.match(await visit('rebound.test'), /Other sites cannot use this port/);
}

/** Regression: the owner got the clipboard of a guest who had only clicked. */
async function guest(tab) {
  await regent('user create bob --password-file admin.token');
  const token = await regent('token create --user bob');
  await regent('session create workspace --name desktop --disk 1Gi --wait');
  await regent('session share desktop --user bob');
  await tab.goto(await run('env', `REGENT_TOKEN=${token}`, 'regent', ...opening('desktop').split(' ')));
  await tab.locator('#program').waitFor();
  await tab.evaluate(() => navigator.clipboard.writeText('password'));
  await tab.reload();
  await showsPanel(tab);
  await tab.mouse.click(PANEL.terminal, 702);
  await until('the terminal', () =>
    inside('desktop', 'DISPLAY=:0 xdotool getactivewindow getwindowname | grep Terminal'),
  );
  assert.equal(await inside('desktop', 'DISPLAY=:0 xclip -o -selection clipboard || true'), '');
  // The owner can replace all scripts of the page.
  for (const frame of tab.frames().slice(0, 2)) {
    await assert.rejects(
      frame.evaluate(() => Clipboard.prototype.readText.call(navigator.clipboard)),
      /permissions policy/,
    );
  }

  await tab.evaluate(() => navigator.clipboard.writeText('touch pasted'));
  await tab.keyboard.press('Control+Shift+v');
  await until('the paste', () => tab.keyboard.press('Enter').then(() => inside('desktop', 'ls pasted')));
}

async function forgotten(tab) {
  await open(tab, 'desktop', '--home', 'forgotten', '--idle-timeout', '1m');
  await showsPanel(tab);
  await until('the session to sleep', async () => (await session('desktop')).state === 'hibernated');
  for (let round = 0; round < 10; round++) await tab.waitForResponse('**/.regent/status');
  assert.equal((await session('desktop')).state, 'hibernated');
  await tab.getByText('The session sleeps').click();
  await showsPanel(tab);
}

async function jupyterlab(tab) {
  await open(tab, 'jupyterlab');
  await program(tab).locator('.jp-LauncherCard[data-category=Notebook]').first().click();
  await program(tab)
    .getByText(/^Python 3.* \| Idle$/)
    .waitFor();
  await program(tab).locator('.jp-Notebook .cm-content').fill('6 * 7');
  await tab.keyboard.press('Shift+Enter');
  await program(tab).locator('.jp-OutputArea-output', { hasText: '42' }).waitFor();
  await run(inRepository('tests/suites/desktop/ssh.sh'), 'jupyterlab');
}

async function editor(tab) {
  await open(tab, 'editor');
  await inside('editor', 'echo greetings > notes.txt');
  await program(tab).getByRole('treeitem', { name: 'notes.txt' }).click();
  await program(tab).locator('.view-line', { hasText: 'greetings' }).waitFor();
}

// `browser` is last, because it kills an agent.
const cases = { desktop, rebinding, guest, forgotten, jupyterlab, editor, browser };
const names = async (command) => (await regent(command, '-q')).split('\n').filter(Boolean);
let status = 0;
await startCluster();
for (const name of process.argv[3]?.split(',') ?? Object.keys(cases)) {
  console.log(`-- ${runtime}: ${name}`);
  const tab = await newTab();
  try {
    await cases[name](tab);
  } catch (error) {
    status = 1;
    const path = output(`${name}-failure.png`);
    console.error(error, `\nsee ${path}\n`, await regent('session list'));
    await tab.screenshot({ path });
    for (const running of await names('session list')) console.error(await regent(`session logs ${running} --tail 20`));
  }
  await tab.close();
  for (const running of await names('session list')) await regent(`session delete ${running} --wait`);
  // A drain would have to move them all.
  for (const home of await names('home list')) await regent(`home delete ${home} --now`).catch(console.error);
}
process.exit(status);
