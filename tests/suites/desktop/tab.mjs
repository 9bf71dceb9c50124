// The user's own Chromium, with a session in a tab.
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { inside, regent, until, WAIT_TIMEOUT_MS } from './cluster.mjs';

// Only `require` searches NODE_PATH.
const require = createRequire(import.meta.url);
const { chromium } = require('playwright-core');
const { PNG } = require('pngjs');
const browser = await chromium.launch({
  executablePath: '/usr/bin/chromium',
  args: ['--disable-gpu', '--ignore-certificate-errors'],
});
/** Largest error that video compression causes in a channel of a colour. */
const COLOUR_TOLERANCE = 30;

export async function newTab() {
  const tab = await browser.newPage({
    viewport: { width: 1280, height: 720 },
    permissions: ['clipboard-read', 'clipboard-write'],
  });
  tab.setDefaultTimeout(WAIT_TIMEOUT_MS);
  return tab;
}

/** Ports of the tools of a workspace. */
const TOOLS = { jupyterlab: 7101, editor: 7102, desktop: 7103 };
/** Returns shell code for the port of a tool or of the template `browser`, also without isolation. */
const portOf = (name) => (TOOLS[name] ? `\${REGENT_PORT_${TOOLS[name]}:-${TOOLS[name]}}` : '${PORT:-8080}');
/** Returns the command that prints a link to a session. */
export const opening = (name) => `session open ${name}${TOOLS[name] ? ` --port ${name}` : ''}`;

/** Starts a session with the name of a tool or of its template, and opens it. */
export async function open(tab, name, ...flags) {
  // The volumes of the Kubernetes cluster are no larger.
  await regent(`session create ${TOOLS[name] ? 'workspace' : name} --name ${name} --disk 1Gi --wait`, ...flags);
  await tab.goto(await regent(opening(name)));
  await tab.locator('#program').waitFor();
  // On a busy machine, a key can be down for long enough to repeat.
  if (name === 'browser' || name === 'desktop')
    await until('the screen', () => inside(name, 'DISPLAY=:0 xset r off q'));
  await refusesPages(name);
}

/** Sends the requests of a web page that has reached the port of a session, and then those of `port-forward`. */
async function refusesPages(name) {
  const script = `import http.client, json, sys
for headers in json.loads(sys.argv[2]):
    connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]))
    connection.request("GET", "/", headers=headers)
    print(connection.getresponse().status < 400)`;
  const refused = [
    { host: 'rebound.test:8080' },
    { host: 'rebound.test', origin: 'http://rebound.test', 'x-forwarded-host': 'localhost' },
    { host: 'rebound.test', sec_forwarded_by: 'regent', 'sec.forwarded.by': 'regent' },
    { host: 'localhost.rebound.test' },
    { host: '0.0.0.0:8080' },
    { host: 'localhost:8080', origin: 'http://localhost:3000' },
    { origin: 'null' },
    { 'sec-fetch-site': 'cross-site' },
    { 'sec-fetch-site': 'same-site' },
  ];
  const served = [{}, { host: 'localhost:9000', origin: 'http://localhost:9000', 'sec-fetch-site': 'same-origin' }];
  const port = portOf(name);
  const results = await inside(name, `python3 -c '${script}' ${port} '${JSON.stringify([...refused, ...served])}'`);
  assert.deepEqual(results.split('\n'), [...refused.map(() => 'False'), ...served.map(() => 'True')]);
}

export const program = (tab) => tab.frameLocator('#program');

/** Waits until a point of the tab has a colour. */
export function shows(tab, colour, point = { x: 500, y: 450 }) {
  return until(`the colour ${colour}`, async () => {
    const png = await tab.screenshot({ clip: { ...point, width: 1, height: 1 } });
    const pixel = PNG.sync.read(png).data;
    return colour.every((value, channel) => Math.abs(value - pixel[channel]) < COLOUR_TOLERANCE);
  });
}

export const GERMAN = 'zäÖß@€{éâ';

/** Sends the events of a German keyboard for that text. Playwright knows only the American layout. */
export async function typeGerman(tab) {
  const devtools = await tab.context().newCDPSession(tab);
  const send = (type, code, key, modifiers) => devtools.send('Input.dispatchKeyEvent', { type, code, key, modifiers });
  const press = async (code, key, modifiers) => {
    await send('keyDown', code, key, modifiers);
    await send('keyUp', code, key, modifiers);
  };
  const SHIFT = 8;
  await press('KeyY', 'z');
  await press('Quote', 'ä');
  await send('keyDown', 'ShiftLeft', 'Shift', SHIFT);
  await press('Semicolon', 'Ö', SHIFT);
  await send('keyUp', 'ShiftLeft', 'Shift');
  await press('Minus', 'ß');
  await send('keyDown', 'AltRight', 'AltGraph');
  await press('KeyQ', '@');
  await press('KeyE', '€');
  await press('Digit7', '{');
  await send('keyUp', 'AltRight', 'AltGraph');
  // After a dead key, Windows reports the finished letter. macOS and Linux compose it.
  await press('Equal', 'Dead');
  await press('KeyE', 'é');
  await press('Backquote', 'Dead');
  await devtools.send('Input.imeSetComposition', { text: '^', selectionStart: 1, selectionEnd: 1 });
  await devtools.send('Input.insertText', { text: 'â' });
}
