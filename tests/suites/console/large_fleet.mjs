// 10,000 agents and 100,000 commands: each page loads only what it shows. Prints the time until a fresh load has all its data.
import assert from 'node:assert/strict';
import { dev, heading, home, inParallel, must, test } from './browser.mjs';

const AGENTS = 10_000;
const COMMANDS = 100_000;
/** JSON that a page may read before it is complete. A page of 100 records has a third of it. */
const MAX_BYTES = 200_000;

await inParallel(AGENTS, (n) => must('POST', '/agents/register', { agentId: `web-${n}`, labels: { role: 'web' } }));
await inParallel(COMMANDS, (n) => must('POST', `/agents/web-${n % AGENTS}/commands`, { action: `step_${n}` }));
await must('POST', '/rollouts', { name: 'v1', labels: { role: 'web' }, action: 'deploy' });

await test('large-fleet', async (page) => {
  await page.goto(`${home}account#token=${dev.admin_token}`);
  await heading(page, 'Account').waitFor();
  for (const [address, text] of [
    ['overview', '10,000 agents are offline'],
    ['agents', '10,001 agents'],
    ['agents?q=web-4711', '1 agent'],
    ['agents/web-4711', 'Waiting commands'],
    ['commands', '100,000 commands'],
    ['commands?q=step+47110', '1 command'],
    ['rollouts', '0 of 10000'],
    ['rollouts/v1', 'waiting: offline'],
    ['leases', 'agent/dev'],
    ['sessions', 'No session runs'],
    ['users', '1 user'],
  ]) {
    await page.goto(home + address);
    const isComplete = (text) => {
      const shown = document.querySelector('main')?.innerText ?? '';
      if (!shown.includes(text) || shown.includes('Loading')) return null;
      const reads = performance.getEntriesByType('resource').filter(({ name }) => name.includes('/api/'));
      return { ms: performance.now(), bytes: reads.reduce((sum, read) => sum + read.decodedBodySize, 0) };
    };
    const { ms, bytes } = await (await page.waitForFunction(isComplete, text)).jsonValue();
    console.log(`${address}: ${Math.round(ms)} ms, ${Math.round(bytes / 1000)} kB`);
    assert(bytes < MAX_BYTES, `${address} has read ${bytes} bytes`);
  }

  await page.goto(`${home}commands`);
  const newest = await page.locator('tbody:not(.space) tr a').first().getAttribute('href');
  await page.getByRole('link', { name: 'Next page' }).click();
  await page.getByText('100 more').waitFor();
  assert.equal(await page.locator(`a[href="${newest}"]`).count(), 0);
  await page.getByRole('link', { name: 'First page' }).click();
  await page.getByText('100,000 commands').waitFor();
});
