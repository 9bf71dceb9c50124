// The files of a session: lists folders, changes their entries, and transfers files as tar archives.
import { useEffect, useRef, useState } from 'preact/hooks';
import { request } from '../api/client';
import type { Session } from '../api/types';
import { bytes, visible } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask, attempt, Field, FormDialog, tell } from '../ui/dialog';
import { download as save } from '../ui/download';
import { RowMenu } from '../ui/row_menu';
import { Ago } from '../ui/show';
import { type Column, Table } from '../ui/table';
import { createFolder, type Entry, HOME, type Listing, list, portable, remove, rename, resolve } from './folders';
import { receive, unpack } from './tar';
import { useUpload } from './use_upload';

/** The browser holds a download until it is complete, and a session could send one without end. */
export const MAX_DOWNLOAD = 2 * 2 ** 30;

/** A dialog that asks for a name. */
interface Naming {
  title: string;
  action: string;
  value: string;
  apply: (name: string) => Promise<void>;
}

export function Files({ session, shown }: { session: Session; shown: boolean }) {
  const { listing, status, open, refresh } = useListing(session, shown);
  const [naming, setNaming] = useState<Naming | null>(null);
  const upload = useUpload(session);
  if (!session.programRuns)
    return <p class="empty">Files are available while the session runs. This one is {session.state}.</p>;

  const { home = '', folder: absolute = '', entries = [] } = listing ?? {};
  const folder = listing ? portable(absolute, home) : HOME;
  const download = async (entry: Entry) => {
    const query = new URLSearchParams({ path: await resolve(session, folder, entry.name) });
    const archive = await receive((await request(`/sessions/${session.name}/files?${query}`)).body!, MAX_DOWNLOAD);
    const file = entry.isFolder ? undefined : (await unpack(archive))[0];
    save(file?.content ?? archive, file ? entry.name : `${entry.name}.tar`);
  };
  const uploadChosen = (input: HTMLInputElement) => {
    const files = [...(input.files ?? [])];
    // Otherwise the browser ignores the next choice of the same files.
    input.value = '';
    if (files.length) void attempt(() => upload.start(folder, files)).then(refresh);
  };
  const askAndRemove = async (entry: Entry) => {
    const { kind, text } = describeRemoval(entry);
    if (await ask(`Delete this ${kind}?`, text, `Delete ${kind}`))
      await remove(session, folder, entry).finally(refresh);
  };
  const startRenaming = ({ name }: Entry) =>
    setNaming({
      title: `Rename ${visible(name)}`,
      action: 'Rename',
      value: name,
      apply: async (newName) => (newName === name ? undefined : rename(session, folder, name, newName)),
    });
  const startFolder = () =>
    setNaming({
      title: 'New folder',
      action: 'Create folder',
      value: '',
      apply: (name) => createFolder(session, folder, name),
    });

  const columns: Column<Entry>[] = [
    {
      title: 'Name',
      show: (entry) =>
        entry.isFolder ? (
          <button type="button" class="link" onClick={() => open(`${folder.replace(/\/$/, '')}/${entry.name}`)}>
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
      show: (entry) => (entry.isLink ? 'link' : entry.isFolder ? '' : bytes(entry.size)),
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
        <RowMenu name={visible(entry.name)}>
          <ActionButton onClick={() => download(entry)} aria-label={`Download ${visible(entry.name)}`}>
            Download
          </ActionButton>
          <button type="button" onClick={() => startRenaming(entry)} aria-label={`Rename ${visible(entry.name)}`}>
            Rename
          </button>
          <ActionButton onClick={() => askAndRemove(entry)} aria-label={`Delete ${visible(entry.name)}`}>
            Delete
          </ActionButton>
        </RowMenu>
      ),
      class: 'buttons three menu',
    },
  ];
  return (
    <section class="files" aria-label="Files">
      <header>
        <Path folder={absolute} home={home} open={(path) => open(portable(path, home))} />
        <button type="button" class="quiet" onClick={() => open(folder === '/' ? HOME : '/')}>
          {folder === '/' ? 'Home' : 'Top folder'}
        </button>
        <button type="button" onClick={startFolder}>
          New folder
        </button>
        <label class="button">
          Upload files
          <input
            type="file"
            multiple
            disabled={upload.progress !== null}
            onChange={(event) => uploadChosen(event.currentTarget)}
          />
        </label>
      </header>
      {upload.progress}
      <Table label="Files" records={entries} columns={columns} keyOf={(entry) => entry.name} empty={status} />
      {naming && (
        <FormDialog
          title={naming.title}
          action={naming.action}
          submit={({ name = '' }) => naming.apply(name).finally(refresh)}
          onClose={() => setNaming(null)}
        >
          <Field label="Name" name="name" value={naming.value} required />
        </FormDialog>
      )}
    </section>
  );
}

/** Reads the open folder whenever the tab is shown, and after each start of the session. */
function useListing(session: Session, shown: boolean) {
  const [listing, setListing] = useState<Listing | null>(null);
  const [status, setStatus] = useState('Loading');
  /** The open folder, and the number of the latest read. Answers to earlier reads are ignored. */
  const latest = useRef({ folder: HOME, read: 0 }).current;

  const read = async (folder: string, fail: (message: string) => void) => {
    const number = ++latest.read;
    const found = await list(session, folder).catch((error: Error) => error);
    if (number !== latest.read) return;
    if (found instanceof Error) return fail(found.message);
    latest.folder = portable(found.folder, found.home);
    setListing(found);
    setStatus('This folder is empty.');
  };
  const open = (folder: string) => read(folder, (message) => tell(message, true));
  const refresh = () =>
    read(latest.folder, (message) => {
      // The path stays, so that the user can go to a folder above.
      setListing((old) => old && { ...old, entries: [] });
      setStatus(message);
    });
  useEffect(() => {
    if (session.programRuns && shown) void refresh();
  }, [session.id, session.generation, session.programRuns, shown]);
  return { listing, status, open, refresh };
}

function describeRemoval({ name, isFolder, isLink }: Entry): { kind: string; text: string } {
  if (isLink) return { kind: 'link', text: `The link ${visible(name)} is deleted. Its target stays.` };
  if (isFolder)
    return { kind: 'folder', text: `${visible(name)} is deleted with everything in it. Files have no trash.` };
  return { kind: 'file', text: `${visible(name)} is deleted. Files have no trash.` };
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
