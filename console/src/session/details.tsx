// The first tab of a session: how to reach it, what it uses, its settings, and what happened to it.

import type { ComponentChildren } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import { requireSession } from '../api/as_shown';
import { poll, send, stale } from '../api/client';
import { reword } from '../api/page_words';
import type { Session, SessionUsage, TimelineEntry } from '../api/types';
import { go, to } from '../router';
import { isOperator, user } from '../state/login';
import { useQuery } from '../state/query';
import { findTemplate, sizeOf, titleOf } from '../template';
import { bytes, cores, quantity, withLocalTimes } from '../text';
import { ActionButton } from '../ui/action_button';
import { Chart } from '../ui/chart';
import { Field, Form } from '../ui/dialog';
import { Ago, Copy, Facts, Panel } from '../ui/show';
import { hasEnded, isGuest, isPage, isTcp, mayExec, open, type Port, portsOf, toolsOf } from './actions';
import { exitText } from './status';

const USAGE_INTERVAL_MS = 2_000;
/** Measurements in the charts: about five minutes. */
const SAMPLES = 100;

const ISOLATION: Record<string, string> = {
  none: 'none (shared machine)',
  sandbox: 'sandbox',
  container: 'container',
};

/** Returns the variables that the creator has set. The API gives their values only to the owner. */
function variablesOf(session: Session | null): [string, ComponentChildren][] {
  const { env = {}, secrets = {} } = session?.program ?? {};
  const isOwn = session?.user === user.value?.username;
  const facts: [string, ComponentChildren][] = [];
  for (const [name, value] of Object.entries(env)) facts.push([name, isOwn ? <code>{value}</code> : 'hidden']);
  for (const [name, secret] of Object.entries(secrets)) facts.push([name, `from secret ${secret}`]);
  return facts;
}

/** `more` is the answer to `GET /sessions/{name}`, with fields that lists and events omit. */
export function Details({ session, more }: { session: Session; more: Session | null }) {
  const isOwner = !isGuest(session);
  const isLive = !hasEnded(session);
  const ports = portsOf(session);
  const environment = variablesOf(more);
  const plainPorts = ports.filter((port) => !port.displayName || !isPage(port));
  return (
    <>
      {isLive && <Tools session={session} />}
      {more?.lastOutput && (
        <Panel title="Last output">
          <pre class="output" tabIndex={0}>
            {more.lastOutput}
          </pre>
        </Panel>
      )}
      {isOwner && session.programRuns && <Charts session={session} />}
      <div class="halves">
        <div>
          {isLive && plainPorts.length > 0 && (
            <Panel title="Ports">
              <ul class="rows">
                {plainPorts.map((port) => (
                  <PortRow session={session} port={port} address={port === ports[0] ? more?.status.url : null} />
                ))}
              </ul>
            </Panel>
          )}
          {isOwner && <Timeline session={session} />}
          {isOwner && isLive && ports.some(isPage) && <Sharing session={session} />}
        </div>
        <div>
          <About session={session} more={more} />
          {environment.length > 0 && (
            <Panel title="Environment variables">
              <Facts facts={environment} />
            </Panel>
          )}
        </div>
      </div>
      {isOperator.value && (
        <details>
          <summary>Program and report of the agent</summary>
          <pre class="panel output" tabIndex={0}>
            {JSON.stringify({ program: more?.program, agent: session.metadata }, null, 2)}
          </pre>
        </details>
      )}
    </>
  );
}

/** A button for each tool of the template, and the ways to a shell. */
function Tools({ session }: { session: Session }) {
  const tools = toolsOf(session);
  const hasShell = mayExec(session) && (tools.length > 0 || session.persistentHome);
  if (tools.length === 0 && !hasShell) return null;
  return (
    <section class="panel tools" aria-label="Tools">
      <div>
        {tools.map((port) => (
          <ActionButton class="primary" onClick={() => open(session, port)}>
            {port.displayName}
          </ActionButton>
        ))}
        {hasShell && (
          <button type="button" class="primary" onClick={() => go(to(['sessions', session.name, 'terminal']))}>
            Terminal
          </button>
        )}
      </div>
      {hasShell && <Copy text={`regent ssh ${session.name}`} />}
    </section>
  );
}

