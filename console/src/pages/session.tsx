// One session: its state and settings, log, terminal, files and desktop.
import { useEffect, useState } from 'preact/hooks';
import { ApiProblem, read } from '../api/client';
import type { Session } from '../api/types';
import { isChosen, place, to } from '../router';
import { SessionButtons, desktopPort, hasEnded } from '../session/actions';
import { Desktop } from '../session/desktop';
import { Files } from '../session/files';
import { Log } from '../session/log';
import { exitText, reasonOf, stateOf } from '../session/status';
import { Terminal, preload } from '../session/terminal';
import { sessions } from '../state/live';
import { isOperator } from '../state/login';
import { Ago, Facts, Heading, Panel, State } from '../ui/show';

/** A session as returned by `GET /sessions/{name}`, with fields that lists and events omit. */
type FullSession = Session & {
  image?: string | null;
  command?: string[];
  args?: string[];
  env?: Record<string, string>;
  lastOutput?: string | null;
};

export function SessionPage({ name }: { name: string }) {
  const listed = sessions.all.value.find((session) => session.name === name);
  const [details, setDetails] = useState<FullSession | null>(null);
  const [error, setError] = useState('');
  useEffect(() => {
    const stop = new AbortController();
    read<FullSession>(`/sessions/${encodeURIComponent(name)}`, stop.signal).then(
      (session) => (setDetails(session), setError('')),
      (failure) => failure instanceof ApiProblem && setError(failure.message),
    );
    return () => stop.abort();
  }, [name, listed?.updatedAt]);
  useEffect(preload, []);

  const session = listed ?? details;
  if (!session) return <Heading title={name} note={error || 'Loading'} />;
  const tab = place.value.path[2] ?? 'details';
  const vnc = desktopPort(session);
  const isLive = !hasEnded(session);
  // These tabs start programs or take the keyboard, so a link from another site must not open them.
  const needsClick = isLive && ['terminal', 'files', 'desktop'].includes(tab) && !isChosen.value;
  const isActive = isLive && !needsClick;
  const tabs = [
    ['details', 'Details'],
    ['log', 'Log'],
    ...(isLive ? [['terminal', 'Terminal'], ['files', 'Files']] : []),
    ...(isLive && vnc !== null ? [['desktop', 'Desktop']] : []),
  ];
  return (
    <>
      <Heading title={name} note={<><State value={stateOf(session)} /> {reasonOf(session)}</>}>
        <SessionButtons session={session} />
      </Heading>
      <nav class="tabs" aria-label="Parts of the session">
        {tabs.map(([id, title]) => (
          <a href={to(['sessions', name, id!])} aria-current={id === tab ? 'page' : undefined}>{title}</a>
        ))}
      </nav>
      {tab === 'log' && <Log session={name} />}
      {needsClick && (
        <p class="empty">
          This session belongs to {session.user}.{' '}
          <button type="button" onClick={() => (isChosen.value = true)}>Connect</button>
        </p>
      )}
      {tab === 'terminal' && isActive && <Terminal session={session} />}
      {tab === 'files' && isActive && <Files session={session} />}
      {/* The desktop reconnects by itself, which would wake the session. */}
      {tab === 'desktop' && isActive && vnc !== null && (
        session.state === 'hibernating' || session.state === 'hibernated'
          ? <p>Wake the session to see its desktop.</p>
          : <Desktop session={name} port={vnc} />
      )}
      {tab === 'details' && <Details session={session} more={details} />}
    </>
  );
}

function Details({ session, more }: { session: Session; more: FullSession | null }) {
  const { resources } = session;
  const command = [...(more?.command ?? []), ...(more?.args ?? [])].join(' ');
  const environment = Object.entries(more?.env ?? {});
  const agent = session.agentId;
  return (
    <>
      {session.filesKeptUntil && !session.persistentHome && (
        <p>
          The files of this session are kept until {new Date(session.filesKeptUntil).toLocaleString()}. Restart continues with
          them; Stop deletes them now.
        </p>
      )}
      {more?.lastOutput && (
        <Panel title="Last output">
          <pre class="output" tabIndex={0}>{more.lastOutput}</pre>
        </Panel>
      )}
      <Panel title="Settings">
        <Facts
          facts={[
            ['Template', session.template],
            ['User', session.user],
            ['Agent', agent && (isOperator.value ? <a href={to(['agents', agent])}>{agent}</a> : agent)],
            ['CPU and memory', `${resources.cpu ?? '–'}, ${resources.memory ?? '–'}`],
            ['Created', <Ago time={session.createdAt} />],
            ['Last change', <Ago time={session.updatedAt} />],
            ['Hibernates when unused for', session.idleTimeout ?? 'never'],
            ['Stops after', session.maxSessionDuration ?? 'never'],
            ['Home directory', session.persistentHome ? 'kept' : 'deleted with the session'],
            ['Restart policy', session.restart],
            ['If its machine is lost', session.exclusive ? 'replace, and never run twice (exclusive)' : session.onHostLost],
            ['Tags', session.tags.join(', ')],
            ['Image', more?.image],
            ['Command', command && <code>{command}</code>],
            ['Starts', String(session.generation)],
            ['Restarts', String(session.restarts ?? 0)],
            ['Last exit', exitText(session.exit)],
          ]}
        />
      </Panel>
      {environment.length > 0 && (
        <Panel title="Environment variables">
          <Facts facts={environment.map(([name, value]) => [name, <code>{value}</code>])} />
        </Panel>
      )}
      <Panel title="Reported by the agent">
        <pre class="output" tabIndex={0}>{JSON.stringify(session.metadata, null, 2)}</pre>
      </Panel>
    </>
  );
}
