// Copies a file or folder from a save into the home of a session. It arrives in a new folder, and then gets a name that is free.

import { request } from '../api/client';
import { holdTab } from '../leave';
import { runOnce } from './exec';

/** Creates the folder `$1` of the home and a new one in it, and prints that. */
const PREPARE = 'mkdir -p -- "$HOME/$1" && mktemp -d "$HOME/$1/.put-back.XXXXXX"';
/** Moves the entry `$2` from the folder `$1` to its parent, and prints its new name. `$3` and `$4` are its stem and extension. */
const MOVE = `cd -- "$1" || exit
for suffix in '' .restored .restored-2 .restored-3 .restored-4 .restored-5; do
  name=$3$suffix$4
  [ -e "../$name" ] || [ -L "../$name" ] || mv -n -- "$2" "../$name" || exit
  [ -e "$2" ] || [ -L "$2" ] || { printf %s "$name"; exit; }
done
echo "There are too many restored copies of $2. Delete or rename some." >&2; exit 1`;

/** Returns the name under which the entry is back. `folder` is relative to the home, and `archive` has the entry at its top. */
export async function putBack(session: string, folder: string, name: string, archive: Blob): Promise<string> {
  const shell = (script: string, ...words: string[]) => runOnce(session, ['sh', '-c', script, 'sh', ...words]);
  const staging = (await shell(PREPARE, folder)).trimEnd();
  const release = holdTab();
  try {
    await request(`/sessions/${session}/files?${new URLSearchParams({ path: staging })}`, {
      method: 'PUT',
      body: archive,
    });
    const [, stem = name, extension = ''] = /^(.+?)((?:\.tar)?\.[^.]*)$/s.exec(name) ?? [];
    return await shell(MOVE, staging, name, stem, extension);
  } finally {
    await shell('case $1 in */.put-back.??????) rm -rf -- "$1" ;; esac', staging).catch(() => {});
    release();
  }
}
