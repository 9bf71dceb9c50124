// A reverse proxy with TLS on loopback, which serves the nodes below a path. It passes each request to the first node that accepts it.
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { request } from 'node:http';
import { createServer } from 'node:https';
import { pipeline } from 'node:stream';

const PATH = '/Tools';

export async function startProxy(nodes) {
  const command = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy -keyout - -out -';
  const pem = execFileSync('openssl', command.split(' '), { stdio: ['ignore', 'pipe', 'ignore'] });
  const server = createServer({ key: pem, cert: pem }, async (incoming, outgoing) => {
    if (!incoming.url.startsWith(`${PATH}/`)) return outgoing.writeHead(404).end();
    const body = Buffer.concat(await incoming.toArray().catch(() => []));
    const { method, headers } = incoming;
    for (const node of nodes) {
      const passed = request(node.http + incoming.url.slice(PATH.length), { method, headers, agent: false }).end(body);
      const [answer] = await once(passed, 'response').catch(() => []);
      if (!answer) continue;
      passed.on('error', () => {});
      if (outgoing.destroyed) return answer.destroy();
      outgoing.writeHead(answer.statusCode, answer.headers).flushHeaders();
      return pipeline(answer, outgoing, () => {});
    }
    outgoing.writeHead(502).end();
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  return { url: `https://127.0.0.1:${server.address().port}${PATH}`, stop: () => server.close() };
}
