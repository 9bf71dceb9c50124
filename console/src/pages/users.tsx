// Users, their quotas and all API tokens, for admins.
import { useState } from 'preact/hooks';
import { type ListPage, readAll, readAt, send, withQuery } from '../api/client';
import type { ApiToken, Quota, User } from '../api/types';
import { place } from '../router';
import { user as self } from '../state/login';
import { useQuery } from '../state/query';
import { bytes, cores, limit, plural, quantity } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask, Field, FormDialog, tell } from '../ui/dialog';
import { Search } from '../ui/filters';
import { PageLinks, usePage } from '../ui/paging';
import { Facts, Heading, Usage } from '../ui/show';
import { type Column, Table } from '../ui/table';
import { Tokens } from '../ui/tokens';

const ROLES = ['user', 'operator', 'admin'];
/** Tokens that a question names. */
const NAMED_TOKENS = 10;
const LIMITS = [
  { name: 'sessions', label: 'Sessions', type: 'number' },
  { name: 'cpu', label: 'CPU', type: 'text' },
  { name: 'memory', label: 'Memory', type: 'text' },
  { name: 'disk', label: 'Disk', type: 'text' },
  { name: 'gpu', label: 'GPUs', type: 'number' },
] as const;

/** A user, and the revision at which the page has read that. */
interface Shown {
  user: User;
  revision: number;
}

export function Users() {
  const [creating, setCreating] = useState(false);
  const [editing, setEditing] = useState<Shown | null>(null);
  const page = usePage<User>(withQuery('/users', { search: place.value.query.get('q') }), 'users');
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
      show: (user) => <Usage label="CPU" used={quantity(user.used.cpu)} total={limit(user.quota.cpu)} format={cores} />,
      by: (user) => quantity(user.used.cpu),
      class: 'wide',
    },
    {
      title: 'Memory',
      show: (user) => (
        <Usage label="Memory" used={quantity(user.used.memory)} total={limit(user.quota.memory)} format={bytes} />
      ),
      by: (user) => quantity(user.used.memory),
      class: 'wide amount',
    },
    {
      title: 'Disk',
      show: ({ used, quota }) =>
        used.disk ? (
          <Usage label="Disk" used={quantity(used.disk)} total={limit(quota.disk)} format={bytes} />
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
          <button
            type="button"
            onClick={() => setEditing({ user, revision: page.revision })}
            aria-label={`Edit ${user.username}`}
          >
            Edit
          </button>
          {user.username !== self.value?.username && (
            <ActionButton onClick={() => remove(user)} aria-label={`Delete ${user.username}`}>
              Delete
            </ActionButton>
          )}
        </>
      ),
      class: 'buttons both',
    },
  ];
  return (
    <>
      <Heading title="Users" note={page.count('user')}>
        <Search label="Search users" />
        <button type="button" class="primary" onClick={() => setCreating(true)}>
          Add user
        </button>
      </Heading>
      <Table
        label="Users"
        records={page.records}
        isPart={page.isPart}
        columns={columns}
        keyOf={(user) => user.username}
        empty={page.empty('No user matches.')}
      />
      <PageLinks page={page} label="users" />
      <Tokens />
      {creating && <CreateUser onClose={() => setCreating(false)} />}
      {editing && <EditUser shown={editing} onClose={() => setEditing(null)} />}
    </>
  );
}

async function remove({ username }: User): Promise<void> {
  const sessions = await readAt<ListPage>(withQuery('/sessions?live=true&limit=1', { user: username }));
  const tokens = await readAll<ApiToken>('/tokens', 'tokens');
  const remaining = tokens.body
    .filter((token) => token.createdBy === username && token.user !== username && !token.join)
    .map((token) => `${token.id} (${token.agentId ? `agent ${token.agentId}` : `user ${token.user}`})`);
  const further = remaining.length > NAMED_TOKENS ? `, and ${remaining.length - NAMED_TOKENS} more` : '';
  const warning = remaining.length
    ? ` Tokens that this user has created for others can remain: ${remaining.slice(0, NAMED_TOKENS).join(', ')}${further}.`
    : '';
  const text = `User ${username} is deleted, with all own tokens. ${plural(sessions.body.total, 'session')} will be ended, and open rollouts cancelled. Homes are kept for 30 days.${warning}`;
  if (await ask('Delete this user?', text, 'Delete user')) {
    await send('DELETE', `/users/${encodeURIComponent(username)}?unchangedSince=${sessions.revision}`);
  }
}

function CreateUser({ onClose }: { onClose: () => void }) {
  const submit = ({ username, password, role, ...quota }: Record<string, string>) =>
    send('POST', '/users', { username, ...(password && { password }), role, quota: changedLimits(quota, {}) });
  return (
    <FormDialog title="Add a user" action="Add user" submit={submit} onClose={onClose}>
      <Field label="User name" name="username" required />
      <Field
        label="Password"
        name="password"
        type="password"
        hint="8 characters or more. A user without one can only use tokens."
        autocomplete="new-password"
      />
      <Field label="Role" name="role" options={ROLES} />
      <QuotaFields />
    </FormDialog>
  );
}

function EditUser({ shown: { user, revision }, onClose }: { shown: Shown; onClose: () => void }) {
  const role = user.provider ? (user.maxRole ?? 'admin') : user.role;
  const submit = async ({ password, role: chosen, ...limits }: Record<string, string>) => {
    const quota = changedLimits(limits, user.ownQuota ?? {});
    const changes = {
      ...(chosen !== role && { role: chosen }),
      ...(Object.keys(quota).length > 0 && { quota }),
      ...(password && { password }),
    };
    if (Object.keys(changes).length === 0) return;
    await send('PATCH', `/users/${encodeURIComponent(user.username)}?unchangedSince=${revision}`, changes);
    tell(
      `User ${user.username} was changed.${password ? ' The new password is stored, and the logins have ended.' : ''}`,
    );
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
      <Field
        label={user.provider ? 'Highest role' : 'Role'}
        name="role"
        options={ROLES}
        value={role}
        hint={user.provider && `The rules of ${user.provider} decide the role, up to this one. Now it is ${user.role}.`}
      />
      <QuotaFields own={user.ownQuota} />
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

function QuotaFields({ own = {} }: { own?: Quota | undefined }) {
  const defaults = useQuery<Quota>('/cluster/default-quota').data ?? {};
  return (
    <fieldset>
      <legend>Quota for all sessions together</legend>
      <small>
        An empty field has the default quota. That applies only to the role “user”. Write sizes with a unit, such as
        8Gi.
      </small>
      <div class="columns">
        {LIMITS.map(({ name, label, type }) => (
          <Field
            label={label}
            name={name}
            type={type}
            placeholder={defaults[name] == null ? 'default' : `default: ${defaults[name]}`}
            value={`${own[name] ?? ''}`}
          />
        ))}
      </div>
    </fieldset>
  );
}

/** Returns the limits of a form that differ from the stored ones. Null removes a limit. */
function changedLimits(values: Record<string, string>, stored: Quota): Quota {
  const changed = LIMITS.filter(({ name }) => (values[name] ?? '') !== `${stored[name] ?? ''}`);
  const parsed = (text: string | undefined, type: string) => {
    if (!text) return null;
    return type === 'number' ? Number(text) : text;
  };
  return Object.fromEntries(changed.map(({ name, type }) => [name, parsed(values[name], type)]));
}