function Charts({ session }: { session: Session }) {
  const [samples, setSamples] = useState<(SessionUsage & { time: number })[]>([]);
  const [error, setError] = useState('');
  useEffect(() => {
    const add = (usage: SessionUsage) => {
      setSamples((samples) => [...samples, { ...usage, time: Date.now() }].slice(-SAMPLES));
      setError('');
    };
    return poll(stale(`/sessions/${session.name}/usage`), USAGE_INTERVAL_MS, add, (error) => setError(error.message));
  }, [session.name]);
  const points = (value: (usage: SessionUsage) => number) =>
    samples.map((sample) => ({ time: sample.time, value: value(sample) }));
  const { cpu, memory, disk } = session.resources;
  if (error) return <p class="attention warning">CPU and memory cannot be measured: {error}</p>;
  return (
    <section class="history" aria-label="Measured use">
      <Chart
        title="CPU cores"
        points={points((usage) => usage.cpuMillis / 1000)}
        format={cores}
        limit={quantity(cpu)}
      />
      <Chart title="Memory" points={points((usage) => usage.memoryBytes)} format={bytes} limit={quantity(memory)} />
      {samples.some((sample) => sample.diskBytes != null) && (
        <Chart
          title="Disk"
          points={points((usage) => usage.diskBytes ?? 0)}
          format={bytes}
          limit={quantity(claimSize(session) ?? disk) || undefined}
        />
      )}
      <Chart title="Processes" points={points((usage) => usage.processes)} />
    </section>
  );
}

function PortRow({ session, port, address }: { session: Session; port: Port; address: string | null | undefined }) {
  const number = port.containerPort;
  // Only root can listen on lower ports.
  const local = number < 1024 ? number + 10_000 : number;
  const forward = `regent session port-forward ${session.name} ${local === number ? '' : `${local}:`}${number}`;
  return (
    <li>
      <span>
        <strong>{port.name || 'Port'}</strong>{' '}
        <span class="muted">
          {number}, {isTcp(port) ? (port.appProtocol ?? 'http') : port.protocol}
        </span>
      </span>
      {isPage(port) && (
        <ActionButton class="link" onClick={() => open(session, port)} aria-label={`New tab for port ${number}`}>
          New tab
        </ActionButton>
      )}
      {address && <Copy text={address} />}
      {!isTcp(port) && <small>Only TCP ports open through Regent.</small>}
      {!isPage(port) && isTcp(port) && !isGuest(session) && (
        <>
          <Copy text={forward} />
          <small>Run this on your machine, then connect to 127.0.0.1:{local}.</small>
        </>
      )}
    </li>
  );
}

