// Users, their quotas and all API tokens, for admins.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import type { User } from '../api/types';
import { tokens, users } from '../state/live';
import { user as self } from '../state/login';
import { bytes, cores, plural, quantity } from '../text';
import { ask, attempt, Field, FormDialog, tell } from '../ui/dialog';
import { matchesSearch, Search } from '../ui/filters';
import { Facts, Heading, Usage } from '../ui/show';
import { type Column, Table } from '../ui/table';
import { Tokens } from '../ui/tokens';

export function Users() {
  const [creating, setCreating] = useState(false);
  const [editing, setEditing] = useState<User | null>(null);
  const columns: Column<User>[] = [
    // People can often choose their display name, so it never stands alone.
    {
      title: 'User',
      text: ({ username, displayName }) => [username, displayName === username ? '' : displayName],
      class: 'name',
    },
    { title: 'Role', text: (user) => [user.role, user.maxRole && 'limited'] },
    { title: 'Provider, groups', text: (user) => [user.provider ?? 'local', user.groups?.join(', ')], class: 'wide' },
    {
      title: 'Sessions',
      show: (user) => <Usage label="Sessions" used={user.used.sessions} total={user.quota.sessions ?? null} />,
      by: (user) => user.used.sessions,
      class: 'wide short',
    },
    {
      title: 'CPU',
      show: (user) => (
        <Usage label="CPU" used={quantity(user.used.cpu)} total={quantity(user.quota.cpu) || null} format={cores} />
      ),
      by: (user) => quantity(user.used.cpu),
      class: 'wide',
    },
    {
      title: 'Memory',
      show: (user) => (
        <Usage
          label="Memory"
          used={quantity(user.used.memory)}
          total={quantity(user.quota.memory) || null}
          format={bytes}
        />
      ),
      by: (user) => quantity(user.used.memory),
      class: 'wide amount',
    },
    {
      title: 'Disk',
      // Only a list has the sum; an event does not.
      show: ({ used, quota }) =>
        used.disk ? (
          <Usage label="Disk" used={quantity(used.disk)} total={quantity(quota.disk)} format={bytes} />
        ) : quota.disk ? (
          `limit ${bytes(quantity(quota.disk))}`
        ) : (
          'no limit'
        ),
      by: (user) => quantity(user.used.disk),
      class: 'wide',
    },
    {
      title: 'Actions',
      show: (user) => (
        <>
          <button type="button" onClick={() => setEditing(user)} aria-label={`Edit ${user.username}`}>
            Edit
          </button>
          {user.username !== self.value?.username && (
            <button type="button" onClick={() => remove(user)} aria-label={`Delete ${user.username}`}>
              Delete
            </button>
          )}
        </>
      ),
      class: 'buttons pair',
    },
  ];
  const shown = users.all.value.filter((user) =>
    matchesSearch(user.username, user.role, user.displayName ?? '', user.provider ?? '', ...(user.groups ?? [])),
  );
  return (
    <>
      <Heading title="Users" note={plural(shown.length, 'user')}>
        <Search label="Search users" />
        <button type="button" class="primary" onClick={() => setCreating(true)}>
          Add user
        </button>
      </Heading>
      <Table
        label="Users"
        records={shown}
        columns={columns}
        keyOf={(user) => user.username}
        empty={users.complete.value ? 'No user matches.' : 'Loading'}
      />
      <Tokens />
      {creating && <CreateUser onClose={() => setCreating(false)} />}
      {editing && <EditUser user={editing} onClose={() => setEditing(null)} />}
    </>
  );
}

async function remove(user: User): Promise<void> {
  const remaining = tokens.all.value
    .filter((token) => token.createdBy === user.username && token.user !== user.username && !token.join)
    .map((token) => `${token.id} (${token.agentId ? `agent ${token.agentId}` : `user ${token.user}`})`);
  const warning = remaining.length
    ? ` Tokens that this user has created for others can remain: ${remaining.join(', ')}.`
    : '';
  const text = `User ${user.username} is deleted, with all own tokens. ${plural(user.used.sessions, 'session')} will be ended. Homes are kept for 30 days.${warning}`;
  if (await ask('Delete this user?', text, 'Delete user'))
    await attempt(() => send('DELETE', `/users/${user.username}`));
}

function CreateUser({ onClose }: { onClose: () => void }) {
  const submit = ({ username, password, role, ...quota }: Record<string, string>) =>
    send('POST', '/users', { username, password, role, quota: quotaOf(quota) });
  return (
    <FormDialog title="Add a user" action="Add user" submit={submit} onClose={onClose}>
      <Field label="User name" name="username" required />
      <Field
        label="Password"
        name="password"
        type="password"
        required
        hint="8 characters or more"
        autocomplete="new-password"
      />
      <Field label="Role" name="role" options={['user', 'operator', 'admin']} />
      <QuotaFields />
    </FormDialog>
  );
}

function EditUser({ user, onClose }: { user: User; onClose: () => void }) {
  const submit = async ({ password, ...quota }: Record<string, string>) => {
    await send('PUT', `/users/${user.username}/quota`, quotaOf(quota));
    if (password) await send('PUT', `/users/${user.username}/password`, { password });
    tell(`User ${user.username} was changed.`);
  };
  const isSelf = user.username === self.value?.username;
  return (
    <FormDialog title={`Edit ${user.username}`} action="Save" submit={submit} onClose={onClose}>
      <Facts
        facts={[
          ['Provider', user.provider ?? 'local'],
          ['Subject', user.subject],
          ['Groups', user.groups?.join(', ')],
        ]}
      />
      <QuotaFields user={user} />
      {!isSelf && !user.provider && (
        <Field
          label="New password"
          name="password"
          type="password"
          placeholder="unchanged"
          autocomplete="new-password"
        />
      )}
    </FormDialog>
  );
}

function QuotaFields({ user }: { user?: User }) {
  return (
    <fieldset>
      <legend>Quota for all sessions together</legend>
      <div class="columns">
        <Field
          label="Sessions"
          name="sessions"
          type="number"
          placeholder="default"
          value={`${user?.quota.sessions ?? ''}`}
        />
        <Field label="CPU" name="cpu" placeholder="no limit" value={`${user?.quota.cpu ?? ''}`} />
        <Field label="Memory" name="memory" placeholder="no limit" value={`${user?.quota.memory ?? ''}`} />
        <Field label="Disk" name="disk" placeholder="no limit" value={`${user?.quota.disk ?? ''}`} />
        <Field label="GPUs" name="gpu" type="number" placeholder="no limit" value={`${user?.quota.gpu ?? ''}`} />
      </div>
    </fieldset>
  );
}

function quotaOf({ sessions, cpu, memory, disk, gpu }: Record<string, string>) {
  return {
    ...(sessions && { sessions: Number(sessions) }),
    ...(cpu && { cpu }),
    ...(memory && { memory }),
    ...(disk && { disk }),
    ...(gpu && { gpu: Number(gpu) }),
  };
}
