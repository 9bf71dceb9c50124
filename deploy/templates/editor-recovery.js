// Extension of the workspace's editor that keeps saved text in the browser, and offers it again after a lost machine.
//
// The editor saves each second, but Regent saves a home only every few minutes. After a loss, the home has older files than the tab,
// and the tab must reload. VS Code restores only unsaved text then. This extension covers the rest:
//
// - At each save, it stores the text in the browser, and writes the time to a marker file in the home.
// - At each start, a marker or file that is older than a stored text shows that the home has gone back. Changes by other programs,
//   such as `git checkout` or `rm`, leave the marker alone, and so cause no offer.
// - It asks before it changes a file, because the user may have reverted the home on purpose.
//
// install.sh installs it as a built-in extension, which runs in a worker of the browser.
const vscode = require('vscode');

/** Time after which the browser drops a text that the home still has. Homes are saved far more often. */
const RETENTION_MS = 24 * 3600_000;
/** Longest text that is stored, in characters. Each automatic save copies it. */
const MAX_TEXT_LENGTH = 8 << 20;
/** Number of files that the question names. */
const MAX_NAMES = 10;
const RESTORE = 'Restore my text';
const DISCARD = 'Discard my text';

/**
 * @typedef {object} Text
 * @property {string} key URI of the file.
 * @property {string} text
 * @property {number} savedAt
 * @property {number} [mtime] Time of the file after the save.
 * @property {boolean} [isDirty]
 */

/** @param {vscode.ExtensionContext} context */
exports.activate = async (context) => {
  const database = await openDatabase();
  // `saved` has the last text of each file. Lost texts move to `lost`, where later saves of the older file cannot replace them.
  const [saved, lost, settings] = ['saved', 'lost', 'settings'].map((name) => new Table(database, name));
  const [{ browser } = { browser: Math.random().toString(36).slice(2) }] = await settings.all();
  await settings.put({ key: 'browser', browser });
  // Each browser has its own marker, so that the saves of another one hide no loss.
  const marker = vscode.Uri.joinPath(context.globalStorageUri, browser);

  // Runs one task at a time, so that no save writes the marker before the search has read it.
  let queue = findLostTexts(saved, lost, marker);
  /** @param {() => Promise<void>} task */
  const enqueue = (task) => {
    queue = queue.catch(console.error).then(task);
  };
  /** @param {vscode.TextDocument} document */
  const onSave = (document) => {
    const text = document.getText();
    if (document.uri.scheme === 'vscode-remote') enqueue(() => remember(saved, marker, document.uri, text));
  };
  // The user can type and save before the editor has started its extensions.
  for (const document of vscode.workspace.textDocuments) {
    if (!document.isDirty) onSave(document);
  }
  context.subscriptions.push(
    vscode.workspace.onDidSaveTextDocument(onSave),
    vscode.workspace.onDidChangeTextDocument(({ document, contentChanges }) => {
      // An event without changes reports that the document has become dirty or clean.
      const { isDirty } = document;
      if (contentChanges.length === 0) enqueue(() => saved.update(document.uri.toString(), { isDirty }));
    }),
  );
  await queue;
  offer(lost).catch((error) => vscode.window.showErrorMessage(`Cannot restore your text: ${error.message}`));
};

/** @type {(saved: Table, marker: vscode.Uri, uri: vscode.Uri, text: string) => Promise<void>} */
async function remember(saved, marker, uri, text) {
  const key = uri.toString();
  if (text.length > MAX_TEXT_LENGTH) return saved.delete(key);
  // The text comes first, because the machine may not answer any more.
  const savedAt = Date.now();
  await saved.put({ key, text, savedAt });
  await vscode.workspace.fs.writeFile(marker, new TextEncoder().encode(String(savedAt)));
  await saved.update(key, { mtime: (await stat(uri))?.mtime });
}

/** @type {(saved: Table, lost: Table, marker: vscode.Uri) => Promise<void>} */
async function findLostTexts(saved, lost, marker) {
  const hasMarker = await stat(marker);
  const markedAt = hasMarker ? Number(new TextDecoder().decode(await vscode.workspace.fs.readFile(marker))) : 0;
  for (const entry of await saved.all()) {
    const file = await stat(vscode.Uri.parse(entry.key));
    // A save of the home can have read the file before the editor wrote it, and the marker after that.
    const hasGoneBack = markedAt < entry.savedAt || file?.mtime < entry.mtime;
    if (hasGoneBack && (await isMissing(entry, file))) await lost.put(entry);
    if (hasGoneBack || Date.now() - entry.savedAt > RETENTION_MS) await saved.delete(entry.key);
  }
}

