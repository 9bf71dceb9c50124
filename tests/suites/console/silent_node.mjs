// Regression: after its node had gone silent, the page took the status from another node, but waited for the events of the old one.
import assert from 'node:assert/strict';
import { dev, heading, home, must, test } from './browser.mjs';

await test('silent-node', async (page) => {
  const [silent, other] = dev.nodes;
  await must('POST', '/cluster/transfer', { to: other.id });
  await page.goto(`${home}#token=${dev.admin_token}`);
  await heading(page, 'Overview').waitFor();
  await page.getByRole('status').getByText('Connected to node 1').waitFor();

  const asked = [];
  page.on('request', (request) => {
    if (request.method() === 'GET' && !request.url().startsWith(silent.http))
      asked.push(new URL(request.url()).pathname);
  });
  process.kill(silent.pid, 'SIGSTOP');
  try {
    await must('POST', '/agents/register', { agentId: 'newcomer', platform: 'process' });
    await page.getByRole('link', { name: 'newcomer', exact: true }).waitFor();
    const before = asked.slice(0, asked.indexOf('/api/v1/events'));
    const statuses = before.filter((path) => path === '/api/v1/cluster');
    assert(statuses.length <= 1, `the page has shown ${statuses.length} new statuses beside old records`);
    await page.getByRole('table', { name: 'Machines' }).getByText('Unreachable').waitFor();
  } finally {
    process.kill(silent.pid, 'SIGCONT');
  }
});