function About({ session, more }: { session: Session; more: Session | null }) {
  const agent = session.agentId;
  const template = findTemplate(session.template);
  // Guests do not get the name of a persistent home.
  const unnamedHome = session.persistentHome ? 'persistent' : 'temporary, ends with the session';
  return (
    <Panel title="About">
      <Facts
        facts={[
          ['Template', template ? titleOf(template) : session.template],
          ['Size', `${session.size ? `${session.size}: ` : ''}${sizeOf(session.resources)}`],
          ['Home', session.home ? <Home session={session} name={session.home} /> : unnamedHome],
          ['Files saved', more?.saveStatus ?? (more?.savedAt && <Ago time={more.savedAt} />)],
          ['Hibernates', session.idleTimeout ? `when unused for ${session.idleTimeout}` : 'on request'],
        ]}
      />
      <details>
        <summary>More facts</summary>
        <Facts
          facts={[
            ['Owner', session.user],
            ['Cores reserved', cores(quantity(session.resources.cpuRequest ?? session.resources.cpu))],
            ['Disk limit', session.resources.disk && bytes(quantity(session.resources.disk))],
            [
              'Claim',
              claimSize(session) && `Only ${bytes(quantity(claimSize(session)))}; Kubernetes cannot enlarge it`,
            ],
            ['Created', <Ago time={session.createdAt} />],
            ['Last activity', <Ago time={more?.status.lastActivity} />],
            ['Last exit', exitText(session.exit)],
            ['Isolation', ISOLATION[more?.isolation ?? '']],
            ['Agent', agent && (isOperator.value ? <a href={to(['agents', agent])}>{agent}</a> : agent)],
            [
              'Shared folders',
              session.folders
                ?.map(({ name, writable }) => `${name} (${writable ? 'writable' : 'read-only'}, not saved)`)
                .join(', '),
            ],
            ['Stops', session.stopAfter && `when paused for ${session.stopAfter}`],
            ['Ends after', session.maxSessionDuration ?? 'never'],
            ['Restarts', `${session.restarts ?? 0} (policy: ${session.restart})`],
            [
              'If its machine is lost',
              session.exclusive ? 'replace, and never run twice (exclusive)' : session.onHostLost,
            ],
            ['Image', more?.program?.image],
            ['Tags', session.tags.join(', ')],
          ]}
        />
      </details>
    </Panel>
  );
}

function Home({ session, name }: { session: Session; name: string }) {
  if (isGuest(session)) return <>{name} (persistent)</>;
  return (
    <>
      <a href={to(['homes'], { q: name })}>{name}</a> (persistent) ·{' '}
      <a href={to(['homes'], { q: name, session: session.name })}>Get a deleted file back</a>
    </>
  );
}

function Timeline({ session }: { session: Session }) {
  const entries = useQuery<{ entries: TimelineEntry[] }>(`/sessions/${session.name}/timeline`).data?.entries ?? [];
  return (
    <Panel title="Timeline">
      <ol class="timeline" tabIndex={0} aria-label="Events, newest first">
        {entries.toReversed().map(({ time, text }) => (
          <li>
            <Ago time={time} /> <span>{withLocalTimes(text)}</span>
          </li>
        ))}
      </ol>
    </Panel>
  );
}

function Sharing({ session }: { session: Session }) {
  /** Empties the form after each use. */
  const [round, setRound] = useState(0);
  const { users = [], groups = [] } = session.sharedWith ?? {};
  const guests = [...users.map((name) => ['user', name] as const), ...groups.map((name) => ['group', name] as const)];
  const change = async (action: string, kind: string, name?: string) => {
    const path = `/sessions/${session.name}/${action}?unchangedSince=${await requireSession(session)}`;
    await send('POST', path, { [kind]: name }).catch(reword({ [kind]: 'Name' }));
  };
  return (
    <Panel title="Sharing">
      <ul class="rows">
        {guests.map(([kind, name]) => (
          <li key={`${kind} ${name}`}>
            <span>
              <strong>{name}</strong> <span class="muted">{kind}</span>
            </span>
            <ActionButton
              class="link"
              onClick={() => change('unshare', kind, name)}
              aria-label={`Remove ${kind} ${name}`}
            >
              Remove
            </ActionButton>
          </li>
        ))}
        <li>
          <Form
            key={round}
            action="Share"
            submit={({ kind, guest }) => change('share', kind!, guest)}
            onDone={() => setRound(round + 1)}
          >
            <small>
              Guests can do everything that the pages of this session offer, with your files. They find it in their
              console.
            </small>
            <div class="columns">
              <Field label="Share with" name="kind" options={['user', 'group']} />
              <Field label="Name" name="guest" required />
            </div>
          </Form>
        </li>
      </ul>
    </Panel>
  );
}

/** Returns the size of the session's claim in Kubernetes, if that is below its disk limit. */
function claimSize({ metadata }: Session): string | undefined {
  return (metadata as { claimSize?: string } | null)?.claimSize;
}
