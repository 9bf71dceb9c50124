// An operator writes a template. A user finds it in the catalogue, and works with several sessions, also on a phone.
import assert from 'node:assert/strict';
import { api, checkAccess, checkWidth, dev, heading, home, must, test, visit } from './browser.mjs';

// The script must not run.
const ICON =
  '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 1 1"><script>fetch("http://evil.test")</script><circle r="1"/></svg>';
const DATABASE = `metadata: {name: database}
spec:
  displayName: Database
  category: Data
  tags: [relational]
  kasmvnc: blue
  allowEnv: false
  allowExec: false
  sizes: [{name: small, resources: {cpu: 250m, memory: 256Mi}}, {name: large, resources: {memory: 1Gi}}]
  parameters: [{name: YEAR, description: Year of the accounts}, {name: CURRENCY, default: EUR, choices: [CHF, EUR]}]
  command: [sh, -c, 'echo "$YEAR in $CURRENCY"; exec python3 -m http.server --bind 127.0.0.1 "$PORT"']
  ports: [{name: sql, containerPort: 5432, appProtocol: tcp}]
`;

const tokens = {};
for (const user of ['alice', 'bob']) {
  await must('POST', '/users', { username: user, password: 'a long password' });
  tokens[user] = (await must('POST', '/tokens', { user })).token;
}

