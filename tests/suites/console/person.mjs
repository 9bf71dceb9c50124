// A user for the scripts: her requests, her shell in a session, and her way into the console.
import { execFileSync } from 'node:child_process';
import { setTimeout as pause } from 'node:timers/promises';
import { dev, home, must } from './browser.mjs';

const POLL_MS = 50;

export async function createPerson(username) {
  await must('POST', '/users', { username, password: 'a long password' });
  const { token } = await must('POST', '/tokens', { user: username });
  const env = { REGENT_URL: dev.nodes.at(-1).http, REGENT_TOKEN: token, XDG_CONFIG_HOME: process.env.REGENT_DEV };
  const request = (method, address, body) => must(method, address, body, token);
  return {
    request,
    open: (page, address) => page.goto(`${home}${address}#token=${token}`),
    start: (body) => request('POST', '/sessions?wait=60s', { template: 'demo', ...body }),
    /** Deletes a session, and waits for its end. */
    end: async (name) => {
      await request('DELETE', `/sessions/${name}`);
      await until(async () => (await request('GET', `/sessions/${name}`)).state === 'terminated');
    },
    /** Takes a snapshot of a home, and waits until it is stored. */
    snapshot: async (name, snapshot) => {
      await request('POST', `/homes/${name}/save`, { snapshot });
      await until(async () => (await request('GET', `/homes/${name}`)).snapshots.some((one) => one.name === snapshot));
    },
    /** Runs a script in the home of a session. The words are its arguments. */
    shell: (session, script, ...words) =>
      execFileSync(
        process.env.PROGRAM,
        ['session', 'exec', session, '--', '/bin/sh', '-c', `cd && ${script}`, 'sh', ...words],
        { env, encoding: 'utf8' },
      ),
  };
}

/** Waits for a condition. The timeout of the test ends the wait. */
export async function until(condition) {
  while (!(await condition())) await pause(POLL_MS);
}

export function button(page, name) {
  return page.getByRole('button', { name, exact: true });
}
