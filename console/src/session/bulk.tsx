// Actions on all selected sessions.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import type { Session } from '../api/types';
import { plural } from '../text';
import { ask, tell } from '../ui/dialog';
import { canDelete, canHibernate, canRestart } from './actions';

/** Requests at the same time. Browsers open six connections to a node, and the event stream needs one. */
const PARALLEL = 4;
/** Sessions that a question lists by name. */
const NAMED = 5;

interface Action {
  name: string;
  method: string;
  path: string;
  applies: (session: Session) => boolean;
  /** Text of a question before the action. */
  effect?: string;
}

const ACTIONS: Action[] = [
  { name: 'Hibernate', method: 'PUT', path: '/hibernate', applies: canHibernate },
  { name: 'Wake', method: 'PUT', path: '/wake', applies: (session) => session.state === 'hibernated' },
  {
    name: 'Restart',
    method: 'POST',
    path: '/restart',
    applies: canRestart,
    effect: 'Addresses and home directories are kept.',
  },
  {
    name: 'Delete',
    method: 'DELETE',
    path: '',
    applies: canDelete,
    effect:
      'Temporary homes go to the trash, unless they were created with "Keep the home directory: no". Persistent homes are kept.',
  },
];

/** Each button applies to those of the sessions whose state allows it. Sessions for which it fails stay selected. */
export function BulkActions({ sessions, select }: { sessions: readonly Session[]; select: (names: string[]) => void }) {
  const [busy, setBusy] = useState(false);
  const run = async (action: Action, names: string[]) => {
    const title = `${action.name} ${plural(names.length, 'session')}`;
    const listed = names.slice(0, NAMED).join(', ') + (names.length > NAMED ? ` and ${names.length - NAMED} more` : '');
    if (action.effect && !(await ask(`${title}?`, `${listed}. ${action.effect}`, title))) return;
    setBusy(true);
    const failures = new Map<string, string>();
    // The ids protect later sessions with these names.
    const ids = new Map(sessions.map((session) => [session.name, session.id]));
    const queue = names.values();
    const work = async () => {
      for (const name of queue) {
        const path = `/sessions/${name}${action.path}?id=${ids.get(name)}`;
        await send(action.method, path).catch((error) => failures.set(name, `${name}: ${error.message}`));
      }
    };
    await Promise.all(Array.from({ length: PARALLEL }, work));
    setBusy(false);
    select([...failures.keys()]);
    if (failures.size)
      tell(`${action.name} failed for ${plural(failures.size, 'session')}. ${[...failures.values()][0]}`, true);
  };
  return (
    <div class="bulk actions" role="group" aria-label="Selected sessions">
      <strong>{sessions.length.toLocaleString('en')} selected</strong>
      {ACTIONS.map((action) => {
        const names = sessions.filter(action.applies).map((session) => session.name);
        return (
          names.length > 0 && (
            <button type="button" disabled={busy} onClick={() => run(action, names)}>
              {action.name}
            </button>
          )
        );
      })}
      <button type="button" class="quiet" aria-label="Clear the selection" onClick={() => select([])}>
        ×
      </button>
    </div>
  );
}
