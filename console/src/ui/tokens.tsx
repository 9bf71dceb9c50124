// API tokens: list, create and revoke.
import { useEffect, useState } from 'preact/hooks';
import { send } from '../api/client';
import type { ApiToken } from '../api/types';
import { need, tokens } from '../state/live';
import { ask, attempt, Dialog, Field, Form } from './dialog';
import { Ago, Copy, Panel } from './show';
import { type Column, Table } from './table';

const COLUMNS: Column<ApiToken>[] = [
  { title: 'Description', text: (token) => token.description || token.id, class: 'name' },
  { title: 'For', text: ownerOf },
  {
    title: 'Created',
    show: (token) => <Ago time={token.createdAt} />,
    by: (token) => token.createdAt,
    class: 'wide age',
  },
  {
    title: 'Expires',
    text: (token) => (token.expiresAt ? new Date(token.expiresAt).toLocaleString() : 'never'),
    by: (token) => token.expiresAt ?? '~',
    class: 'wide',
  },
  { title: 'Created by', text: (token) => token.createdBy ?? '', class: 'wide' },
  { title: 'Actions', show: (token) => <RevokeButton token={token} />, class: 'buttons' },
];

/** Shows the tokens of a user, or all tokens that the caller may see. */
export function Tokens({ user }: { user?: string }) {
  const [creating, setCreating] = useState(false);
  useEffect(() => need('token'), []);
  const shown = tokens.all.value.filter((token) => !user || token.user === user);
  const add = (
    <button type="button" onClick={() => setCreating(true)}>
      Create token
    </button>
  );
  return (
    <Panel title="API tokens" link={add}>
      <Table
        label="API tokens"
        records={shown}
        columns={COLUMNS}
        keyOf={(token) => token.id}
        order={{ column: 2, descending: true }}
        empty={tokens.complete.value ? 'No tokens' : 'Loading'}
      />
      {creating && <CreateToken user={user} onClose={() => setCreating(false)} />}
    </Panel>
  );
}

function CreateToken({ user, onClose }: { user: string | undefined; onClose: () => void }) {
  const [secret, setSecret] = useState('');
  const submit = async ({ description, expiresIn, owner }: Record<string, string>) => {
    const body = { description, ...(expiresIn && { expiresIn }), ...(owner && { user: owner }) };
    setSecret((await send<ApiToken>('POST', '/tokens', body)).token ?? '');
  };
  if (secret) {
    return (
      <Dialog title="Your new token" onClose={onClose}>
        <p>This token is shown only once. Treat it like a password.</p>
        <Copy text={secret} label="Copy token" />
        <footer>
          <button type="button" class="primary" onClick={onClose}>
            Done
          </button>
        </footer>
      </Dialog>
    );
  }
  return (
    <Dialog title="Create an API token" onClose={onClose}>
      <Form action="Create token" submit={submit} onCancel={onClose}>
        <Field label="Description" name="description" required hint="Where you will use it" />
        <Field label="Expires after" name="expiresIn" placeholder="never" hint="Such as 24h or 30d" />
        {!user && <Field label="User" name="owner" placeholder="yourself" />}
      </Form>
    </Dialog>
  );
}

function RevokeButton({ token }: { token: ApiToken }) {
  const name = token.description || token.id;
  const revoke = async () => {
    const text = `Programs that use the token “${name}” of ${ownerOf(token)} lose their access at once.`;
    if (await ask('Revoke this token?', text, 'Revoke token'))
      await attempt(() => send('DELETE', `/tokens/${token.id}`));
  };
  return (
    <button type="button" onClick={revoke} aria-label={`Revoke ${name}`}>
      Revoke
    </button>
  );
}

function ownerOf(token: ApiToken): string {
  return token.user ?? token.agentId ?? (token.join ? `joining as ${token.join}` : '–');
}
