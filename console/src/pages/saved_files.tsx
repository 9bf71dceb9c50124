// The files in one save of a home: lists its folders, and downloads a file or folder.
import { useEffect, useState } from 'preact/hooks';
import { request } from '../api/client';
import type { Home, SavedFolder } from '../api/types';
import { MAX_DOWNLOAD, Path } from '../session/files';
import { receive, unpack } from '../session/tar';
import { homePath } from '../state/homes';
import { bytes, visible } from '../text';
import { download } from '../ui/download';

/** Stands for the home in `folder`. */
const HOME = '/home';

export function SavedFiles({ home, snapshot }: { home: Home; snapshot: string }) {
  const [folder, setFolder] = useState(HOME);
  const [listing, setListing] = useState<SavedFolder | null>(null);
  const [error, setError] = useState('');
  const address = (action: string, path: string) =>
    homePath(home, action, { snapshot, path: path.slice(HOME.length + 1) });

  useEffect(() => {
    let isShown = true;
    setListing(null);
    setError('');
    request(address('/files', folder))
      .then((response) => response.json())
      .then((found: SavedFolder) => isShown && setListing(found))
      .catch((failure: Error) => isShown && setError(failure.message));
    return () => {
      isShown = false;
    };
  }, [home.id, snapshot, folder]);

  const fetchEntry = async (name: string, kind: string) => {
    const archive = await receive((await request(address('/export', `${folder}/${name}`))).body!, MAX_DOWNLOAD);
    const file = kind === 'file' ? (await unpack(archive))[0] : undefined;
    download(file?.content ?? archive, file ? name : `${name}.tar`);
  };
  return (
    <>
      <Path folder={folder} home={HOME} open={setFolder} />
      {error ? (
        <p class="error" role="alert">
          {error}
        </p>
      ) : (
        <p role="status">{summary(listing)}</p>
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
            <button
              type="button"
              onClick={() => fetchEntry(name, kind).catch((failure: Error) => setError(failure.message))}
              aria-label={`Download ${visible(name)}`}
            >
              Download
            </button>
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
