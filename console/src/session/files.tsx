// The files of a session: lists folders, and transfers files as tar archives.
import { useEffect, useState } from 'preact/hooks';
import { request } from '../api/client';
import type { Session } from '../api/types';
import { bytes, visible } from '../text';
import { ask, attempt, tell } from '../ui/dialog';
import { download as save } from '../ui/download';
import { Ago } from '../ui/show';
import { type Column, Table } from '../ui/table';
import { runReadOnly } from './exec';
import { pack, receive, unpack } from './tar';

/** Prints the folder, and then the type, size, time and name of each entry. Works with busybox and coreutils. */
const LIST = 'cd -- "${1:-$HOME}" && pwd || exit 1; stat -c "%f %s %Y %n" -- .[!.]* * 2> /dev/null; exit 0';
/** Bits of `%f` that contain the type, and the type of a folder. */
const TYPE_MASK = 0xf000;
const FOLDER = 0x4000;
/** The browser holds a download until it is complete, and a session could send one without end. */
export const MAX_DOWNLOAD = 2 * 2 ** 30;

interface Entry {
  name: string;
  isFolder: boolean;
  size: number;
  /** Null if the time is out of range. */
  changed: string | null;
}

/** Parses the output of the command above. */
export function parseList(output: string): { folder: string; entries: Entry[] } {
  const [folder = '', ...lines] = output.split('\n');
  const entries: Entry[] = [];
  for (const line of lines) {
    const [, mode, size, time, name] = /^([0-9a-f]+) (\d+) (-?\d+) (.+)$/.exec(line) ?? [];
    if (!name) continue;
    const isFolder = (parseInt(mode!, 16) & TYPE_MASK) === FOLDER;
    entries.push({ name, isFolder, size: Number(size), changed: new Date(Number(time) * 1000).toJSON() });
  }
  return { folder, entries };
}

export function Files({ session, shown }: { session: Session; shown: boolean }) {
  const [folder, setFolder] = useState('');
  const [home, setHome] = useState('');
  const [entries, setEntries] = useState<Entry[]>([]);
  const [status, setStatus] = useState('Loading');
  const isRunning = session.programRuns === true;

  const read = async (path: string) => parseList(await runReadOnly(session.name, ['sh', '-c', LIST, 'list', path]));
  const list = async (path: string) => {
    try {
      const found = await read(path);
      setFolder(found.folder);
      if (!path) setHome(found.folder);
      setEntries(found.entries);
      setStatus(found.entries.length ? '' : 'This folder is empty.');
    } catch (error) {
      // The table shows the status only while it is empty.
      if (entries.length) tell((error as Error).message, true);
      else setStatus((error as Error).message);
    }
  };
  useEffect(() => {
    if (isRunning && shown) void list(folder);
  }, [session.name, isRunning, shown]);
  if (!isRunning) return <p class="empty">Files are available while the session runs. This one is {session.state}.</p>;

  const address = (path: string) => `/sessions/${session.name}/files?path=${encodeURIComponent(path)}`;
  const below = (name: string) => `${folder.replace(/\/$/, '')}/${name}`;
  const download = (entry: Entry) =>
    attempt(async () => {
      const archive = await receive((await request(address(below(entry.name)))).body!, MAX_DOWNLOAD);
      const file = entry.isFolder ? undefined : (await unpack(archive))[0];
      save(file?.content ?? archive, file ? entry.name : `${entry.name}.tar`);
    });
  const upload = (input: HTMLInputElement) =>
    attempt(async () => {
      const chosen = [...(input.files ?? [])].map((file) => ({ name: file.name, content: file }));
      // Otherwise the browser ignores the next choice of the same files.
      input.value = '';
      if (!chosen.length) return;
      // The table can be older than the folder.
      const present = (await read(folder)).entries.map((entry) => entry.name);
      const replaced = chosen.map((file) => file.name).filter((name) => present.includes(name));
      const question = `This folder already has ${visible(replaced.join(', '))}.`;
      if (replaced.length && !(await ask('Replace existing files?', question, 'Replace'))) return;
      await request(address(folder), { method: 'PUT', body: pack(chosen) });
      await list(folder);
    });

  const columns: Column<Entry>[] = [
    {
      title: 'Name',
      show: (entry) =>
        entry.isFolder ? (
          <button type="button" class="link" onClick={() => list(below(entry.name))}>
            {visible(entry.name)}/
          </button>
        ) : (
          visible(entry.name)
        ),
      by: (entry) => `${entry.isFolder ? 0 : 1}${entry.name}`,
      text: (entry) => `${visible(entry.name)}${entry.isFolder ? '/' : ''}`,
      class: 'name',
    },
    {
      title: 'Size',
      show: (entry) => (entry.isFolder ? '' : bytes(entry.size)),
      by: (entry) => entry.size,
      class: 'short',
    },
    {
      title: 'Changed',
      show: (entry) => <Ago time={entry.changed} />,
      by: (entry) => entry.changed ?? '',
      class: 'wide',
    },
    {
      title: 'Actions',
      show: (entry) => (
        <button type="button" onClick={() => download(entry)} aria-label={`Download ${visible(entry.name)}`}>
          Download
        </button>
      ),
      class: 'buttons',
    },
  ];
  return (
    <section class="files" aria-label="Files">
      <header>
        <Path folder={folder} home={home} open={list} />
        <button type="button" class="quiet" onClick={() => list(folder === '/' ? '' : '/')}>
          {folder === '/' ? 'Home' : 'Top folder'}
        </button>
        <label class="button">
          Upload files
          <input type="file" multiple onChange={(event) => upload(event.currentTarget)} />
        </label>
      </header>
      <Table label="Files" records={entries} columns={columns} keyOf={(entry) => entry.name} empty={status} />
    </section>
  );
}

/** Writes the home directory as `~`. */
export function Path({ folder, home, open }: { folder: string; home: string; open: (path: string) => void }) {
  const base = `${folder}/`.startsWith(`${home}/`) && home !== '/' ? home : '';
  const parts = folder.slice(base.length).split('/').filter(Boolean);
  return (
    <nav class="path" aria-label="Folder">
      <button type="button" class="link" onClick={() => open(base || '/')}>
        {base && '~'}/
      </button>
      {parts.map((part, n) => (
        <button type="button" class="link" onClick={() => open(`${base}/${parts.slice(0, n + 1).join('/')}`)}>
          {visible(part)}/
        </button>
      ))}
    </nav>
  );
}
