// A user manages files with odd names, also after her session has moved, and dictates into the terminal. Needs two agents.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { checkAccess, must, test } from './browser.mjs';
import { button, createPerson, until } from './person.mjs';

/** Names that a shell, a program or a parser of lines could take for something else. */
const ODD = ['..hidden', '-', '-rf', '*', '$(touch ran)', `it's "a" \\n $HOME`, 'two\n81a4 1 1 keep', 'grüße'];

const alice = await createPerson('alice');
await alice.start({ name: 'web', home: 'work' });
const shell = (...words) => alice.shell('web', ...words);
const openTab = async (page, name) => {
  await alice.open(page, 'sessions/web');
  await page.getByRole('link', { name, exact: true }).click();
};
const downloaded = async (page, name) => {
  const [file] = await Promise.all([page.waitForEvent('download'), button(page, `Download ${name}`).click()]);
  return readFileSync(await file.path(), 'utf8');
};

await test('files-names', async (page) => {
  shell('mkdir odd && cd odd && echo kept > keep && for name; do echo text > "./$name"; done', ...ODD);
  await openTab(page, 'Files');
  await button(page, 'odd/').click();
  assert.equal(await downloaded(page, '..hidden'), 'text\n');
  for (const name of ODD) {
    await button(page, `Delete ${name}`).click();
    await button(page, 'Delete file').click();
    await button(page, `Delete ${name}`).waitFor({ state: 'detached' });
  }
  assert.equal(shell('ls -A odd'), 'keep\n');

  const enter = async (name, action) => {
    await page.getByRole('dialog').getByLabel('Name').fill(name);
    await button(page.getByRole('dialog'), action).click();
  };
  await button(page, 'New folder').click();
  await enter('-p $(touch ran)', 'Create folder');
  await button(page, '-p $(touch ran)/').waitFor();
  await button(page, 'Rename keep').click();
  await enter('-p $(touch ran)', 'Rename');
  await page.getByRole('alert').getByText('exists already').waitFor();
  await enter('../out', 'Rename');
  await page.getByRole('alert').getByText('cannot contain').waitFor();
  await checkAccess(page);
  await enter('--help; *', 'Rename');
  await button(page, 'Delete -p $(touch ran)').click();
  await button(page, 'Delete folder').click();
  await button(page, '-p $(touch ran)/').waitFor({ state: 'detached' });
  assert.equal(shell('ls -A odd; find . -name ran'), '--help; *\n');
});

await test('files-links', async (page) => {
  shell('mkdir data && echo rows > data/table && ln -s data shortcut && ln -s data/table latest && ln -s none broken');
  await openTab(page, 'Files');
  await button(page, 'shortcut/').click();
  assert.equal(await downloaded(page, 'table'), 'rows\n');
  await button(page, '~/').click();
  assert.equal(await downloaded(page, 'latest'), 'rows\n');
  for (const name of ['shortcut', 'broken']) {
    await button(page, `Delete ${name}`).click();
    await button(page, 'Delete link').click();
    await button(page, `Delete ${name}`).waitFor({ state: 'detached' });
  }
  assert.equal(shell('cat data/table'), 'rows\n');
});

await test('files-dictation', async (page) => {
  await openTab(page, 'Terminal');
  const terminal = page.locator('.xterm-accessibility');
  await terminal.getByText(/[$#]/).first().waitFor();
  // Typed text must not arrive twice.
  await page.keyboard.type('echo Typed ');
  await page.keyboard.insertText('spoken $((6*7))');
  await page.keyboard.type(' End\n');
  await terminal.getByText('Typed spoken 42 End', { exact: true }).waitFor();
});

await test('files-move', async (page) => {
  shell('mkdir project && echo plan > project/plan');
  await openTab(page, 'Files');
  await button(page, 'project/').click();
  await button(page, 'Download plan').waitFor();
  const before = shell('pwd');
  const { agentId } = await must('GET', '/sessions/web');
  await must('POST', `/agents/${agentId}/drain`, { deadline: '1s' });
  await until(async () => {
    const session = await must('GET', '/sessions/web');
    return session.agentId !== agentId && session.state === 'running';
  });
  assert.notEqual(shell('pwd'), before);
  // On one machine, the old path could still exist.
  shell('echo moved > project/plan');
  await page.getByText('More facts').waitFor({ state: 'attached' });
  assert.equal(await downloaded(page, 'plan'), 'moved\n');
  await page
    .getByLabel('Upload files')
    .setInputFiles({ name: 'new', mimeType: 'text/plain', buffer: Buffer.from('a') });
  await button(page, 'Download new').waitFor();
  assert.equal(shell('ls project'), 'new\nplan\n');
});
