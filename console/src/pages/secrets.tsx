// The user's secrets, and for operators those of templates. The console can write a value, but never read one.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import type { Secret } from '../api/types';
import { isOperator } from '../state/login';
import { type Scope, useSecrets } from '../state/secrets';
import { ask, attempt, Field, FormDialog } from '../ui/dialog';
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
  const { secrets, reload } = useSecrets(scope);
  /** Name of the secret in the open dialog. It is empty for a new secret. */
  const [editing, setEditing] = useState<string | null>(null);
  const remove = async ({ name }: Secret) => {
    const text = `Sessions that use ${name} keep running, but cannot start again without it.`;
    if (await ask('Delete this secret?', text, 'Delete secret')) {
      await attempt(() => send('DELETE', pathOf(scope, name)));
      reload();
    }
  };
  const buttons = (secret: Secret) => (
    <>
      <button type="button" onClick={() => setEditing(secret.name)} aria-label={`Change ${secret.name}`}>
        Change
      </button>
      <button type="button" onClick={() => remove(secret)} aria-label={`Delete ${secret.name}`}>
        Delete
      </button>
    </>
  );
  const columns: Column<Secret>[] = [
    { title: 'Name', text: (secret) => secret.name, class: 'name' },
    {
      title: 'Updated',
      show: (secret) => <Ago time={secret.updatedAt} />,
      by: (secret) => secret.updatedAt,
      class: 'wide age',
    },
    { title: 'Actions', show: buttons, class: 'buttons three' },
  ];
  const add = (
    <button type="button" onClick={() => setEditing('')}>
      {scope === 'user' ? 'Add secret' : 'Add for templates'}
    </button>
  );
  const close = () => {
    setEditing(null);
    reload();
  };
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
  const submit = async ({ name = props.name }: Record<string, string>) => {
    if (!props.name && props.others.some((other) => other.name === name)) {
      throw new Error(`Secret ${name} exists already. Choose another name, or change that secret.`);
    }
    // As in `regent secret set`, only a single line loses the line breaks after it.
    const value = text.replace(/^([^\n]*)\n+$/, '$1');
    await send('PUT', pathOf(props.scope, name), { value });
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
