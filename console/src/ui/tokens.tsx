// API tokens: list, create and revoke.
import { useState } from 'preact/hooks';
import { send, withQuery } from '../api/client';
import type { ApiToken } from '../api/types';
import { isOperator, user as self } from '../state/login';
import { ActionButton } from './action_button';
import { ask, Dialog, Field, Form } from './dialog';
import { PageLinks, usePage } from './paging';
import { Ago, Copy, fullTime, Panel } from './show';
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
  const page = usePage<ApiToken>(withQuery('/tokens', { user }), 'tokens', { parameter: 'tokensAfter' });
  const add = (
    <button type="button" onClick={() => setCreating(true)}>
      Create token
    </button>
  );
  return (
    <Panel title="API tokens" link={add}>
      <Table
        label="API tokens"
        records={page.records}
        isPart={page.isPart}
        columns={COLUMNS}
        keyOf={(token) => token.id}
        order={{ column: 2, descending: true }}
        empty={page.empty('No tokens')}
      />
      <PageLinks page={page} label="tokens" />
      {creating && <CreateToken user={user} onClose={() => setCreating(false)} />}
    </Panel>
  );
}

function CreateToken({ user, onClose }: { user: string | undefined; onClose: () => void }) {
  const [created, setCreated] = useState<{ token: ApiToken; isPermanent: boolean }>();
  const submit = async ({ description, expiresIn, owner, permanent }: Record<string, string>) => {
    const isPermanent = Boolean(permanent);
    const body = {
      description,
      permanent: isPermanent,
      ...(expiresIn && { expiresIn }),
      ...(owner && { user: owner }),
    };
    setCreated({ token: await send<ApiToken>('POST', '/tokens', body), isPermanent });
  };
  if (created) {
    const { token, expiresAt } = created.token;
    return (
      <Dialog title="Your new token" onClose={onClose}>
        <p>
          This token is shown only once. Treat it like a password.{' '}
          {expiresAt ? `It expires at ${fullTime(expiresAt)}.` : 'It has no expiry.'}{' '}
          {!created.isPermanent && 'It ends earlier if your login does.'}
        </p>
        <Copy text={token ?? ''} label="Copy token" />
        <footer>
          <button type="button" class="primary" onClick={onClose}>
            Done
          </button>
        </footer>
      </Dialog>
    );
  }
  const mayOutliveLogin = isOperator.value && !self.value?.provider;
  return (
    <Dialog title="Create an API token" onClose={onClose}>
      <Form action="Create token" submit={submit} onCancel={onClose}>
        <Field label="Description" name="description" required hint="Where you will use it" />
        <Field
          label="Expires after"
          name="expiresIn"
          placeholder={mayOutliveLogin ? 'never' : 'your login'}
          hint="Such as 24h or 30d"
        />
        {mayOutliveLogin ? (
          <label class="check">
            <input type="checkbox" name="permanent" defaultChecked />
            Keep it when my login ends
          </label>
        ) : (
          <p>It ends with your login at the latest. An admin can create a token that lasts, for a local user.</p>
        )}
        {!user && <Field label="User" name="owner" placeholder="yourself" />}
      </Form>
    </Dialog>
  );
}

function RevokeButton({ token }: { token: ApiToken }) {
  const name = token.description || token.id;
  const revoke = async () => {
    const text = `Programs that use the token “${name}” of ${ownerOf(token)} lose their access at once.`;
    if (await ask('Revoke this token?', text, 'Revoke token')) await send('DELETE', `/tokens/${token.id}`);
  };
  return (
    <ActionButton onClick={revoke} aria-label={`Revoke ${name}`}>
      Revoke
    </ActionButton>
  );
}

function ownerOf(token: ApiToken): string {
  return token.user ?? token.agentId ?? (token.join ? `joining as ${token.join}` : '–');
}
