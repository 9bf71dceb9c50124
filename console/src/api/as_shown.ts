// Refuses an action if its record is no longer the one that the page showed.
//
// A name can come back for another record while a dialog is open. Each function compares the facts that the user has relied on,
// and returns the revision at which they were the same. As `unchangedSince`, it covers the time until the request is applied.
import { homePath } from '../state/homes';
import { parse, readAll, request, revisionOf } from './client';
import type { Home, Secret, Session, Snapshot, Template } from './types';

export function requireSession(session: Session): Promise<number> {
  return requireSame(`Session ${session.name}`, `/sessions/${session.name}`, session, ['id']);
}

/** `fields` are further facts that the user has relied on. */
export function requireHome(home: Home, ...fields: (keyof Home)[]): Promise<number> {
  return requireSame(`Home ${home.name}`, homePath(home), home, ['id', ...fields]);
}

export function requireTemplate(template: Template): Promise<number> {
  const path = `/templates/${template.name}`;
  return requireSame(`Template ${template.name}`, path, template, ['createdAt', 'updatedAt']);
}

export async function requireSnapshot(home: Home, { name, createdAt }: Snapshot): Promise<number> {
  const response = await request(homePath(home, '/history'));
  const { saves } = await parse<{ saves: Snapshot[] }>(response);
  if (!saves.some((save) => save.name === name && save.createdAt === createdAt)) throw changed(`Snapshot ${name}`);
  return revisionOf(response);
}

/** Without `shown`, there must be no secret of this name. */
export async function requireSecret(scope: string, name: string, shown?: Secret): Promise<number> {
  const { body, revision } = await readAll<Secret>(`/secrets?scope=${scope}`, 'secrets');
  const current = body.find((secret) => secret.name === name);
  if (current && !shown) throw new Error(`Secret ${name} exists already. Choose another name, or change that secret.`);
  if (current?.updatedAt !== shown?.updatedAt) throw changed(`Secret ${name}`);
  return revision;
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
