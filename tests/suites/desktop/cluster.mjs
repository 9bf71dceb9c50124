// Three nodes with TLS and the agents of one runtime, with their files in the current folder.
import { execFile, spawn } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { openSync, readFileSync, writeFileSync } from 'node:fs';
import { resolve } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';

/** Upper limit of each wait, for a busy machine. */
export const WAIT_TIMEOUT_MS = 180_000;
export const runtime = process.argv[2];
const NODES = [1, 2, 3];
const URLS = NODES.map((node) => `https://10.0.0.${node}:8000`).join();
const AGENT_FLAGS = {
  none: '--isolation none',
  sandbox: '--allow-network 10.0.0.9',
  docker: `--allow-network 10.0.0.9 --runtime docker --docker-host ${process.env.DOCKER_HOST}`,
  kubernetes: `--allow-network 10.0.0.9 --runtime kubernetes --kubernetes-kubeconfig ${process.env.KUBECONFIG}`,
};
const daemons = new Map();

export const inRepository = (path) => fileURLToPath(new URL(`../../../${path}`, import.meta.url));
/** Returns the path of a log or screenshot. */
export const output = (name) => inRepository(`target/tmp/desktop/${runtime}-${name}`);
export const run = async (program, ...args) =>
  (await promisify(execFile)(program, args, { timeout: WAIT_TIMEOUT_MS })).stdout.trim();
export const regent = (words, ...args) => run('regent', ...words.split(' '), ...args);
export const inside = (name, script) => regent(`session exec ${name} -- sh -ec`, `cd; ${script}`);
export const session = async (name) => JSON.parse(await regent(`session get ${name} -o json`));

/** Waits until a function returns a true value without throwing. */
export async function until(what, condition, intervalMs = 1000) {
  let cause;
  for (const deadline = Date.now() + WAIT_TIMEOUT_MS; Date.now() < deadline; await sleep(intervalMs)) {
    try {
      const result = await condition();
      if (result) return result;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`timed out waiting for ${what}`, { cause });
}

export async function startCluster() {
  await regent('ca --out ca');
  writeFileSync('admin.token', `regent_${randomUUID()}`, { mode: 0o600 });
  const token = readFileSync('admin.token', 'utf8').trim();
  Object.assign(process.env, { REGENT_URL: URLS, REGENT_TOKEN: token, REGENT_CA_FILE: resolve('ca/ca.pem') });
  NODES.forEach(startNode);
  await until('the nodes', () => regent('template apply -f templates'));
  await startAgent('a');
  if (runtime !== 'kubernetes') await startAgent('b');
}

export function startNode(node) {
  const name = `node-${node}`;
  startDaemon(
    name,
    `server --node-id ${node} --http 10.0.0.${node}:8000 --peer 10.0.0.${node}:7000 --data data-${node}
    --members ${NODES.map((id) => `${id}=10.0.0.${id}:7000`)} --election-timeout 3s --home-store ${resolve(`store-${node}`)}
    --tls-ca ca/ca.pem --tls-ca-key ca/ca.key --session-domain https://apps.example.org:8000
    --bootstrap-token-file admin.token`,
  );
}

async function startAgent(name) {
  startDaemon(
    name,
    `agent run --agent-id ${name} --servers ${URLS} --join-token-file admin.token --ca-file ca/ca.pem
    --data ${resolve(`agent-${name}`)} --cpu 4 --memory 8Gi --host-timeout 20s ${AGENT_FLAGS[runtime]}`,
  );
  await until(`agent ${name}`, async () => JSON.parse(await regent(`agent get ${name} -o json`)).status === 'online');
}

function startDaemon(name, words) {
  const log = openSync(output(`${name}.log`), daemons.has(name) ? 'a' : 'w');
  const env = { PATH: '/usr/local/bin:/usr/sbin:/usr/bin' };
  daemons.set(name, spawn(resolve('bin/regent'), words.split(/\s+/), { env, stdio: ['ignore', log, log] }));
}

async function kill(name) {
  daemons.get(name).kill('SIGKILL');
  await once(daemons.get(name), 'exit');
}

/** Kills the node that carries the picture, and returns its number. */
export async function killNodeOfStream() {
  const node = await until('a single node with a stream', async () => {
    const flags = ['--cacert', 'ca/ca.pem', '--oauth2-bearer', process.env.REGENT_TOKEN];
    const metrics = await Promise.all(URLS.split(',').map((url) => run('curl', ...flags, `${url}/metrics`)));
    const nodes = NODES.filter((id) => /^regent_stream_clients [1-9]/m.test(metrics[id - 1]));
    return nodes.length === 1 && nodes[0];
  });
  await kill(`node-${node}`);
  return node;
}

/** Kills an agent and the browser of its session, as a power cut would. The flag tells it from the browser of the test. */
export async function loseMachine(agent) {
  await kill(agent);
  await run('pkill', '-KILL', '--full', '--', '--restore-last-session');
}
