// The saves and snapshots of a home: makes, browses, restores, copies, downloads and deletes them.

import { useEffect, useState } from 'preact/hooks';
import { requireHome, requireSnapshot } from '../api/as_shown';
import { request, send } from '../api/client';
import { inPageWords, reword } from '../api/page_words';
import type { Home, Snapshot } from '../api/types';
import { homePath } from '../state/homes';
import { isAdmin } from '../state/login';
import { bytes } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask, Dialog, Field, Form, FormDialog } from '../ui/dialog';
import { download } from '../ui/download';
import { Ago } from '../ui/show';
import { SavedFiles } from './saved_files';

export function Snapshots({ home, onClose }: { home: Home; onClose: () => void }) {
  const [isCopying, setCopying] = useState(false);
  const [status, setStatus] = useState('');
  const [error, setError] = useState('');
  const [browsing, setBrowsing] = useState<Snapshot | null>(null);
  const [saves, setSaves] = useState<Snapshot[]>([]);
  // The history changes only together with the home.
  useEffect(() => {
    const stop = new AbortController();
    if (home.savedAt) {
      const read = async () => {
        const response = await request(homePath(home, '/history'), { signal: stop.signal });
        const history: { saves: Snapshot[] } = await response.json();
        // The list of homes can be some seconds old, and the name may have reached another home since.
        await requireHome(home);
        if (!stop.signal.aborted) setSaves(history.saves);
      };
      read().catch((failure: Error) => stop.signal.aborted || setError(failure.message));
    }
    return () => stop.abort();
  }, [JSON.stringify(home)]);

  /** Returns `unchangedSince` for a request about a save. Fails if its name or that of the home now means another one. */
  const asShown = async (save: Snapshot, ...fields: (keyof Home)[]) =>
    `${Math.min(...(await Promise.all([requireHome(home, ...fields), requireSnapshot(home, save)])))}`;
  const revert = async (save: Snapshot) => {
    const restart = home.session ? ` Session ${home.session} restarts.` : '';
    const text = `Home ${home.name} gets the files of snapshot ${save.name}. Its current files become a new snapshot.${restart}`;
    if (!(await ask('Revert this home?', text, 'Revert home'))) return;
    const unchangedSince = await asShown(save, 'session');
    await send('POST', homePath(home, '/revert', { unchangedSince }), { snapshot: save.name });
    setBrowsing(null);
  };
  const remove = async (save: Snapshot) => {
    const text = `The files of snapshot ${save.name} are lost for good.`;
    if (!(await ask('Delete this snapshot?', text, 'Delete snapshot'))) return;
    await send('DELETE', homePath(home, '/snapshots', { snapshot: save.name, unchangedSince: await asShown(save) }));
    setBrowsing(null);
  };
  const take = async ({ snapshot }: Record<string, string>) => {
    await requireHome(home);
    await send('POST', homePath(home, '/save'), { snapshot }).catch(reword({ snapshot: 'Name' }));
  };
  const dismiss = () => run(requireHome(home).then(() => send('DELETE', homePath(home, '/notices'))));
  const fetchArchive = async ({ name: snapshot }: Snapshot) => {
    let received = 0;
    const counter = new TransformStream<Uint8Array, Uint8Array>({
      transform(piece, output) {
        received += piece.length;
        setStatus(`Downloaded ${bytes(received)}`);
        output.enqueue(piece);
      },
    });
    await requireHome(home);
    const { body } = await request(homePath(home, '/export', { snapshot }));
    download(await new Response(body?.pipeThrough(counter)).blob(), `${home.name}-${snapshot}.tar`);
  };
  const actions = {
    Revert: revert,
    Copy: async () => setCopying(true),
    Export: fetchArchive,
  };
  // Only an admin can delete an automatic save.
  const actionsOf = (name: string) =>
    isAdmin.value || home.snapshots?.some((snapshot) => snapshot.name === name)
      ? { ...actions, Delete: remove }
      : actions;
  // A message in the corner would be behind this dialog.
  const run = (action: Promise<unknown>) => {
    setError('');
    return action
      .catch(reword())
      .catch((failure: Error) => setError(failure.message))
      .finally(() => setStatus(''));
  };

  if (browsing && !isCopying) {
    return (
      <Dialog title={`Files of ${home.name}@${browsing.name}`} onClose={onClose}>
        <SavedFiles home={home} snapshot={browsing.name} />
        {status && <p role="status">{status}</p>}
        {error && (
          <p class="error" role="alert">
            {error}
          </p>
        )}
        <div class="actions">
          <span class="muted">The whole save:</span>
          {Object.entries(actionsOf(browsing.name)).map(([label, action]) => (
            <ActionButton class="quiet" onClick={() => run(action(browsing))} aria-label={`${label} ${browsing.name}`}>
              {label}
            </ActionButton>
          ))}
          <button type="button" onClick={() => setBrowsing(null)}>
            Back to the history
          </button>
        </div>
      </Dialog>
    );
  }
  if (browsing) {
    const copy = async ({ name }: Record<string, string>) => {
      const path = homePath(home, '/clone', { unchangedSince: await asShown(browsing) });
      await send('POST', path, { name, snapshot: browsing.name }).catch(reword({ name: 'Name' }));
    };
    return (
      <FormDialog title={`Copy ${home.name}@${browsing.name}`} action="Copy home" submit={copy} onClose={onClose}>
        <Field label="Name of the new home" name="name" required />
      </FormDialog>
    );
  }
  return (
    <Dialog title={`History of ${home.name}`} onClose={onClose}>
      <p role="status">
        {status ||
          home.transfer ||
          (home.savedAt ? (
            <>
              Last save: <Ago time={home.savedAt} />
            </>
          ) : (
            'This home has no save.'
          ))}
      </p>
      {(error || home.saveError) && (
        <p class="error" role="alert">
          {error || inPageWords(home.saveError ?? '')}
        </p>
      )}
      {home.skipped && <p class="error">Not saved: {home.skipped}</p>}
      {!!home.notices?.length && (
        <div class="attention warning">
          {home.notices.map((notice) => (
            <p key={notice}>{notice}</p>
          ))}
          <ActionButton onClick={dismiss}>Dismiss</ActionButton>
        </div>
      )}
      <Form action="Take snapshot" submit={take} onCancel={onClose}>
        <Field label="Name of a new snapshot" name="snapshot" required />
      </Form>
      <ol class="saves">
        {saves.map((save) => (
          <li key={save.name}>
            <p>
              <strong>{save.name}</strong>, {bytes(save.bytes)}, <Ago time={save.createdAt} />
              {!save.exact && '. Files changed during this save.'}
            </p>
            {save.partial && <p class="error">It lacks files that could not be saved.</p>}
            {save.atRisk && <p class="error">It may be damaged, or its store is offline.</p>}
            <button type="button" onClick={() => setBrowsing(save)} aria-label={`Browse ${save.name}`}>
              Browse
            </button>
          </li>
        ))}
      </ol>
    </Dialog>
  );
}
