// The saves and snapshots of a home: makes, browses, restores, copies, downloads and deletes them.
import { useEffect, useState } from 'preact/hooks';
import { request, send } from '../api/client';
import type { Home, Snapshot } from '../api/types';
import { homePath } from '../state/homes';
import { isAdmin } from '../state/login';
import { bytes } from '../text';
import { ask, Dialog, Field, Form, FormDialog } from '../ui/dialog';
import { download } from '../ui/download';
import { Ago } from '../ui/show';
import { SavedFiles } from './saved_files';

export function Snapshots({ home, onClose }: { home: Home; onClose: () => void }) {
  const [copying, setCopying] = useState('');
  const [status, setStatus] = useState('');
  const [error, setError] = useState('');
  const [browsing, setBrowsing] = useState('');
  const [saves, setSaves] = useState<Snapshot[]>([]);
  // The page reads `home` again after each of its events.
  useEffect(() => {
    const stop = new AbortController();
    if (home.savedAt) {
      request(homePath(home, '/history'), { signal: stop.signal })
        .then((response) => response.json())
        .then((history: { saves: Snapshot[] }) => setSaves(history.saves))
        .catch((failure: Error) => stop.signal.aborted || setError(failure.message));
    }
    return () => stop.abort();
  }, [home]);

  const revert = async (snapshot: string) => {
    const restart = home.session ? ` Session ${home.session} restarts.` : '';
    const text = `Home ${home.name} gets the files of snapshot ${snapshot}. Its current files become a new snapshot.${restart}`;
    if (!(await ask('Revert this home?', text, 'Revert home'))) return;
    await send('POST', homePath(home, '/revert'), { snapshot });
    setBrowsing('');
  };
  const remove = async (snapshot: string) => {
    const text = `The files of snapshot ${snapshot} are lost for good.`;
    if (!(await ask('Delete this snapshot?', text, 'Delete snapshot'))) return;
    await send('DELETE', homePath(home, '/snapshots', { snapshot }));
    setBrowsing('');
  };
  const dismiss = () => send('DELETE', homePath(home, '/notices')).catch((failure: Error) => setError(failure.message));
  const fetchArchive = async (snapshot: string) => {
    let received = 0;
    const counter = new TransformStream<Uint8Array, Uint8Array>({
      transform(piece, output) {
        received += piece.length;
        setStatus(`Downloaded ${bytes(received)}`);
        output.enqueue(piece);
      },
    });
    const { body } = await request(homePath(home, '/export', { snapshot }));
    download(await new Response(body?.pipeThrough(counter)).blob(), `${home.name}-${snapshot}.tar`);
  };
  const actions = {
    Revert: revert,
    Copy: async (snapshot: string) => setCopying(snapshot),
    Export: fetchArchive,
  };
  // Only an admin can delete an automatic save.
  const actionsOf = (name: string) =>
    isAdmin.value || home.snapshots?.some((snapshot) => snapshot.name === name)
      ? { ...actions, Delete: remove }
      : actions;
  // A message in the corner would be behind this dialog.
  const run = (action: Promise<void>) => {
    setError('');
    action.catch((failure: Error) => setError(failure.message)).finally(() => setStatus(''));
  };

  if (browsing && !copying) {
    return (
      <Dialog title={`Files of ${home.name}@${browsing}`} onClose={onClose}>
        <SavedFiles home={home} snapshot={browsing} />
        {status && <p role="status">{status}</p>}
        {error && (
          <p class="error" role="alert">
            {error}
          </p>
        )}
        <div class="actions">
          <span class="muted">The whole save:</span>
          {Object.entries(actionsOf(browsing)).map(([label, action]) => (
            <button
              type="button"
              class="quiet"
              onClick={() => run(action(browsing))}
              aria-label={`${label} ${browsing}`}
            >
              {label}
            </button>
          ))}
          <button type="button" onClick={() => setBrowsing('')}>
            Back to the history
          </button>
        </div>
      </Dialog>
    );
  }
  if (copying) {
    const copy = ({ name }: Record<string, string>) =>
      send('POST', homePath(home, '/clone'), { name, snapshot: copying });
    return (
      <FormDialog title={`Copy ${home.name}@${copying}`} action="Copy home" submit={copy} onClose={onClose}>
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
          {error || home.saveError}
        </p>
      )}
      {home.skipped && <p class="error">Not saved: {home.skipped}</p>}
      {!!home.notices?.length && (
        <div class="attention warning">
          {home.notices.map((notice) => (
            <p key={notice}>{notice}</p>
          ))}
          <button type="button" onClick={dismiss}>
            Dismiss
          </button>
        </div>
      )}
      <Form
        action="Take snapshot"
        submit={({ snapshot }) => send('POST', homePath(home, '/save'), { snapshot })}
        onCancel={onClose}
      >
        <Field label="Name of a new snapshot" name="snapshot" required />
      </Form>
      <ol class="saves">
        {saves.map(({ name, createdAt, bytes: size, exact, partial, atRisk }) => (
          <li key={name}>
            <p>
              <strong>{name}</strong>, {bytes(size)}, <Ago time={createdAt} />
              {!exact && '. Files changed during this save.'}
            </p>
            {partial && <p class="error">It lacks files that could not be saved.</p>}
            {atRisk && <p class="error">It may be damaged, or its store is offline.</p>}
            <button type="button" onClick={() => setBrowsing(name)} aria-label={`Browse ${name}`}>
              Browse
            </button>
          </li>
        ))}
      </ol>
    </Dialog>
  );
}
