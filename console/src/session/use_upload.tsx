// Uploads files into a folder of a session, with a progress bar and a button that cancels.
import { useEffect, useState } from 'preact/hooks';
import { requireSession } from '../api/as_shown';
import type { Session } from '../api/types';
import { useHold } from '../leave';
import { to } from '../router';
import { bytes, plural, visible } from '../text';
import { ask, tell } from '../ui/dialog';
import { Usage } from '../ui/show';
import { list } from './folders';
import { pack } from './tar';
import { upload } from './upload';

interface Transfer {
  label: string;
  sent: number;
  total: number;
  stop: AbortController;
}

/** Returns a function that starts an upload, and the progress of the running one. The upload ends with the component. */
export function useUpload(session: Session) {
  const [transfer, setTransfer] = useState<Transfer | null>(null);
  useHold(transfer !== null, 'The running upload will be cancelled.', to(['sessions', session.name]));
  useEffect(() => () => transfer?.stop.abort(), [transfer?.stop]);

  const start = async (folder: string, files: File[]) => {
    const archive = pack(files.map((file) => ({ name: file.name, content: file })));
    const label = files.length === 1 ? visible(files[0]!.name) : plural(files.length, 'file');
    const stop = new AbortController();
    const show = (sent: number) => setTransfer({ label, sent, total: archive.size, stop });
    show(0);
    try {
      // The table can be older than the folder.
      const listing = await list(session, folder);
      const present = new Set(listing.entries.map((entry) => entry.name));
      const replaced = files.map((file) => file.name).filter((name) => present.has(name));
      const question = `This folder already has ${visible(replaced.join(', '))}.`;
      if (replaced.length && !(await ask('Replace existing files?', question, 'Replace'))) return;
      await requireSession(session);
      await upload(session.name, listing.folder, archive, stop.signal, show);
    } catch (error) {
      if (!stop.signal.aborted) throw error;
      tell('The upload was cancelled.');
    } finally {
      setTransfer(null);
    }
  };
  const progress = transfer && (
    <div class="attention calm upload">
      <span role="status">Uploading {transfer.label}</span>
      <Usage label="Uploaded" used={transfer.sent} total={transfer.total} format={bytes} warn={false} />
      <button type="button" onClick={() => transfer.stop.abort()}>
        Cancel upload
      </button>
    </div>
  );
  return { start, progress };
}
