// 1,000 agents and 10,000 sessions: the list appears at once, and only the visible rows are rendered.
import assert from 'node:assert/strict';
import { dev, heading, home, inParallel, must, test } from './browser.mjs';

const AGENTS = 1_000;
/** Users have at most 500 sessions that wait for an agent. */
const USERS = 20;
const SESSIONS = 10_000;
/** Rows that fit on the screen, with a margin for scrolling. */
const MAX_ROWS = 60;

const began = Date.now();
await inParallel(USERS, (n) => must('POST', '/users', { username: `user-${n}`, password: 'a long password' }));
await inParallel(AGENTS, (n) => must('POST', '/agents/register', { agentId: `agent-${n}`, platform: 'docker' }));
await inParallel(SESSIONS, (n) =>
  // No agent has this region, so the sessions wait.
  must('POST', '/sessions', {
    template: 'demo',
    user: `user-${n % USERS}`,
    placement: { region: 'none' },
    whenFull: 'queue',
    tags: [`n${n}n`],
    persistentHome: false,
  }),
);
console.log(`created ${AGENTS} agents and ${SESSIONS} sessions in ${Date.now() - began} ms`);

await test('many', async (page) => {
  const rows = page.locator('tbody:not(.space) tr');
  await page.goto(`${home}sessions#token=${dev.admin_token}`);
  await rows.first().waitFor();
  const listed = await page.evaluate(() => Math.round(performance.now()));
  await page.getByText('10,000 sessions').waitFor();
  const complete = await page.evaluate(() => Math.round(performance.now()));
  console.log(`first sessions after ${listed} ms, all after ${complete} ms`);
  assert((await rows.count()) <= MAX_ROWS);

  // Scrolls through the whole list, and measures the time between frames.
  const frames = await page.evaluate(async () => {
    const times = [];
    const frame = () => new Promise((resolve) => requestAnimationFrame(resolve));
    const height = document.documentElement.scrollHeight;
    for (let step = 1; step <= 100; step++) {
      scrollTo(0, (height * step) / 100);
      times.push(await frame());
    }
    const gaps = times
      .slice(1)
      .map((time, n) => time - times[n])
      .sort((a, b) => a - b);
    return { median: gaps[Math.floor(gaps.length / 2)], longest: gaps.at(-1) };
  });
  console.log(
    `frames while scrolling: median ${Math.round(frames.median)} ms, longest ${Math.round(frames.longest)} ms`,
  );
  await page.locator(`tr[aria-rowindex="${SESSIONS + 1}"]`).waitFor();
  assert((await rows.count()) <= MAX_ROWS);

  await page.getByRole('searchbox').fill('n4711n');
  await page.getByText(`1 of 10,000 sessions`).waitFor();
  assert.equal(await rows.count(), 1);

  await page.getByRole('link', { name: 'Agents', exact: true }).click();
  await heading(page, 'Agents').waitFor();
  await page.getByText('1,001 agents').waitFor();
  assert((await rows.count()) <= MAX_ROWS);
});
