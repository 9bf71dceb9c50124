// The user's secrets, and for operators those of templates. The console can write a value, but never read one.

import { useState } from 'preact/hooks';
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
  /** Name of the secret in the open dialog. It is empty for a new secret. */
  const [editing, setEditing] = useState<string | null>(null);
  const remove = async ({ name }: Secret) => {
    const text = `Sessions that use ${name} keep running, but cannot start again without it.`;
    if (await ask('Delete this secret?', text, 'Delete secret')) {
      await send('DELETE', pathOf(scope, name));
    }
  };
  const buttons = (secret: Secret) => (
    <RowMenu name={secret.name}>
      <button type="button" onClick={() => setEditing(secret.name)} aria-label={`Change ${secret.name}`}>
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
    <button type="button" onClick={() => setEditing('')}>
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
      {editing !== null && <SetSecret scope={scope} name={editing} others={secrets ?? []} onClose={close} />}
    </Panel>
  );
}

function SetSecret(props: { scope: Scope; name: string; others: Secret[]; onClose: () => void }) {
  // The form would trim the value.
  const [text, setText] = useState('');
  useHold(text !== '', 'The value of the secret is not saved.');
  const submit = async ({ name = props.name }: Record<string, string>) => {
    // An empty name or one of dots would change the address of the request.
    if (!/^[a-z0-9]/i.test(name)) throw new Error('The name must begin with a letter or digit.');
    if (!props.name && props.others.some((other) => other.name === name)) {
      throw new Error(`Secret ${name} exists already. Choose another name, or change that secret.`);
    }
    // As in `regent secret set`, only a single line loses the line breaks after it.
    const value = text.replace(/^([^\n]*)\n+$/, '$1');
    await send('PUT', pathOf(props.scope, name), { value }).catch(reword({ name: 'Name', value: 'Value' }));
    if (props.name)
      tell(`Secret ${name} was changed. Running and paused sessions keep the old value until you restart them.`);
  };
  const title = props.name ? `Change ${props.name}` : 'Add a secret';
  return (
    <FormDialog title={title} action="Save secret" submit={submit} onClose={props.onClose}>
      {!props.name && <Field label="Name" name="name" required hint="Letters, digits, dots, hyphens and underscores" />}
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

function pathOf(scope: Scope, name: string): string {
  return `/secrets/${encodeURIComponent(name)}?scope=${scope}`;
}
