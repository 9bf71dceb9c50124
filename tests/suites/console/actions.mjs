// An action happens once, hits the record that the page named, is reachable on a phone, and fails in the words of the page.
import assert from 'node:assert/strict';
import { checkAccess, checkWidth, dev, heading, home, must, test, visit } from './browser.mjs';
import { button, createPerson, until } from './person.mjs';

const { spec } = (await must('GET', '/templates/demo')).manifest;
await must('POST', '/templates', {
  metadata: { name: 'desk' },
  spec: { ...spec, displayName: 'Desk', persistentHome: true },
});
const running = (page) => page.locator('.heading .state', { hasText: 'Running' });

await test('actions-tile', async (page) => {
  const anna = await createPerson('anna');
  const tile = page.getByRole('list', { name: 'Templates' }).getByRole('link', { name: /^Desk/ });
  await anna.start({ template: 'desk', name: 'second', home: 'thesis' });
  await anna.open(page, 'new');
  await page.getByRole('link', { name: /^second/ }).waitFor();
  await tile.dblclick();
  await heading(page, 'anna-desk').waitFor();
  await running(page).waitFor();
  const first = await anna.request('GET', '/sessions/anna-desk');

  // The session cannot end while its agent is stopped.
  await visit(page, 'Catalogue');
  process.kill(dev.agents[0].pid, 'SIGSTOP');
  try {
    await anna.request('DELETE', '/sessions/anna-desk');
    await tile.click();
    await page.getByText('Waiting for session anna-desk to end').waitFor();
  } finally {
    process.kill(dev.agents[0].pid, 'SIGCONT');
  }
  await running(page).waitFor();
  const next = await anna.request('GET', '/sessions/anna-desk');
  assert.deepEqual([next.id === first.id, next.home], [false, 'desk']);
  await anna.end('second');
  await anna.end('anna-desk');
});

await test('actions-trash', async (page) => {
  const tom = await createPerson('tom');
  await tom.start({ template: 'desk', name: 'old' });
  await tom.end('old');
  await tom.request('DELETE', '/homes/desk');
  await tom.open(page, 'new');
  await page.getByRole('link', { name: /^Desk/ }).click();
  await page.getByText('A home of this name is in the trash.').waitFor();
  await checkAccess(page);
  await page.getByRole('link', { name: 'Undelete it' }).click();
  await page.getByRole('button', { name: /^Undelete desk~/ }).waitFor();
});

await test('actions-once', async (page) => {
  const olga = await createPerson('olga');
  await olga.start({ name: 'once', home: 'once' });
  olga.shell('once', 'echo text > note');
  await olga.snapshot('once', 'monday');
  olga.shell('once', 'rm note');
  await olga.open(page, 'homes');
  await button(page, 'History of once').click();
  await button(page, 'Browse monday').click();
  const exports = [];
  page.on('request', (request) => request.url().includes('/export') && exports.push(request));
  await button(page, 'Put back note').dblclick();
  await page.getByText('note is back.').waitFor();
  assert.deepEqual([exports.length, olga.shell('once', 'ls -d note*')], [1, 'note\n']);
  await olga.end('once');
});

await test('actions-same-record', async (page) => {
  const rita = await createPerson('rita');
  const makeHome = async () => {
    await rita.start({ name: 'same', home: 'same' });
    await rita.snapshot('same', 'first');
    await rita.end('same');
  };
  await makeHome();
  await rita.open(page, 'homes');
  await button(page, 'Delete same').click();
  // On a slow node, the list can be ten seconds old.
  const catchUp = Promise.withResolvers();
  await page.route(/\/api\/v1\/homes\?/, (route) => catchUp.promise.then(() => route.continue()));
  await rita.request('DELETE', '/homes/same');
  await makeHome();
  await button(page, 'Delete home').click();
  await page.getByText('Home same has changed in the meantime').waitFor();
  await button(page, 'History of same').click();
  await page.getByRole('dialog').getByText('Home same has changed in the meantime').waitFor();
  assert.equal(await button(page, 'Browse first').count(), 0);
  await page.keyboard.press('Escape');
  catchUp.resolve();
  await page.getByRole('button', { name: /^Undelete same~/ }).waitFor();

  await rita.start({ name: 'same', home: 'same' });
  await rita.snapshot('same', 'monday');
  await button(page, 'History of same').click();
  await button(page, 'Browse monday').click();
  await button(page, 'Delete monday').click();
  await rita.request('DELETE', '/homes/same/snapshots?snapshot=monday');
  rita.shell('same', 'touch later');
  await rita.snapshot('same', 'monday');
  await button(page, 'Delete snapshot').click();
  await page.getByRole('alert').getByText('Snapshot monday has changed in the meantime').waitFor();
  assert.equal((await rita.request('GET', '/homes/same')).snapshots.length, 2);

  await page.goto(`${home}sessions/same`);
  await page.getByRole('link', { name: 'Files', exact: true }).click();
  await button(page, 'Delete later').click();
  await rita.end('same');
  await rita.start({ name: 'same' });
  rita.shell('same', 'touch later');
  await button(page, 'Delete file').click();
  await page.getByText('Session same has changed in the meantime').waitFor();
  rita.shell('same', 'test -e later');
  await rita.end('same');
});

