// Actions on a session, and the rules when they are possible.

import { useState } from 'preact/hooks';
import { send } from '../api/client';
import { reword } from '../api/page_words';
import type { Session, Template } from '../api/types';
import { go, to } from '../router';
import { isOperator, user } from '../state/login';
import { findTemplate, SizeField } from '../template';
import { withLocalTimes } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask, attempt, FormDialog } from '../ui/dialog';
import { stateOf } from './status';

export type Port = NonNullable<Template['manifest']['spec']['ports']>[number] & {
  missingProgram?: string | null;
};

const FINAL: readonly string[] = ['terminated', 'failed', 'lost'];
const RESTARTABLE: readonly string[] = ['running', 'hibernated', 'restarting'];
/** Explains what happens to the files that a restart leaves behind. */
const KEPT = {
  fromSave:
    'If its old machine returns, the later changes become a snapshot. Until then, the old program may still run.',
  emptyHome: 'Its old home stays on the page Homes, which shows for how long.',
};

export function hasEnded(session: Session): boolean {
  return FINAL.includes(session.state);
}

/**
 * Returns whether lists show the session by default. A lost one, and a failed one with a persistent home, stay until their owner
 * restarts or deletes them.
 */
export function isCurrent(session: Session): boolean {
  if (!hasEnded(session)) return true;
  if (session.deleted) return false;
  return session.state === 'lost' || (session.state === 'failed' && session.persistentHome);
}

export function canRestart(session: Session): boolean {
  return hasEnded(session) ? !session.deleted : session.programRuns || RESTARTABLE.includes(session.state);
}

/** Hibernation also cancels a wake that waits for room. */
export function canHibernate(session: Session): boolean {
  return stateOf(session) === 'running' || (session.state === 'waking' && Boolean(session.sleep));
}

export function canDelete(session: Session): boolean {
  return hasEnded(session) ? !session.deleted : session.state !== 'terminating';
}

/** Returns whether the user may only open the pages of the session. */
export function isGuest(session: Session): boolean {
  return !isOperator.value && session.user !== user.value?.username;
}

export function mayExec(session: Session): boolean {
  return isOperator.value || (!isGuest(session) && specOf(session)?.allowExec !== false);
}

/** Returns the ports, the main one first. A session that is newer than the page has those of its template. */
export function portsOf(session: Session): Port[] {
  return session.ports ?? specOf(session)?.ports ?? [];
}

/** Returns the ports that have a button, and whose programs are installed. */
export function toolsOf(session: Session): Port[] {
  return portsOf(session).filter((port) => port.displayName && isPage(port) && !port.missingProgram);
}

export function isTcp(port: Port): boolean {
  return (port.protocol || 'TCP').toUpperCase() === 'TCP';
}

/** Returns whether a browser can show the port. */
export function isPage(port: Port): boolean {
  return port.appProtocol !== 'tcp' && isTcp(port);
}

/** Returns the port of the remote desktop, or null if the template has none. Port 0 is the main port. */
export function desktopPort(session: Session): number | null {
  const spec = specOf(session);
  // `http` means that the program serves its own viewer, which opens in a tab.
  if (!spec?.vnc?.enabled || spec.vnc.protocol === 'http') return null;
  return spec.vnc.port === spec.ports?.[0]?.containerPort ? 0 : (spec.vnc.port ?? 0);
}

/** Opens the session: a remote desktop in this page, everything else in a new tab. */
export async function open(session: Session, port?: Port): Promise<void> {
  const isMain = !port || port === portsOf(session)[0];
  // A browser cannot show the main port then.
  if (isMain && desktopPort(session) === 0) return go(to(['sessions', session.name, 'desktop']));
  // Browsers allow a new tab only during the click.
  const tab = window.open('about:blank');
  const isOpen = await attempt(async () => {
    const link = await linkTo(session.name, isMain ? undefined : port.containerPort);
    if (!tab) throw new Error('The browser blocked the new tab. Allow pop-ups for this page.');
    // Programs in sessions are not trusted.
    tab.opener = null;
    tab.location.href = link;
  });
  if (!isOpen) tab?.close();
}

