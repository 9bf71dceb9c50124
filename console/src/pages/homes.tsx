// Homes that outlive their sessions: those of the user, or of all users for operators.

import { useState } from 'preact/hooks';
import { requireHome } from '../api/as_shown';
import { send } from '../api/client';
import { inPageWords, reword } from '../api/page_words';
import type { Home } from '../api/types';
import { go, place, setQuery, to } from '../router';
import { homePath, useHomes } from '../state/homes';
import { isAdmin, isOperator, user } from '../state/login';
import { findTemplate } from '../template';
import { bytes, plural } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask, Field, FormDialog } from '../ui/dialog';
import { matchesSearch, Search } from '../ui/filters';
import { RowMenu } from '../ui/row_menu';
import { Ago, Heading, State, TimeLeft } from '../ui/show';
import { type Column, Lines, Table } from '../ui/table';
import { Snapshots } from './snapshots';

const EMPTY = (
  <p>
    There are no homes yet. A persistent home keeps your files from one session to the next. To get one, start a session
    from the <a href={to(['new'])}>catalogue</a> and keep its home directory.
  </p>
);

export function Homes() {
  const all = useHomes();
  const [recovering, setRecovering] = useState<Home | null>(null);
  const [openId, setOpenId] = useState<Home['id'] | null>(null);
  // The page of a session links to the history of its home.
  const linked = place.value.query.get('session');
  const opened = all?.find((home) => home.id === openId || (linked && home.session === linked));
  const close = () => {
    setOpenId(null);
    setQuery('session', '');
  };
  const columns: Column<Home>[] = [
    { title: 'Name', text: (home) => [home.name, home.template], class: 'name' },
    {
      title: 'State',
      show: ({ state, keptUntil }) => (
        <Lines lines={[<State value={state} />, keptUntil && <TimeLeft time={keptUntil} />]} />
      ),
      by: (home) => `${home.state} ${home.keptUntil}`,
    },
    { title: 'Owner', text: (home) => home.user, class: isOperator.value ? 'wide' : 'hidden' },
    { title: 'Stored on', text: (home) => home.storage ?? home.agentId, class: 'wide' },
    {
      title: 'Size, saved',
      show: (home) => <Lines lines={[home.bytes != null && bytes(home.bytes), savedText(home)]} />,
      by: (home) => home.bytes ?? 0,
      class: 'wide age',
    },
    {
      title: 'Session',
      text: (home) => home.session,
      show: ({ session }) => (session ? <a href={to(['sessions', session])}>{session}</a> : '–'),
      class: 'wide',
    },
    {
      title: 'Actions',
      show: (home) => {
        const hasButtons = home.state !== 'deleting' && (!home.session || home.state === 'persistent');
        return (
          hasButtons && (
            <RowMenu name={home.name}>
              <HomeButtons home={home} recover={() => setRecovering(home)} open={() => setOpenId(home.id)} />
            </RowMenu>
          )
        );
      },
      class: 'buttons three menu',
    },
  ];
  const shown = (all ?? []).filter((home) =>
    matchesSearch(home.name, home.state, home.user, home.template, home.agentId, home.storage, home.session),
  );
  return (
    <>
      <Heading title="Homes" note={plural(shown.length, 'home')}>
        <Search label="Search homes" />
      </Heading>
      {shown.some((home) => home.state === 'expiring') && (
        <p class="attention warning">
          Expiring homes are deleted when their time is up. To keep one, its owner starts a session with it.
        </p>
      )}
      <Table
        label="Homes"
        records={shown}
        columns={columns}
        keyOf={(home) => String(home.id)}
        note={(home) =>
          home.saveError ? `The last save failed: ${inPageWords(home.saveError)}` : home.notices?.at(-1)
        }
        empty={!all ? 'Loading' : all.length ? 'No home matches.' : EMPTY}
      />
      {opened && <Snapshots key={opened.id} home={opened} onClose={close} />}
      {recovering?.state === 'trashed' && <Undelete home={recovering} onClose={() => setRecovering(null)} />}
      {recovering && recovering.state !== 'trashed' && <Assign home={recovering} onClose={() => setRecovering(null)} />}
    </>
  );
}

function savedText({ transfer, savedAt }: Home) {
  if (transfer) return <span title={transfer}>copying</span>;
  return savedAt ? <Ago time={savedAt} /> : 'not saved';
}

function HomeButtons({ home, recover, open }: { home: Home; recover: () => void; open: () => void }) {
  if (home.state === 'trashed') {
    return (
      <>
        <button type="button" class="primary" onClick={recover} aria-label={`Undelete ${home.name}`}>
          Undelete
        </button>
        {(isAdmin.value || !home.savedAt) && (
          <ActionButton onClick={() => remove(home)} aria-label={`Delete ${home.name}`}>
            Delete
          </ActionButton>
        )}
      </>
    );
  }
  const snapshots = home.state === 'persistent' && (
    <button type="button" onClick={open} aria-label={`History of ${home.name}`}>
      History
    </button>
  );
  if (home.session) return <>{snapshots}</>;
  const template = home.user === user.value?.username && home.state !== 'unknown' && findTemplate(home.template ?? '');
  return (
    <>
      {snapshots}
      {template && (
        <button
          type="button"
          class="primary"
          onClick={() => go(to(['new'], { template: template.name, home: home.name }))}
          aria-label={`Use ${home.name}`}
        >
          Use
        </button>
      )}
      {isOperator.value && home.state !== 'persistent' && (
        <button type="button" onClick={recover} aria-label={`Assign ${home.name}`}>
          Assign
        </button>
      )}
      <ActionButton onClick={() => remove(home)} aria-label={`Delete ${home.name}`}>
        Delete
      </ActionButton>
    </>
  );
}

async function remove(home: Home): Promise<void> {
  const name = `${home.name}${home.user ? ` of ${home.user}` : ''}`;
  const goesToTrash = home.state === 'persistent' || (home.state === 'expiring' && home.user);
  const now = !goesToTrash;
  const text = now
    ? `All files and snapshots of home ${name} are lost for good.`
    : `Home ${name} stays in the trash for 7 days.`;
  if (!(await ask('Delete this home?', text, 'Delete home'))) return;
  const unchangedSince = `${await requireHome(home, 'state', 'user')}`;
  await send('DELETE', homePath(home, '', { now: `${now}`, unchangedSince })).catch(reword());
}

function Undelete({ home, onClose }: { home: Home; onClose: () => void }) {
  const submit = ({ name }: Record<string, string>) =>
    send('POST', homePath(home, '/undelete'), name ? { name } : {}).catch(reword({ name: 'New name' }));
  return (
    <FormDialog title={`Undelete ${home.name}`} action="Undelete home" submit={submit} onClose={onClose}>
      <Field label="New name" name="name" hint="Optional. Needed if another home has its name by now" />
    </FormDialog>
  );
}

function Assign({ home, onClose }: { home: Home; onClose: () => void }) {
  const submit = async ({ user, name }: Record<string, string>) => {
    const unchangedSince = `${await requireHome(home, 'user')}`;
    await send('POST', homePath(home, '/assign', { unchangedSince }), { user, ...(name && { name }) }).catch(
      reword({ user: 'User', name: 'New name' }),
    );
  };
  return (
    <FormDialog title={`Assign ${home.name}`} action="Assign home" submit={submit} onClose={onClose}>
      <p>The home becomes a persistent home of this user, who can then read its files.</p>
      <Field label="User" name="user" value={home.user ?? ''} required />
      <Field label="New name" name="name" hint="Optional. Lower-case letters, digits, dots, underscores and hyphens" />
    </FormDialog>
  );
}
