// Refuses an action if its record is no longer the one that the page showed.
//
// Requests about homes, snapshots, files and sharing take only a name, and a name can come back for
// another record while a dialog is open. A read just before the request narrows that gap to one round trip.
import { homePath } from '../state/homes';
import { parse, request, revisionOf } from './client';
import type { Home, Session, Snapshot, Template } from './types';

export function requireSession(session: Session): Promise<number> {
  return requireSame(`Session ${session.name}`, `/sessions/${session.name}`, session, ['id']);
}

/** `fields` are further facts that the user has relied on. */
export function requireHome(home: Home, ...fields: (keyof Home)[]): Promise<number> {
  return requireSame(`Home ${home.name}`, homePath(home), home, ['id', ...fields]);
}

/** Returns the revision at which it was the same, for `unchangedSince`. */
export function requireTemplate(template: Template): Promise<number> {
  const path = `/templates/${template.name}`;
  return requireSame(`Template ${template.name}`, path, template, ['createdAt', 'updatedAt']);
}

export async function requireSnapshot(home: Home, { name, createdAt }: Snapshot): Promise<void> {
  const { saves } = await parse<{ saves: Snapshot[] }>(await request(homePath(home, '/history')));
  if (!saves.some((save) => save.name === name && save.createdAt === createdAt)) throw changed(`Snapshot ${name}`);
}

async function requireSame<T>(label: string, path: string, shown: T, fields: (keyof T)[]): Promise<number> {
  const response = await request(path);
  const current = await parse<T>(response);
  if (fields.some((field) => current[field] !== shown[field])) throw changed(label);
  return revisionOf(response);
}

function changed(label: string): Error {
  return new Error(`${label} has changed in the meantime, so nothing was done. Check it, and try again.`);
}
