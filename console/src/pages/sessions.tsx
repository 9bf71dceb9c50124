// The list of sessions: those of the user, or all for operators.
import { useState } from 'preact/hooks';
import type { Session } from '../api/types';
import { place, to } from '../router';
import { hasEnded, isCurrent, SessionButtons } from '../session/actions';
import { BulkActions } from '../session/bulk';
import { SharedSessions } from '../session/cards';
import { drainedOf, noteOf, rankOf, stateOf } from '../session/status';
import { sessions } from '../state/live';
import { isOperator } from '../state/login';
import { TemplateIcon } from '../template';
import { plural } from '../text';
import { Choice, matchesSearch, Search } from '../ui/filters';
import { Ago, fullTime, Heading, State, TimeLeft } from '../ui/show';
import { type Column, ICON, Lines, Table } from '../ui/table';

export const SESSION_STATES = [
  'pending',
  'starting',
  'running',
  'unreachable',
  'hibernating',
  'hibernated',
  'waking',
  'restarting',
  'terminating',
  'terminated',
  'failed',
  'lost',
] as const;

const COLUMNS: Column<Session>[] = [
  {
    title: 'Name',
    text: (session) => [session.name, session.template],
    show: ({ name, template }) => (
      <div class="titled">
        <TemplateIcon name={template} size="small" />
        <div>
          <Lines lines={[<a href={to(['sessions', name])}>{name}</a>, template]} />
        </div>
      </div>
    ),
    extra: ICON,
    class: 'name',
  },
  { title: 'State', show: (session) => <State value={stateOf(session)} />, by: rankOf },
  { title: 'User', text: (session) => session.user, class: 'wide operator' },
  { title: 'Home', text: (session) => session.home ?? 'temporary', show: homeOf, class: 'wide' },
  { title: 'Agent', text: (session) => session.agentId, class: 'wide operator' },
  {
    title: 'Created',
    show: (session) => <Ago time={session.createdAt} />,
    by: (session) => session.createdAt,
    class: 'wide age',
  },
  { title: 'Actions', show: (session) => <SessionButtons session={session} inRow />, class: 'buttons three' },
];
/** The column of the state, after those of the selection and the name. */
const RUNNING_FIRST = { column: 2, descending: false };
/** Drained sessions that the warning lists by name. */
const NAMED = 5;

export function Sessions() {
  const { query } = place.value;
  const state = query.get('state') ?? '';
  const all = sessions.all.value;
  const found = all.filter((session) =>
    matchesSearch(session.name, session.user, session.template, session.agentId, session.reason, ...session.tags),
  );
  const shown = found.filter((session) => hasState(session, state));
  const hidden = state ? [] : found.filter((session) => !isCurrent(session));
  const failed = hidden.filter((session) => session.state !== 'terminated').length;
  const note = (
    <>
      {count(shown.length, all.length - hidden.length)}
      {hidden.length > 0 && (
        <>
          {' · '}
          <a href={to(['sessions'], { ...Object.fromEntries(query), state: 'all' })}>
            Show {hidden.length.toLocaleString('en')} ended{failed > 0 && ` (${failed.toLocaleString('en')} failed)`}
          </a>
        </>
      )}
    </>
  );
  const empty = query.size ? 'No session matches.' : 'No session runs. Start one from the catalogue.';
  return (
    <>
      <Heading title="Sessions" note={note}>
        <Search label="Search sessions" />
        <Choice label="State" name="state" all="Not ended" options={['all', 'ended', ...SESSION_STATES]} />
        <a class="button primary" href={to(['new'])}>
          New session
        </a>
      </Heading>
      <SharedSessions />
      <Drains sessions={drainedOf(shown)} />
      <SessionTable sessions={shown} empty={sessions.complete.value ? empty : 'Loading'} />
    </>
  );
}

export function SessionTable(props: { sessions: readonly Session[]; empty: string }) {
  const [names, setNames] = useState<ReadonlySet<string>>(new Set());
  // Actions never apply to sessions that a filter hides.
  const selected = props.sessions.filter((session) => names.has(session.name));
  const isAll = selected.length === props.sessions.length;
  const select = (names: string[]) => setNames(new Set(names));
  const toggle = (name: string) =>
    select(names.has(name) ? [...names].filter((other) => other !== name) : [...names, name]);
  const selection: Column<Session> = {
    title: (
      <input
        type="checkbox"
        aria-label="Select all"
        checked={isAll}
        indeterminate={selected.length > 0 && !isAll}
        onChange={() => select(isAll ? [] : props.sessions.map((session) => session.name))}
      />
    ),
    show: ({ name }) => (
      <input type="checkbox" aria-label={`Select ${name}`} checked={names.has(name)} onChange={() => toggle(name)} />
    ),
    class: 'select',
  };
  const columns = COLUMNS.map((column) =>
    column.class?.includes('operator') && !isOperator.value ? { ...column, class: 'hidden' } : column,
  );
  return (
    <>
      <Table
        label="Sessions"
        records={props.sessions}
        columns={[selection, ...columns]}
        keyOf={(session) => session.name}
        open={(session) => to(['sessions', session.name])}
        note={noteOf}
        order={RUNNING_FIRST}
        empty={props.empty}
      />
      {selected.length > 0 && <BulkActions sessions={selected} select={select} />}
    </>
  );
}

function Drains({ sessions }: { sessions: readonly Session[] }) {
  if (sessions.length === 0) return null;
  return (
    <div class="attention warning">
      A drain will end or move {plural(sessions.length, 'session')}. Files are kept, but a session that moves leaves a
      temporary home behind unless that is saved.
      <ul>
        {sessions.slice(0, NAMED).map(({ name, drainDeadline }) => (
          <li key={name}>
            Session <a href={to(['sessions', name])}>{name}</a> at <strong>{fullTime(drainDeadline!)}</strong>
          </li>
        ))}
        {sessions.length > NAMED && <li>{sessions.length - NAMED} more</li>}
      </ul>
    </div>
  );
}

function homeOf(session: Session) {
  if (session.filesKeptUntil)
    return (
      <strong>
        <TimeLeft time={session.filesKeptUntil} />
      </strong>
    );
  return session.home ?? <span class="muted">{hasEnded(session) ? '–' : 'temporary'}</span>;
}

function hasState(session: Session, state: string): boolean {
  if (state === '') return isCurrent(session);
  if (state === 'ended') return hasEnded(session);
  return state === 'all' || stateOf(session) === state;
}

function count(shown: number, all: number): string {
  return shown === all ? plural(all, 'session') : `${shown.toLocaleString('en')} of ${plural(all, 'session')}`;
}
