// Sessions as cards: the user's own above the catalogue, and those that others have shared with the user.
import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { MAX_PAGE } from '../api/client';
import type { Session } from '../api/types';
import { to } from '../router';
import { sessions } from '../state/live';
import { user } from '../state/login';
import { useQuery } from '../state/query';
import { TemplateIcon } from '../template';
import { State } from '../ui/show';
import { isCurrent } from './actions';
import { rankOf, stateOf } from './status';

/** Cards that are shown at first. */
const RECENT = 4;
const SHARED = `/sessions?shared=true&live=true&limit=${MAX_PAGE}`;
/** All users have this list open, and it rarely changes. */
const SHARED_PACE = { minPauseMs: 3_000 };

export function OwnSessions() {
  const own = sessions.all.value.filter((session) => session.user === user.value?.username && isCurrent(session));
  return <Cards title="Your sessions" sessions={own} count={RECENT} more={<a href={to(['sessions'])}>Show all</a>} />;
}

export function SharedSessions() {
  const shared = useQuery<{ sessions: Session[] }>(SHARED, SHARED_PACE).data?.sessions ?? [];
  const [count, setCount] = useState(RECENT);
  const more = (
    <button type="button" class="link" onClick={() => setCount(MAX_PAGE)}>
      Show all
    </button>
  );
  return <Cards title="Shared with you" sessions={shared} count={count} more={more} />;
}

function Cards({
  title,
  sessions,
  count,
  more,
}: {
  title: string;
  sessions: Session[];
  count: number;
  more: ComponentChildren;
}) {
  if (sessions.length === 0) return null;
  return (
    <section class="own" aria-label={title}>
      <h2>
        {title} {sessions.length > count && more}
      </h2>
      <ul class="cards">
        {sessions
          .toSorted((a, b) => rankOf(a) - rankOf(b))
          .slice(0, count)
          .map((session) => (
            <li key={session.name}>
              <a href={to(['sessions', session.name])} title={session.name}>
                <TemplateIcon name={session.template} />
                <div>
                  <strong>{session.name}</strong>
                  <small>
                    <State value={stateOf(session)} />
                    {session.user !== user.value?.username && `, of ${session.user}`}
                  </small>
                </div>
              </a>
            </li>
          ))}
      </ul>
    </section>
  );
}