await test('everyday', async (page) => {
  const button = (name) => page.getByRole('button', { name, exact: true });
  const tab = (name) => page.getByRole('navigation', { name: 'Parts of the session' }).getByRole('link', { name });
  const fact = (name) => page.locator('.facts > div', { hasText: name }).locator('dd');
  const row = (name) => page.getByRole('row').filter({ hasText: name });
  const cards = page.getByRole('list', { name: 'Templates' }).getByRole('link');
  const logIn = async (token) => {
    await button('Log out').click();
    await heading(page, 'Log in to Regent').waitFor();
    await page.goto('about:blank');
    await page.goto(`${home}#token=${token}`);
  };

  // A new template: errors and warnings come before it is stored.
  await page.goto(`${home}templates#token=${dev.admin_token}`);
  await page.getByRole('link', { name: 'New template' }).click();
  const manifest = page.getByRole('textbox', { name: 'Manifest' });
  await manifest.fill(DATABASE.replace('5432', '0'));
  await button('Check').click();
  await page.getByRole('alert').getByText('containerPort').waitFor();
  await manifest.fill(DATABASE);
  await page
    .getByLabel('Choose an icon')
    .setInputFiles({ name: 'icon.svg', mimeType: 'image/svg+xml', buffer: Buffer.from(ICON) });
  await button('Remove the icon').waitFor();
  await button('Check').click();
  await page.getByRole('status').getByText('kasmvnc').waitFor();
  assert.equal((await api('GET', '/templates/database')).status, 404);
  await checkAccess(page);
  await button('Save template').click();
  await page.getByText('Template database was saved.').waitFor();
  await visit(page, 'Templates');
  await row('database').locator('img').waitFor();

  // An edit keeps the icon, and does not overwrite the change of another operator.
  await page.getByRole('link', { name: 'database' }).click();
  await manifest.fill((await manifest.inputValue()).replace('displayName: Database', 'displayName: Ledger'));
  await button('Save template').click();
  await heading(page, 'Templates').waitFor();
  const stored = (await must('GET', '/templates/database')).manifest;
  assert.deepEqual([stored.spec.displayName, stored.spec.icon], ['Ledger', `data:image/svg+xml;base64,${btoa(ICON)}`]);
  await page.getByRole('link', { name: 'database' }).click();
  await manifest.fill(`${await manifest.inputValue()}# edited\n`);
  await must('PUT', '/templates/database', { ...stored, spec: { ...stored.spec, description: 'Keeps accounts.' } });
  await button('Save template').click();
  await page.getByRole('alert').getByText('has changed since you opened it').waitFor();
  await button('Discard my text').click();

  // The catalogue is the first page of a user.
  await logIn(tokens.alice);
  await cards
    .filter({ hasText: 'Ledger' })
    .locator('img')
    .evaluate((image) => image.decode());
  await checkAccess(page);
  await page.getByRole('searchbox').fill('RELATIONAL');
  await cards.nth(1).waitFor({ state: 'detached' });
  assert.match(await cards.innerText(), /^Ledger/);
  await page.getByRole('searchbox').fill('');
  await cards.nth(1).waitFor();
  await button('Data').click();
  await cards.nth(1).waitFor({ state: 'detached' });
  await cards.click();

  // The form and the session show only what the template allows.
  await page.getByLabel('Name', { exact: true }).fill('books');
  await page.getByLabel('Size').selectOption('large');
  await page.getByLabel('CPU cores').fill('0.25');
  await page.getByLabel('Memory in GiB').fill('0.5');
  await page.getByLabel('YEAR').fill('2026');
  assert.equal(await page.getByLabel('CURRENCY').inputValue(), 'EUR');
  await page.getByLabel('CURRENCY').selectOption('CHF');
  // Renders the form again, which must keep the choice.
  await page.getByLabel('Keep the home directory').selectOption('no');
  assert.equal(await page.getByText(/^(Environment variables|Image)$/).count(), 0);
  await page.getByText('Its files are deleted with the session.').waitFor();
  await button('Start session').click();
  await page.getByText('regent session port-forward books 5432').waitFor();
  await page
    .locator('.chart', { hasText: 'Memory' })
    .getByText(/^[1-9][\d.]* MiB of 512 MiB$/)
    .waitFor();
  await page.locator('.chart', { hasText: 'CPU' }).getByText('of 0.25').waitFor();
  await page.getByRole('region', { name: 'Timeline' }).getByRole('listitem').nth(1).waitFor();
  await page.getByText('More facts').click();
  await fact('Isolation')
    .getByText(/^(none|sandbox)/)
    .waitFor();
  assert.deepEqual(await tab(/./).allInnerTexts(), ['Details', 'Log']);
  assert.equal(await page.getByRole('button', { name: /^Open/ }).count(), 0);
  assert.doesNotMatch(await page.locator('main').textContent(), /[{}]|\bpid\b|\/(tmp|var|home)\//);
  await checkAccess(page);

  await tab('Log').click();
  await page.getByText('2026 in CHF').waitFor();

  // A changed template marks the session. An update applies it, with another size.
  await tab('Details').click();
  const current = (await must('GET', '/templates/database')).manifest;
  await must('PUT', '/templates/database', {
    ...current,
    spec: { ...current.spec, env: [{ name: 'PATCH', value: '1' }] },
  });
  await page.getByText('Update applies that.').waitFor();
  await button('Update books').click();
  await page.getByLabel('Size').selectOption('small');
  await button('Update session').click();
  await fact('Size').getByText('small: 0.25 cores, 256 MiB').waitFor();
  await page.getByText('Update applies that.').waitFor({ state: 'detached' });

  // A shell survives other tabs and the button Back.
  for (const session of [
    { name: 'web', persistentHome: false },
    { name: 'spare', home: 'drafts' },
  ]) {
    await must('POST', '/sessions?wait=60s', { template: 'demo', ...session }, tokens.alice);
  }
  await visit(page, 'Sessions');
  await page.getByRole('link', { name: 'web', exact: true }).click();
  await page
    .getByRole('region', { name: 'Ports' })
    .getByText(/^http:\/\/web\.localhost/)
    .waitFor();
  await tab('Terminal').click();
  const terminal = page.locator('.xterm-accessibility');
  await terminal.getByText(/[$#]/).first().waitFor();
  await page.keyboard.type('KEPT=7; touch made.txt; echo a${KEPT}\n');
  await terminal.getByText('a7', { exact: true }).waitFor();
  await tab('Files').click();
  await button('Download made.txt').waitFor();
  await page.goBack();
  await tab('Log').click();
  await page.getByText('demo: serving on').waitFor();
  await tab('Terminal').click();
  await page.locator('.xterm-helper-textarea:focus').waitFor({ state: 'attached' });
  await page.keyboard.type('echo b${KEPT}\n');
  await terminal.getByText('b7', { exact: true }).waitFor();

  // Restart.
  await tab('Details').click();
  await page.getByText('More facts').click();
  await fact('Last activity').locator('time').waitFor();
  await button('Restart web').click();
  await page.getByRole('dialog').getByRole('button', { name: 'Restart session' }).click();
  await fact('Restarts').getByText(/^1 /).waitFor();
  await page.locator('.heading .state', { hasText: 'Running' }).waitFor();

  // Sharing, and taking it back.
  const sharing = page.getByRole('region', { name: 'Sharing' });
  const asBob = async () => (await api('GET', '/sessions/web', undefined, tokens.bob)).status;
  await sharing.getByLabel('Name').fill('bob');
  await button('Share').click();
  await button('Remove user bob').waitFor();
  assert.equal(await asBob(), 200);
  await checkAccess(page);
  await button('Remove user bob').click();
  await button('Remove user bob').waitFor({ state: 'detached' });
  assert.notEqual(await asBob(), 200);

  // The form knows the homes of the user.
  await visit(page, 'Catalogue');
  await cards.filter({ hasText: /^Demo/ }).click();
  await page.getByLabel('Keep the home directory').selectOption('yes');
  await page.getByText('Home demo will be new').waitFor();
  await page.getByLabel('Home', { exact: true }).fill('drafts');
  await page.getByText('Home drafts is in use by session spare').waitFor();
  await checkAccess(page);
  await page.getByRole('link', { name: 'Homes' }).click();
  await button('Leave').click();
  await row('drafts').getByRole('link', { name: 'spare' }).click();
  await fact(/^Home/).getByRole('link', { name: 'drafts' }).waitFor();

  // Bulk actions, on a phone. Running sessions come first, and ended ones are hidden.
  await page.setViewportSize({ width: 360, height: 740 });
  await checkWidth(page);
  await visit(page, 'Sessions');
  const names = () => page.locator('td.name a').allInnerTexts();
  await page.getByLabel('Select spare').check();
  await button('Hibernate').click();
  await row('spare').getByText('Hibernated', { exact: true }).waitFor();
  assert.deepEqual(await names(), ['web', 'books', 'spare']);
  await button('Connect to books').waitFor();
  await page.getByLabel('Select all').check();
  await page.getByLabel('Select web').uncheck();
  await checkAccess(page);
  await checkWidth(page);
  await button('Delete').click();
  await button('Delete 2 sessions').click();
  const ended = page.getByRole('link', { name: 'Show 2 ended' });
  await ended.waitFor();
  assert.deepEqual(await names(), ['web']);
  await ended.click();
  await row('books').getByText('Terminated').waitFor();

  // A persistent home outlives its session, until its owner deletes it.
  await visit(page, 'Homes');
  await button('Actions for drafts').waitFor();
  await checkAccess(page);
  await checkWidth(page);
  await page.setViewportSize({ width: 1280, height: 800 });
  await button('History of drafts').click();
  await page.getByLabel('Name of a new snapshot').fill('monday');
  await button('Take snapshot').click();
  await button('Browse monday').click();
  await button('Revert monday').click();
  await button('Revert home').click();
  await page.getByText(/^before-revert-/).waitFor();
  await checkAccess(page);
  await button('Browse monday').click();
  const [archive] = await Promise.all([page.waitForEvent('download'), button('Export monday').click()]);
  assert.equal(archive.suggestedFilename(), 'drafts-monday.tar');
  await button('Copy monday').click();
  await page.getByLabel('Name of the new home').fill('trial');
  await button('Copy home').click();
  await button('Delete trial').click();
  await button('Delete home').click();
  await button(/^Undelete trial~/).click();
  await button('Undelete home').click();
  for (const name of ['trial', 'drafts']) {
    await button(`Delete ${name}`).click();
    await button('Delete home').click();
    await button(new RegExp(`^Undelete ${name}~`)).waitFor();
    await button(new RegExp(`^Delete ${name}~`)).waitFor({ state: 'hidden' });
  }
  // Only an admin can erase a saved home.
  for (const { name } of (await must('GET', '/homes?user=alice')).homes)
    await must('DELETE', `/homes/${name}?now=true`);
  await page.getByText('There are no homes yet.').waitFor();

  // A guest can only open the session.
  await must('POST', '/sessions/web/share', { user: 'bob' });
  await logIn(tokens.bob);
  await heading(page, 'Catalogue').waitFor();
  await page.goto(`${home}sessions/web`);
  await button('Open web').waitFor();
  assert.deepEqual([await tab(/./).allInnerTexts(), await button('Delete web').count()], [['Details'], 0]);

  await logIn(dev.admin_token);
  await visit(page, 'Templates');
  await page.getByRole('link', { name: 'database' }).click();
  await button('Delete').click();
  await button('Delete template').click();
  await row('demo').waitFor();
  await row('database').waitFor({ state: 'detached' });
});
