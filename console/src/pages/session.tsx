// One session: its details, log, terminal, files and desktop.

import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { inPageWords } from '../api/page_words';
import type { Session } from '../api/types';
import { choose, isChosen, place, to } from '../router';
import { desktopPort, hasEnded, isGuest, mayExec, NextAction, SessionButtons } from '../session/actions';
import { Desktop } from '../session/desktop';
import { Details } from '../session/details';
import { Files } from '../session/files';
import { Log } from '../session/log';
import { noteOf, stateOf } from '../session/status';
import { Terminal } from '../session/terminal';
import { sessions } from '../state/live';
import { user } from '../state/login';
import { useQuery } from '../state/query';
import { TemplateIcon } from '../template';
import { capitalised, withLocalTimes } from '../text';
import { fullTime, Heading, State } from '../ui/show';

/** These tabs start programs or take the keyboard, so a link from another site must not open them. */
const INTERACTIVE = ['terminal', 'files', 'desktop'];
/** Only the leader knows the last activity, which is no change of the log. */
const PACE = { everyMs: 10_000 };

export function SessionPage({ name }: { name: string }) {
  const listed = sessions.all.value.find((session) => session.name === name);
  const { data: details = null, error } = useQuery<Session>(`/sessions/${encodeURIComponent(name)}`, PACE);
  /** Tabs that stay alive while another one is shown. */
  const [opened] = useState(() => new Set<string>());

  const current = details?.id === listed?.id ? details : null;
  const session = listed ? { ...listed, ports: current?.ports ?? listed.ports } : details;
  if (!session) return <Heading title={name} note={error?.message ?? 'Loading'} />;
  const vnc = desktopPort(session);
  const isLive = !hasEnded(session);
  const wanted = place.value.path[2] ?? '';
  const tabs: Record<string, ComponentChildren> = { details: <Details session={session} more={details} /> };
  if (!isGuest(session)) tabs.log = <Log session={name} />;
  if (isLive && mayExec(session)) {
    tabs.terminal = <Terminal session={session} focused={wanted === 'terminal' && isChosen.value} />;
    tabs.files = <Files session={session} shown={wanted === 'files'} />;
  }
  if (isLive && vnc !== null && !isGuest(session)) {
    // The desktop reconnects automatically, which would wake the session.
    const isAsleep = session.state === 'hibernating' || session.state === 'hibernated';
    tabs.desktop = isAsleep ? (
      <p class="empty">Wake the session to see its desktop.</p>
    ) : (
      <Desktop session={name} port={vnc} />
    );
  }
  const tab = Object.hasOwn(tabs, wanted) ? wanted : 'details';
  // Hidden tabs start no new shell after a wake or restart, and a hidden desktop would only cause traffic.
  for (const id of INTERACTIVE) if (id !== tab && (id === 'desktop' || !session.programRuns)) opened.delete(id);
  if (isChosen.value || !INTERACTIVE.includes(tab)) opened.add(tab);
  return (
    <>
      <Heading
        title={name}
        note={
          <>
            <State value={stateOf(session)} /> {withLocalTimes(inPageWords(noteOf(session)))}
          </>
        }
        icon={<TemplateIcon name={session.template} size="large" />}
      >
        <SessionButtons session={session} />
      </Heading>
      {details?.next && details.state === session.state && <NextAction session={session} next={details.next} />}
      {session.outdated && isLive && !isGuest(session) && (
        <p class="attention calm">
          The template of this session, or its rights to shared folders, have changed. Update applies that.
        </p>
      )}
      {session.drainDeadline && (
        <p class="attention warning">
          Agent {session.agentId} is being drained. This session ends or moves at{' '}
          <strong>{fullTime(session.drainDeadline)}</strong>.{' '}
          {session.onHostLost === 'replace' && !session.home
            ? 'Unless its home is saved, it moves with an empty one, and its files stay on that agent for 24 hours.'
            : 'Its files are kept.'}
        </p>
      )}
      {session.filesKeptUntil && !isGuest(session) && (
        <p class="attention warning">
          The files of this session are kept until <strong>{fullTime(session.filesKeptUntil)}</strong>. Restart
          continues with them; Delete removes them now.
        </p>
      )}
      <nav class="tabs" aria-label="Parts of the session">
        {Object.keys(tabs).map((id) => (
          <a href={to(['sessions', name, id])} aria-current={id === tab ? 'page' : undefined}>
            {capitalised(id)}
          </a>
        ))}
      </nav>
      {!opened.has(tab) && (
        <p class="empty">
          {session.user === user.value?.username
            ? 'This tab connects when you ask.'
            : `This session belongs to ${session.user}.`}{' '}
          <button type="button" onClick={choose}>
            Connect
          </button>
        </p>
      )}
      {Object.entries(tabs).map(
        ([id, content]) =>
          opened.has(id) && (
            <div key={id} class={id === tab ? '' : 'away'}>
              {content}
            </div>
          ),
      )}
    </>
  );
}