/** Returns a link that gives this browser access to a port of a session. */
export async function linkTo(name: string, port?: number): Promise<string> {
  const { url } = await send<{ url: string }>('POST', `/sessions/${encodeURIComponent(name)}/open`, { port });
  if (!/^https?:\/\//.test(url)) throw new Error('The node returned an address that is not a web page.');
  return url;
}

function hibernate(session: Session): Promise<unknown> {
  return change('PUT', session, '/hibernate');
}

function wake(session: Session): Promise<unknown> {
  return change('PUT', session, '/wake');
}

async function restart(session: Session): Promise<void> {
  const text = `This ends the program of session ${session.name} and starts it again. Its address and home directory are kept.`;
  if (hasEnded(session) || (await ask('Restart this session?', text, 'Restart session'))) {
    await change('POST', session, '/restart');
  }
}

/** Shows the advice of the server, with its button. */
export function NextAction({ session, next }: { session: Session; next: NonNullable<Session['next']> }) {
  const { request, label } = next;
  const explanation = withLocalTimes(next.explanation);
  const perform = async (): Promise<unknown> => {
    if (request === 'wake') return wake(session);
    const leavesFiles = request === 'fromSave' || request === 'emptyHome';
    if (leavesFiles && !(await ask(`${label}?`, `${explanation} ${KEPT[request]}`, 'Continue'))) return;
    return change('POST', session, '/restart', request === 'restart' ? {} : { [request]: true });
  };
  return (
    <section class={`attention next ${request === 'wake' ? 'calm' : 'warning'}`} aria-label="Next step">
      <p>{explanation}</p>
      {label && request !== 'none' && (
        <ActionButton class="primary" onClick={perform}>
          {label}
        </ActionButton>
      )}
    </section>
  );
}

function Update({ session }: { session: Session }) {
  /** The session at the time when the dialog opened. */
  const [named, setNamed] = useState<Session | null>(null);
  const template = findTemplate(session.template);
  if (!template) return null;
  const submit = ({ size }: Record<string, string>) =>
    change('POST', named!, '/restart', { update: true, ...(size && { size }) });
  return (
    <>
      <button type="button" onClick={() => setNamed(session)} aria-label={`Update ${session.name}`}>
        Update
      </button>
      {named && (
        <FormDialog title="Update this session?" action="Update session" submit={submit} onClose={() => setNamed(null)}>
          <p>
            This ends the program of session {session.name} and starts it with the current template. Its address and
            home directory are kept.
          </p>
          <SizeField template={template} placeholder="unchanged" />
        </FormDialog>
      )}
    </>
  );
}

async function remove(session: Session): Promise<void> {
  if (await ask('Delete this session?', deleteText(session), 'Delete session')) {
    await change('DELETE', session);
  }
}

export function deleteText(session: Session): string {
  const effect = hasEnded(session)
    ? `Session ${session.name} cannot be restarted afterwards.`
    : `This ends the program of session ${session.name} for good.`;
  return `${effect} ${session.home ? `Its persistent home ${session.home} is kept.` : 'Its temporary home goes to the trash for up to 7 days, unless it was created with "Keep the home directory: no".'}`;
}

/** The buttons that the state of the session allows. On its page, `NextAction` wakes it, or restarts it after its end. */
export function SessionButtons({ session, inRow }: { session: Session; inRow?: boolean }) {
  const state = stateOf(session);
  const [main] = portsOf(session);
  const isReachable = main && !hasEnded(session) && state !== 'terminating' && state !== 'unreachable';
  // Each tool has its own button on the page of the session.
  const hasPage = isReachable && !main.displayName && (isPage(main) || desktopPort(session) === 0);
  const opener = hasPage && (
    <ActionButton class="primary" onClick={() => open(session)} aria-label={`Open ${session.name}`}>
      Open
    </ActionButton>
  );
  if (isGuest(session)) return <>{opener}</>;
  return (
    <>
      {opener}
      {isReachable && !opener && inRow && (
        <button
          type="button"
          class="primary"
          onClick={() => go(to(['sessions', session.name]))}
          aria-label={`Connect to ${session.name}`}
        >
          Connect
        </button>
      )}
      {canHibernate(session) && (
        <ActionButton onClick={() => hibernate(session)} aria-label={`Hibernate ${session.name}`}>
          Hibernate
        </ActionButton>
      )}
      {state === 'hibernated' && inRow && (
        <ActionButton onClick={() => wake(session)} aria-label={`Wake ${session.name}`}>
          Wake
        </ActionButton>
      )}
      {canRestart(session) && Boolean(inRow) === hasEnded(session) && (
        <ActionButton onClick={() => restart(session)} aria-label={`Restart ${session.name}`}>
          Restart
        </ActionButton>
      )}
      {canRestart(session) && !inRow && <Update session={session} />}
      {canDelete(session) && (
        <ActionButton onClick={() => remove(session)} aria-label={`Delete ${session.name}`}>
          Delete
        </ActionButton>
      )}
    </>
  );
}

function specOf(session: Session) {
  return findTemplate(session.template)?.manifest.spec;
}

/** Sends a request about a session. The id protects a later session with this name. */
export function change(method: string, session: Session, action = '', body?: object): Promise<unknown> {
  return send(method, `/sessions/${session.name}${action}?id=${session.id}`, body).catch(reword());
}
