// The files in one save of a home: lists its folders, and puts back or downloads a file or folder.

import { useEffect, useState } from 'preact/hooks';
import { requireHome } from '../api/as_shown';
import { request } from '../api/client';
import type { Home, SavedFolder } from '../api/types';
import { MAX_DOWNLOAD, Path } from '../session/files';
import { putBack } from '../session/put_back';
import { receive, unpack } from '../session/tar';
import { homePath } from '../state/homes';
import { bytes, visible } from '../text';
import { ActionButton } from '../ui/action_button';
import { download } from '../ui/download';

/** Path that represents the home in `folder`. */
const HOME = '/home';

export function SavedFiles({ home, snapshot }: { home: Home; snapshot: string }) {
  const [folder, setFolder] = useState(HOME);
  const [listing, setListing] = useState<SavedFolder | null>(null);
  const [error, setError] = useState('');
  const [progress, setProgress] = useState('');
  const read = async (action: string, path: string) => {
    await requireHome(home);
    return request(homePath(home, action, { snapshot, path: path.slice(HOME.length + 1) }));
  };

  useEffect(() => {
    let isShown = true;
    setListing(null);
    setProgress('');
    setError('');
    read('/files', folder)
      .then((response) => response.json())
      .then((found: SavedFolder) => isShown && setListing(found))
      .catch((failure: Error) => isShown && setError(failure.message));
    return () => {
      isShown = false;
    };
  }, [home.id, snapshot, folder]);

  const archiveOf = async (name: string) => receive((await read('/export', `${folder}/${name}`)).body!, MAX_DOWNLOAD);
  const restore = async (name: string) => {
    if (!home.session) throw new Error('Start a session with this home first, or download the file.');
    setError('');
    setProgress(`Putting back ${visible(name)}`);
    const archive = await archiveOf(name);
    await requireHome(home, 'session');
    const used = await putBack(home.session, folder.slice(HOME.length + 1), name, archive);
    setProgress(
      used === name ? `${visible(name)} is back.` : `${visible(name)} exists, so it is back as ${visible(used)}.`,
    );
  };
  const fetchEntry = async (name: string, kind: string) => {
    const archive = await archiveOf(name);
    const file = kind === 'file' ? (await unpack(archive))[0] : undefined;
    download(file?.content ?? archive, file ? name : `${name}.tar`);
  };
  return (
    <>
      <Path folder={folder} home={HOME} open={setFolder} />
      {error ? (
        <p class="error outcome" role="alert">
          {error}
        </p>
      ) : (
        <p class="outcome" role="status">
          {progress || summary(listing)}
        </p>
      )}
      <ul class="saved-files">
        {listing?.entries.map(({ name, kind, bytes: size }) => (
          <li key={name}>
            {kind === 'folder' ? (
              <button type="button" class="link" onClick={() => setFolder(`${folder}/${name}`)}>
                {visible(name)}/
              </button>
            ) : (
              <span>
                {visible(name)}, {bytes(size)}
              </span>
            )}
            <ActionButton
              onClick={() => restore(name).catch((failure: Error) => setError(failure.message))}
              aria-label={`Put back ${visible(name)}`}
            >
              Put back
            </ActionButton>
            <ActionButton
              class="quiet"
              onClick={() => fetchEntry(name, kind).catch((failure: Error) => setError(failure.message))}
              aria-label={`Download ${visible(name)}`}
            >
              Download
            </ActionButton>
          </li>
        ))}
      </ul>
    </>
  );
}

function summary(listing: SavedFolder | null): string {
  if (!listing) return 'Loading';
  if (!listing.total) return 'This folder is empty.';
  return listing.total > listing.entries.length
    ? `The first ${listing.entries.length} of ${listing.total} entries`
    : '';
}
