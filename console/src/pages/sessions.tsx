// The list of sessions: those of the user, or all for operators.
import type { Session } from '../api/types';
import { place, to } from '../router';
import { SessionButtons, hasEnded } from '../session/actions';
import { reasonOf, stateOf } from '../session/status';
import { sessions } from '../state/live';
import { isOperator } from '../state/login';
import { plural } from '../text';
import { Choice, Search, matchesSearch } from '../ui/filters';
import { Ago, Heading, State } from '../ui/show';
import { Table, type Column } from '../ui/table';
import { TemplateList } from './new_session';

export const SESSION_STATES = [
  'pending', 'starting', 'running', 'unreachable', 'hibernating', 'hibernated', 'waking', 'restarting',
  'terminating', 'terminated', 'failed', 'lost',
] as const;

const COLUMNS: Column<Session>[] = [
  {
    title: 'Name',
    show: (session) => <a href={to(['sessions', session.name])}>{session.name}</a>,
    by: (session) => session.name,
    class: 'name',
  },
  { title: 'State', show: (session) => <StateAndReason session={session} />, by: (session) => stateOf(session), class: 'grow' },
  { title: 'User', show: (session) => session.user, by: (session) => session.user, class: 'wide operator' },
  { title: 'Template', show: (session) => session.template, by: (session) => session.template, class: 'wide' },
  { title: 'Agent', show: (session) => session.agentId ?? '–', by: (session) => session.agentId ?? '', class: 'wide operator' },
  { title: 'Created', show: (session) => <Ago time={session.createdAt} />, by: (session) => session.createdAt, class: 'wide' },
  { title: 'Actions', show: (session) => <SessionButtons session={session} inRow />, class: 'buttons' },
];
const NEWEST_FIRST = { column: 5, descending: true };

export function Sessions() {
  const all = sessions.all.value;
  const state = place.value.query.get('state') ?? '';
  const shown = all.filter(
    (session) =>
      (!state || (state === 'live' ? !hasEnded(session) : stateOf(session) === state)) &&
      matchesSearch(session.name, session.user, session.template, session.agentId, session.reason, ...session.tags),
  );
  if (sessions.complete.value && all.length === 0 && !isOperator.value) return <FirstSession />;
  return (
    <>
      <Heading title="Sessions" note={count(shown.length, all.length)}>
        <Search label="Search sessions" />
        <Choice label="State" name="state" all="All states" options={['live', ...SESSION_STATES]} />
        <a class="button primary" href={to(['new'])}>New session</a>
      </Heading>
      <SessionTable sessions={shown} empty={sessions.complete.value ? 'No session matches.' : 'Loading'} />
    </>
  );
}

export function SessionTable(props: { sessions: readonly Session[]; empty: string }) {
  const columns = COLUMNS.map((column) =>
    column.class?.includes('operator') && !isOperator.value ? { ...column, class: 'hidden' } : column,
  );
  return (
    <Table
      label="Sessions"
      records={props.sessions}
      columns={columns}
      keyOf={(session) => session.name}
      open={(session) => to(['sessions', session.name])}
      order={NEWEST_FIRST}
      empty={props.empty}
    />
  );
}

function StateAndReason({ session }: { session: Session }) {
  return (
    <span class="explained" title={reasonOf(session)}>
      <State value={stateOf(session)} /> <span class="muted wide">{reasonOf(session)}</span>
    </span>
  );
}

function FirstSession() {
  return (
    <>
      <Heading title="Sessions" note="You have no sessions yet. Choose a template to start one." />
      <TemplateList />
    </>
  );
}

function count(shown: number, all: number): string {
  return shown === all ? plural(all, 'session') : `${shown.toLocaleString('en')} of ${plural(all, 'session')}`;
}
