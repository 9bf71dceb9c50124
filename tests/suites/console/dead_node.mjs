// The editor, the terminal and the desktop open after the node of the page has died, and the editor keeps its text.
import assert from 'node:assert/strict';
import { dev, heading, home, must, test, visit } from './browser.mjs';
import { button } from './person.mjs';

/** Names of the scripts that the first view does not need. */
const LATER = ['yaml', 'xterm', 'rfb'];

await must('POST', '/templates', {
  metadata: { name: 'screen' },
  spec: {
    command: ['sh', '-c', 'exec Xtigervnc -displayfd 1 -SecurityTypes None -localhost -rfbport "$PORT"'],
    ports: [{ name: 'vnc', containerPort: 5900 }],
    vnc: { enabled: true, port: 5900, protocol: 'vnc' },
  },
});
await must('POST', '/sessions?wait=60s', { template: 'screen', name: 'desk' });
await must('POST', '/cluster/transfer', { to: dev.nodes[1].id });

await test('dead-node', async (page, context) => {
  const link = (name) => page.getByRole('link', { name, exact: true });
  await page.goto(`${home}#token=${dev.admin_token}`);
  await page.getByText('Connected to node 1').waitFor();
  await page.waitForFunction(
    (names) =>
      names.every((name) => performance.getEntriesByType('resource').some((one) => one.name.includes(`/${name}-`))),
    LATER,
  );
  const editor = await context.newPage();
  await editor.goto(`${home}templates/demo`);
  await editor.getByText('Connected to node 1').waitFor();
  const manifest = editor.getByRole('textbox', { name: 'Manifest' });
  await manifest.fill((await manifest.inputValue()).replace('displayName: Demo', 'displayName: Edited'));

  process.kill(dev.nodes[0].pid, 'SIGKILL');
  await editor.getByText(/Connected to node [23]/).waitFor();
  await button(editor, 'Save template').click();
  await heading(editor, 'Templates').waitFor();
  assert.equal((await must('GET', '/templates/demo')).manifest.spec.displayName, 'Edited');
  await editor.close();

  await visit(page, 'Templates');
  await link('demo').click();
  assert.match(await page.getByRole('textbox', { name: 'Manifest' }).inputValue(), /Edited/);
  await visit(page, 'Sessions');
  await link('desk').click();
  await link('Desktop').click();
  await page.getByRole('region', { name: 'Desktop' }).getByText('Connected', { exact: true }).waitFor();
  await link('Terminal').click();
  await page.locator('.xterm-accessibility').getByText(/[$#]/).first().waitFor();
  await link('Files').click();
  await button(page, '~/').waitFor();
  await page
    .getByLabel('Upload files')
    .setInputFiles({ name: 'late.txt', mimeType: 'text/plain', buffer: Buffer.from('a') });
  await button(page, 'Download late.txt').waitFor();
});