/**
 * Returns true unless the editor shows this text, or a later one that VS Code has restored.
 * @type {(entry: Text, file: vscode.FileStat | undefined) => Promise<boolean>}
 */
async function isMissing(entry, file) {
  if (!file) return true;
  try {
    const document = await vscode.workspace.openTextDocument(vscode.Uri.parse(entry.key));
    const hasLaterText = entry.isDirty && (document.isDirty || file.mtime > entry.mtime);
    return !hasLaterText && document.getText() !== entry.text;
  } catch {
    // The older file is not text.
    return true;
  }
}

/**
 * Asks what to do with lost texts. Without an answer, it asks again at the next start.
 * @param {Table} lost
 */
async function offer(lost) {
  const entries = await lost.all();
  if (entries.length === 0) return;
  const names = entries.slice(0, MAX_NAMES).map(({ key, savedAt }) => {
    return `${vscode.workspace.asRelativePath(vscode.Uri.parse(key))} (${new Date(savedAt).toLocaleString()})`;
  });
  if (entries.length > MAX_NAMES) names.push(`and ${entries.length - MAX_NAMES} more`);
  const answer = await vscode.window.showWarningMessage(
    'Your home has gone back to an earlier state. This browser still has the text that you saved since then.',
    { modal: true, detail: names.join('\n') },
    RESTORE,
    DISCARD,
  );
  if (!answer) return;
  for (const entry of entries) {
    if (answer === RESTORE) await restore(entry);
    await lost.delete(entry.key);
  }
}

/** @param {Text} entry */
async function restore({ key, text, mtime }) {
  const uri = vscode.Uri.parse(key);
  const file = await stat(uri);
  if (!file) await vscode.workspace.fs.writeFile(uri, new Uint8Array());
  const document = await vscode.workspace.openTextDocument(uri);
  await vscode.window.showTextDocument(document, { preview: false });
  // A file that has changed since the loss has newer work too, so the text opens beside it.
  if (document.isDirty || file?.mtime > mtime) {
    const copy = await vscode.workspace.openTextDocument({ content: text, language: document.languageId });
    await vscode.window.showTextDocument(copy, { preview: false, viewColumn: vscode.ViewColumn.Beside });
    return;
  }
  // An edit, which the user can undo.
  const edit = new vscode.WorkspaceEdit();
  edit.replace(uri, new vscode.Range(0, 0, document.lineCount, 0), text);
  if (!(await vscode.workspace.applyEdit(edit))) throw new Error(`${uri.path} cannot be edited`);
  await document.save();
}

/**
 * Returns nothing for a missing file. Other errors pass, because a broken connection says nothing about the file.
 * @param {vscode.Uri} uri
 */
async function stat(uri) {
  try {
    return await vscode.workspace.fs.stat(uri);
  } catch (error) {
    if (error.code !== 'FileNotFound' && error.code !== 'FileNotADirectory') throw error;
  }
}

function openDatabase() {
  const request = indexedDB.open('regent-recovery');
  request.onupgradeneeded = () => {
    for (const name of ['saved', 'lost', 'settings']) request.result.createObjectStore(name, { keyPath: 'key' });
  };
  return resultOf(request);
}

/** @type {<T>(request: IDBRequest<T>) => Promise<T>} */
function resultOf(request) {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}

/** Object store of IndexedDB, whose entries have a `key`. */
class Table {
  /** @param {IDBDatabase} database @param {string} name */
  constructor(database, name) {
    this.open = () => database.transaction(name, 'readwrite').objectStore(name);
  }

  all = () => resultOf(this.open().getAll());
  /** @param {object} entry */
  put = (entry) => resultOf(this.open().put(entry));
  /** @param {string} key */
  delete = (key) => resultOf(this.open().delete(key));

  /**
   * Changes fields of an entry, if it exists.
   * @type {(key: string, fields: Partial<Text>) => Promise<void>}
   */
  async update(key, fields) {
    const entry = await resultOf(this.open().get(key));
    if (entry) await this.put({ ...entry, ...fields });
  }
}
