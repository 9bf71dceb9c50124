// The user's secrets, and for operators those of templates. The console can write a value, but never read one.

import { useState } from 'preact/hooks';
import { requireSecret } from '../api/as_shown';
import { send } from '../api/client';
import { reword } from '../api/page_words';
import type { Secret } from '../api/types';
import { useHold } from '../leave';
import { isOperator } from '../state/login';
import { type Scope, useSecrets } from '../state/secrets';
import { ActionButton } from '../ui/action_button';
import { ask, Field, FormDialog, tell } from '../ui/dialog';
import { RowMenu } from '../ui/row_menu';
import { Ago, Heading, Panel } from '../ui/show';
import { type Column, Table } from '../ui/table';

export function Secrets() {
  return (
    <>
      <Heading title="Secrets" note="Sessions get them as variables at each start. No page shows a value again." />
      <SecretList
        scope="user"
        title="Your secrets"
        empty="No secrets. Add one, and choose it when you start a session."
      />
      {isOperator.value && <SecretList scope="templates" title="Secrets of templates" empty="No secrets" />}
    </>
  );
}

function SecretList({ scope, title, empty }: { scope: Scope; title: string; empty: string }) {
  const secrets = useSecrets(scope);
  const [editing, setEditing] = useState<Secret | 'new' | null>(null);
  const remove = async (secret: Secret) => {
    const { name } = secret;
    const text = `Sessions that use ${name} keep running, but cannot start again without it.`;
    if (await ask('Delete this secret?', text, 'Delete secret')) {
      await send('DELETE', await pathOf(scope, name, secret));
    }
  };
  const buttons = (secret: Secret) => (
    <RowMenu name={secret.name}>
      <button type="button" onClick={() => setEditing(secret)} aria-label={`Change ${secret.name}`}>
        Change
      </button>
      <ActionButton onClick={() => remove(secret)} aria-label={`Delete ${secret.name}`}>
        Delete
      </ActionButton>
    </RowMenu>
  );
  const columns: Column<Secret>[] = [
    { title: 'Name', text: (secret) => secret.name, class: 'name' },
    {
      title: 'Updated',
      show: (secret) => <Ago time={secret.updatedAt} />,
      by: (secret) => secret.updatedAt,
      class: 'wide age',
    },
    { title: 'Actions', show: buttons, class: 'buttons three menu' },
  ];
  const add = (
    <button type="button" onClick={() => setEditing('new')}>
      {scope === 'user' ? 'Add secret' : 'Add for templates'}
    </button>
  );
  const close = () => setEditing(null);
  return (
    <Panel title={title} link={add}>
      <Table
        label={title}
        records={secrets ?? []}
        columns={columns}
        keyOf={(secret) => secret.name}
        order={{ column: 0, descending: false }}
        empty={secrets ? empty : 'Loading'}
      />
      {editing && <SetSecret scope={scope} shown={editing === 'new' ? undefined : editing} onClose={close} />}
    </Panel>
  );
}

function SetSecret({ scope, shown, onClose }: { scope: Scope; shown: Secret | undefined; onClose: () => void }) {
  // The form would trim the value.
  const [text, setText] = useState('');
  useHold(text !== '', 'The value of the secret is not saved.');
  const submit = async ({ name = shown?.name ?? '' }: Record<string, string>) => {
    // An empty name or one of dots would change the address of the request.
    if (!/^[a-z0-9]/i.test(name)) throw new Error('The name must begin with a letter or digit.');
    // As in `regent secret set`, only a single line loses the line breaks after it.
    const value = text.replace(/^([^\n]*)\n+$/, '$1');
    await send('PUT', await pathOf(scope, name, shown), { value }).catch(reword({ name: 'Name', value: 'Value' }));
    if (shown)
      tell(`Secret ${name} was changed. Running and paused sessions keep the old value until you restart them.`);
  };
  const title = shown ? `Change ${shown.name}` : 'Add a secret';
  return (
    <FormDialog title={title} action="Save secret" submit={submit} onClose={onClose}>
      {!shown && <Field label="Name" name="name" required hint="Letters, digits, dots, hyphens and underscores" />}
      <label class="field">
        Value
        <textarea
          rows={4}
          required
          spellcheck={false}
          autocomplete="off"
          value={text}
          onInput={(event) => setText(event.currentTarget.value)}
        />
      </label>
    </FormDialog>
  );
}

async function pathOf(scope: Scope, name: string, shown?: Secret): Promise<string> {
  return `/secrets/${encodeURIComponent(name)}?scope=${scope}&unchangedSince=${await requireSecret(scope, name, shown)}`;
}
