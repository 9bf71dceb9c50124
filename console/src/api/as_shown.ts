// Refuses an action if its record is no longer the one that the page showed.
//
// Requests about homes, snapshots, files, sharing and the deletion of templates take only a name, and a name can come back for
// another record while a dialog is open. A read just before the request narrows that gap to one round trip.
import { homePath } from '../state/homes';
import { parse, request } from './client';
import type { Home, Session, Snapshot, Template } from './types';

export function requireSession(session: Session): Promise<void> {
  return requireSame(`Session ${session.name}`, `/sessions/${session.name}`, session, ['id']);
}

/** `fields` are further facts that the user has relied on. */
export function requireHome(home: Home, ...fields: (keyof Home)[]): Promise<void> {
  return requireSame(`Home ${home.name}`, homePath(home), home, ['id', ...fields]);
}

export function requireTemplate(template: Template): Promise<void> {
  const path = `/templates/${template.name}`;
  return requireSame(`Template ${template.name}`, path, template, ['createdAt', 'updatedAt']);
}

export async function requireSnapshot(home: Home, { name, createdAt }: Snapshot): Promise<void> {
  const { saves } = await parse<{ saves: Snapshot[] }>(await request(homePath(home, '/history')));
  if (!saves.some((save) => save.name === name && save.createdAt === createdAt)) throw changed(`Snapshot ${name}`);
}

async function requireSame<T>(label: string, path: string, shown: T, fields: (keyof T)[]): Promise<void> {
  const current = await parse<T>(await request(path));
  if (fields.some((field) => current[field] !== shown[field])) throw changed(label);
}

function changed(label: string): Error {
  return new Error(`${label} has changed in the meantime, so nothing was done. Check it, and try again.`);
}
