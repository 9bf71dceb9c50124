// Actions on all selected sessions.

import { useState } from 'preact/hooks';
import type { Session } from '../api/types';
import { plural } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask, tell } from '../ui/dialog';
import { canDelete, canHibernate, canRestart, change } from './actions';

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
  const run = async (action: Action, targets: Session[]) => {
    const names = targets.map((session) => session.name);
    const title = `${action.name} ${plural(names.length, 'session')}`;
    const listed = names.slice(0, NAMED).join(', ') + (names.length > NAMED ? ` and ${names.length - NAMED} more` : '');
    if (action.effect && !(await ask(`${title}?`, `${listed}. ${action.effect}`, title))) return;
    setBusy(true);
    const failures = new Map<string, string>();
    const queue = targets.values();
    const work = async () => {
      for (const session of queue) {
        const fail = (error: Error) => failures.set(session.name, `${session.name}: ${error.message}`);
        await change(action.method, session, action.path).catch(fail);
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
        const targets = sessions.filter(action.applies);
        return (
          targets.length > 0 && (
            <ActionButton disabled={busy} onClick={() => run(action, targets)}>
              {action.name}
            </ActionButton>
          )
        );
      })}
      <button type="button" class="quiet" aria-label="Clear the selection" onClick={() => select([])}>
        ×
      </button>
    </div>
  );
}