await test('actions-narrow', async (page) => {
  /** Clicks a button of a row. It may be in the row's menu. */
  const press = async (action, name) => {
    await page.getByRole('row').filter({ hasText: name }).first().waitFor();
    await checkWidth(page);
    const menu = button(page, `Actions for ${name}`);
    if (await menu.isVisible()) await menu.click();
    await button(page, `${action} ${name}`).click();
  };
  await page.goto(`${home}#token=${dev.admin_token}`);
  for (const width of [390, 760]) {
    const name = `w${width}`;
    await page.setViewportSize({ width, height: 800 });
    await must('PUT', `/secrets/${name}`, { value: 'a' });
    await visit(page, 'Secrets');
    await press('Change', name);
    await button(page, 'Cancel').click();
    await press('Delete', name);
    await button(page, 'Delete secret').click();
    await page.getByText(name).waitFor({ state: 'detached' });

    await must('POST', '/sessions?wait=60s', { template: 'demo', name, home: name });
    await visit(page, 'Sessions');
    await page.getByRole('link', { name, exact: true }).click();
    await page.getByRole('link', { name: 'Files', exact: true }).click();
    await button(page, 'New folder').click();
    await page.getByRole('dialog').getByLabel('Name').fill('drafts');
    await button(page, 'Create folder').click();
    for (const action of ['Rename', 'Delete']) {
      await press(action, 'drafts');
      await button(page, 'Cancel').click();
    }
    await Promise.all([page.waitForEvent('download'), press('Download', 'drafts')]);
    for (const action of ['Restart', 'Update']) {
      await button(page, `${action} ${name}`).click();
      await button(page, 'Cancel').click();
    }
    await button(page, `Hibernate ${name}`).click();
    await page.getByRole('region', { name: 'Next step' }).getByRole('button', { name: /^Wake/ }).click();
    await running(page).waitFor();
    await button(page, `Delete ${name}`).click();
    await button(page, 'Delete session').click();
    await until(async () => !(await must('GET', `/homes/${name}`)).session);

    await visit(page, 'Homes');
    await page.getByRole('searchbox').fill(name);
    await button(page, `Actions for ${name}`).click();
    await checkAccess(page);
    await page.keyboard.press('Escape');
    await press('History of', name);
    await page.getByLabel('Name of a new snapshot').fill('a-long-name-for-the-snapshot-before-the-upgrade');
    await button(page, 'Take snapshot').click();
    await page.getByRole('button', { name: /^Browse a-long/ }).click();
    await button(page, 'Put back drafts').waitFor();
    await checkWidth(page);
    for (const action of ['Revert', 'Copy', 'Export', 'Delete'])
      await page.getByRole('button', { name: `${action} a-long` }).click({ trial: true });
    await page.keyboard.press('Escape');
    await press('Delete', name);
    await button(page, 'Cancel').click();
    await press('Use', name);
    await heading(page, 'New session').waitFor();

    await visit(page, 'Templates');
    await page.getByRole('link', { name: 'desk', exact: true }).click();
    for (const action of ['Check', 'Save template', 'Delete']) await button(page, action).click({ trial: true });
    await checkWidth(page);
  }
});

await test('actions-secret', async (page) => {
  await must('PUT', '/secrets/key', { value: 'a' });
  await page.goto(`${home}secrets#token=${dev.admin_token}`);
  await button(page, 'Change key').click();
  await page.getByLabel('Value').fill('b');
  await button(page, 'Save secret').click();
  await page.getByRole('status').getByText('keep the old value until you restart them').waitFor();
});

await test('actions-words', async (page) => {
  const fails = async (action, text) => {
    await button(page, action).click();
    await page.getByRole('alert').getByText(text).waitFor();
  };
  await must('POST', '/sessions?wait=60s', { template: 'demo', name: 'holder', home: 'taken' });
  await page.goto(`${home}templates?new#token=${dev.admin_token}`);
  await page.getByLabel('Manifest').fill('{metadata: {name: a}, spec: {ports: [{containerPort: 99999}]}}');
  await fails('Check', 'spec.ports[0].containerPort: must be a whole number from 0 to 65535');

  await page.goto(`${home}new?template=demo&home=taken`);
  await fails('Start session', /choose another home\)$/);
  await page.getByText('More settings').click();
  await page.getByLabel('End after').fill('5');
  await fails('Start session', /^End after: "5" is not a duration/);

  await page.goto(`${home}secrets`);
  await button(page, 'Add secret').click();
  await page.getByLabel('Value').fill('a');
  await page.getByRole('dialog').getByLabel('Name').fill('..');
  await fails('Save secret', 'must begin with a letter or digit');
});
