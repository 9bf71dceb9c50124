// Lists and changes the files of a session with shell scripts. They work with busybox and coreutils.
//
// Names reach a script only as arguments. Paths in the home are relative to it, because the home can have another path after the
// session has moved to another agent.
import { requireSession } from '../api/as_shown';
import type { Session } from '../api/types';
import { visible } from '../text';
import { runOnce, runReadOnly } from './exec';

/** Path of the home directory. */
export const HOME = '.';

/** Starts each script: stores the path of the home, and changes to the folder `$1`. */
const ENTER = `cd -- "\${HOME:-.}" && home=$PWD || exit
cd -- "$1" 2> /dev/null || { echo "This folder no longer exists, or you may not open it." >&2; exit 1; }`;
/**
 * Prints four parts, separated by NUL: the home, the folder, a record for each entry, and the links to folders. A name can contain
 * a line break but no slash, so each record ends with one.
 */
const LIST = `printf '%s\\0%s\\0' "$home" "$PWD"
set -- ./.[!.]* ./..?* ./*
stat -c '%f %s %Y %n/' "$@" 2> /dev/null
printf '\\0'
for entry; do [ -L "$entry" ] && [ -d "$entry" ] && printf '%s/' "\${entry#./}"; done
exit 0`;
const REQUIRE_ENTRY = '[ -e "./$2" ] || [ -L "./$2" ] || { printf "%s no longer exists." "$2" >&2; exit 1; }';
/** Requires that the last argument is a free name. */
const REQUIRE_FREE = `for name; do :; done
[ ! -e "./$name" ] && [ ! -L "./$name" ] || { printf "%s exists already. Choose another name." "$name" >&2; exit 1; }`;
const RESOLVE =
  '[ -e "./$2" ] || { printf "%s or its target no longer exists." "$2" >&2; exit 1; }; readlink -f "./$2"';

/** Bits of `%f` that contain the type, and two of the types. */
const TYPE_MASK = 0xf000;
const FOLDER = 0x4000;
const LINK = 0xa000;

export interface Entry {
  name: string;
  /** True also for a link to a folder. */
  isFolder: boolean;
  isLink: boolean;
  size: number;
  /** Null if the time is out of range. */
  changed: string | null;
}

export interface Listing {
  /** Absolute paths at the time of the listing. */
  home: string;
  folder: string;
  entries: Entry[];
}

export async function list(session: Session, folder: string): Promise<Listing> {
  return parseList(await runReadOnly(session.name, command(LIST, folder)));
}

/** Returns the absolute path of an entry, or of the target of a link. */
export async function resolve(session: Session, folder: string, name: string): Promise<string> {
  return (await runReadOnly(session.name, command(RESOLVE, folder, name))).replace(/\n$/, '');
}

export async function createFolder(session: Session, folder: string, name: string): Promise<void> {
  checkName(name);
  await change(session, command(`${REQUIRE_FREE}\nmkdir "./$2"`, folder, name));
}

export async function rename(session: Session, folder: string, name: string, newName: string): Promise<void> {
  checkName(newName);
  await change(session, command(`${REQUIRE_ENTRY}\n${REQUIRE_FREE}\nmv -n "./$2" "./$3"`, folder, name, newName));
}

/** Deletes a file, a folder with its content, or a link without its target. */
export async function remove(session: Session, folder: string, { name, isFolder, isLink }: Entry): Promise<void> {
  // Without `-r`, a folder that has replaced the file in the meantime stays.
  const flags = isFolder && !isLink ? '-rf' : '-f';
  await change(session, command(`${REQUIRE_ENTRY}\nrm ${flags} "./$2"`, folder, name));
}

/** Converts an absolute path into one that the functions above take. */
export function portable(path: string, home: string): string {
  const isInHome = `${path}/`.startsWith(`${home}/`);
  return isInHome ? HOME + path.slice(home.length) : path;
}

/** Parses the output of `LIST`. */
export function parseList(output: string): Listing {
  const [home = '', folder = '', records = '', links = ''] = output.split('\0');
  const linksToFolders = new Set(links.split('/'));
  const entries: Entry[] = [];
  for (const [, mode, size, time, name = ''] of records.matchAll(/([0-9a-f]+) (\d+) (-?\d+) \.\/([^/]+)\/\n/g)) {
    const type = parseInt(mode!, 16) & TYPE_MASK;
    entries.push({
      name,
      isFolder: type === FOLDER || linksToFolders.has(name),
      isLink: type === LINK,
      size: Number(size),
      changed: new Date(Number(time) * 1000).toJSON(),
    });
  }
  return { home, folder, entries };
}

function checkName(name: string): void {
  if (name.includes('/')) throw new Error('A name cannot contain a slash.');
  if (['', '.', '..'].includes(name)) throw new Error(`"${visible(name)}" is not a name. Choose another one.`);
}

async function change(session: Session, words: string[]): Promise<void> {
  await requireSession(session);
  await runOnce(session.name, words);
}

function command(script: string, folder: string, ...names: string[]): string[] {
  return ['sh', '-c', `${ENTER}\n${script}`, 'sh', folder, ...names];
}
