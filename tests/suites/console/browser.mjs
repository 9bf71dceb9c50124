// Starts Chromium for a test of the console, and checks what every test must show: no errors in the page, no requests to
// other hosts, and no findings of axe.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import path from 'node:path';

const require = createRequire(new URL('../../../console/package.json', import.meta.url));
const { chromium } = require('playwright-core');
const axe = readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');

/** Time for one step. Far above the time on a busy machine, so only a failing test reaches it. */
const STEP_TIMEOUT_MS = 60_000;
/** Requests at the same time. */
const PARALLEL = 64;
/** Pause before a check is repeated. */
const RETRY_MS = 100;
/** Time for the whole test. */
const TEST_TIMEOUT_MS = 240_000;
/** Errors that Chromium reports by itself after a request failed, for example while a node is down. */
const FAILED_REQUEST = /^Failed to load resource|net::ERR_|WebSocket connection to .* failed/;

/** The menu of an admin. */
export const PAGES = [
  'Overview',
  'Catalogue',
  'Sessions',
  'Homes',
  'Secrets',
  'Templates',
  'Agents',
  'Commands',
  'Rollouts',
  'Leases',
  'Events',
  'Users',
  'Providers',
  'Account',
];

/** The cluster, as in `dev.json`. */
export const dev = JSON.parse(readFileSync(path.join(process.env.REGENT_DEV, 'dev.json'), 'utf8'));
export const home = `${dev.nodes[0].http}/console/`;

/** Sends a request to the API, as admin unless a token is given. Returns the status and the body. */
export async function api(method, address, body, token = dev.admin_token, node = dev.nodes.at(-1)) {
  const headers = { authorization: `Bearer ${token}`, 'content-type': 'application/json' };
  const response = await fetch(`${node.http}/api/v1${address}`, {
    method,
    headers,
    body: body && JSON.stringify(body),
  });
  const text = await response.text();
  return { status: response.status, body: text ? JSON.parse(text) : null };
}

/** Like `api`, but fails if the request does. */
export async function must(method, address, body, token) {
  const answer = await api(method, address, body, token);
  assert(answer.status < 300, `${method} ${address}: ${JSON.stringify(answer)}`);
  return answer.body;
}

/** Calls `action` with each number below `count`. */
export async function inParallel(count, action) {
  let next = 0;
  const worker = async () => {
    while (next < count) await action(next++);
  };
  await Promise.all(Array.from({ length: PARALLEL }, worker));
}

/** Repeats a check until it passes, and returns its result. */
export async function eventually(check) {
  const deadline = Date.now() + STEP_TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}

/** Runs a test with a new browser. Stores a screenshot if it fails. Pages may use the nodes and `otherHosts`. */
export async function test(name, steps, otherHosts = []) {
  const timeout = setTimeout(() => {
    console.error(`${name} took longer than ${TEST_TIMEOUT_MS} ms`);
    process.exit(1);
  }, TEST_TIMEOUT_MS);
  const browser = await chromium.launch({
    executablePath: find('chromium'),
    args: [
      '--disable-gpu',
      '--disable-quic',
      '--no-first-run',
      '--disable-background-networking',
      '--disable-component-update',
      '--disable-sync',
    ],
  });
  const context = await browser.newContext({
    viewport: { width: 1280, height: 800 },
    // axe would measure colours during a transition.
    reducedMotion: 'reduce',
    // For the certificate of `proxy.mjs`.
    ignoreHTTPSErrors: true,
  });
  context.setDefaultTimeout(STEP_TIMEOUT_MS);
  const problems = [];
  const hosts = new Set([...dev.nodes.map((node) => new URL(node.http).host), ...otherHosts]);
  context.on('request', (request) => {
    const url = new URL(request.url());
    const isKnown = hosts.has(url.host) || url.hostname.endsWith('.localhost') || !url.protocol.startsWith('http');
    if (!isKnown) problems.push(`request to another host: ${url}`);
  });
  context.on('weberror', (error) => problems.push(error.error().stack));
  context.on('console', (message) => {
    const isExpected = FAILED_REQUEST.test(message.text()) || context.expectedError?.test(message.text());
    if (message.type() === 'error' && !isExpected) problems.push(message.text());
  });
  const page = await context.newPage();
  try {
    await steps(page, context);
    assert.deepEqual(problems, []);
    console.log(`${name}: done`);
  } catch (error) {
    const file = path.join(process.env.REGENT_TEST_SCREENSHOTS ?? '.', `console-${name}.png`);
    await page.screenshot({ path: file }).catch(() => {});
    console.error(error, `\nthe browser showed ${file}`, problems);
    process.exitCode = 1;
  }
  await browser.close();
  clearTimeout(timeout);
}

/** Fails if axe finds a violation in the page. */
export async function checkAccess(page) {
  // Through the debugger, because the Content Security Policy forbids other scripts.
  const debug = await page.context().newCDPSession(page);
  const run = async (expression) => {
    const { result, exceptionDetails } = await debug.send('Runtime.evaluate', {
      expression,
      awaitPromise: true,
      returnByValue: true,
    });
    assert(!exceptionDetails, JSON.stringify(exceptionDetails));
    return result.value;
  };
  await run(`${axe}; undefined`);
  const describe = '(v) => `${v.id} in ${v.nodes.map((node) => node.html).join(" and ")}`';
  const found = await run(`axe.run().then((result) => result.violations.map(${describe}))`);
  assert.deepEqual(found, [], `axe at ${page.url()}`);
  await debug.detach();
}

/** Fails if the page is wider than the window, or if a part of the menu or a button is cut off. */
export async function checkWidth(page) {
  const cut = await page.evaluate(() =>
    [...document.querySelectorAll('main *, .side a')]
      .filter((element) => !element.closest('.away, .chips, svg, .xterm') && element.checkVisibility())
      // Cells shorten long texts.
      .filter((element) => !element.matches('td :not(button, .state)'))
      .filter(
        (element) =>
          element.getBoundingClientRect().right >
          (element.closest('td') ?? document.body).getBoundingClientRect().right + 1,
      )
      .map((element) => element.outerHTML.slice(0, 100)),
  );
  assert.deepEqual(cut, [], `cut off at ${page.url()}`);
}

/** Goes to a page through the menu. */
export async function visit(page, name) {
  await page.getByRole('navigation', { name: 'Pages' }).getByRole('link', { name, exact: true }).click();
  await heading(page, name).waitFor();
}

export function heading(page, name) {
  return page.getByRole('heading', { level: 1, name });
}

function find(program) {
  const folders = process.env.PATH.split(':');
  for (const folder of folders) {
    try {
      readFileSync(path.join(folder, program));
      return path.join(folder, program);
    } catch {
      // Not in this folder.
    }
  }
  throw new Error(`${program} is not installed`);
}
