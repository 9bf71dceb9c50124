// Starts a session from a template.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import type { Session, Template } from '../api/types';
import { go, place, to } from '../router';
import { templates } from '../state/live';
import { isOperator, user } from '../state/login';
import { Field, Form } from '../ui/dialog';
import { Heading } from '../ui/show';

const FROM_TEMPLATE = 'from the template';

export function NewSession() {
  const name = place.value.query.get('template');
  const template = name ? templates.all.value.find((template) => template.name === name) : undefined;
  if (!template) {
    return (
      <>
        <Heading title="New session" note="Choose a template." />
        <TemplateList />
      </>
    );
  }
  return (
    <>
      <Heading title={`New session: ${titleOf(template)}`} note={template.manifest.spec.description}>
        <a class="button" href={to(['new'])}>Other templates</a>
      </Heading>
      <SessionForm key={template.name} template={template} />
    </>
  );
}

export function TemplateList() {
  const all = [...templates.all.value].sort((a, b) => titleOf(a).localeCompare(titleOf(b)));
  if (templates.complete.value && all.length === 0) {
    return <p class="empty">There are no templates. An operator creates them with <code>regent template apply</code>.</p>;
  }
  return (
    <ul class="templates">
      {all.map((template) => (
        <li>
          <a href={to(['new'], { template: template.name })}>
            <strong>{titleOf(template)}</strong>
            <span>{template.manifest.spec.description || template.name}</span>
            <small>{template.manifest.spec.category || template.manifest.spec.baseImage || 'Program'}</small>
          </a>
        </li>
      ))}
    </ul>
  );
}

function SessionForm({ template }: { template: Template }) {
  const { spec } = template.manifest;
  const [variables, setVariables] = useState(1);
  const submit = async (values: Record<string, string>) => {
    const session = await send<Session>('POST', '/sessions', bodyOf(template.name, values));
    go(to(['sessions', session.name]));
  };
  return (
    <div class="panel form">
      <Form action="Start session" submit={submit}>
        <div class="columns">
          <Field label="Name" name="name" placeholder="chosen for you" hint="Lower-case letters, digits and hyphens" />
          <Field label="CPU" name="cpu" placeholder={String(spec.defaultResources?.cpu ?? '500m')} hint="Cores, such as 2 or 500m" />
          <Field label="Memory" name="memory" placeholder={String(spec.defaultResources?.memory ?? '512Mi')} hint="Such as 512Mi or 2Gi" />
        </div>
        <fieldset>
          <legend>Environment variables</legend>
          {Array.from({ length: variables }, (_, n) => (
            <div class="columns">
              <Field label={`Name of variable ${n + 1}`} name={`variable-${n}`} />
              <Field label={`Value of variable ${n + 1}`} name={`value-${n}`} />
            </div>
          ))}
          <button type="button" onClick={() => setVariables(variables + 1)}>Add a variable</button>
        </fieldset>
        <details>
          <summary>More settings</summary>
          <div class="columns">
            <Field label="Hibernate when unused for" name="idleTimeout" placeholder={spec.idleTimeout ?? 'never'} hint="Such as 30m or 2h" />
            <Field label="Stop after" name="maxSessionDuration" placeholder="never" hint="Such as 8h" />
            <Field label="Tags" name="tags" hint="Separated by commas" />
            {allowsImage(template) && <Field label="Image" name="image" placeholder={spec.baseImage ?? ''} />}
            {isOperator.value && <Field label="Owner" name="user" placeholder={user.value?.username ?? ''} />}
          </div>
          <div class="columns">
            <Field label="Restart policy" name="restart" placeholder={FROM_TEMPLATE} options={['never', 'on-failure', 'always']} />
            <Field label="If its machine is lost" name="onHostLost" placeholder={FROM_TEMPLATE} options={['wait', 'replace', 'exclusive']} />
            <Field label="Keep the home directory" name="persistentHome" placeholder={FROM_TEMPLATE} options={['yes', 'no']} />
          </div>
          <label class="check">
            <input type="checkbox" name="queue" value="yes" /> Wait for free capacity if all agents are full
          </label>
        </details>
      </Form>
    </div>
  );
}

/** Returns the body of the request. Leaves out what the user did not enter, so that the defaults apply. */
export function bodyOf(template: string, values: Record<string, string>): Record<string, unknown> {
  const env: Record<string, string> = {};
  for (const [field, name] of Object.entries(values)) {
    if (field.startsWith('variable-') && name) env[name] = values[field.replace('variable', 'value')] ?? '';
  }
  const given = (...fields: string[]) =>
    Object.fromEntries(fields.filter((field) => values[field]).map((field) => [field, values[field]]));
  const tags = (values.tags ?? '').split(',').map((tag) => tag.trim()).filter(Boolean);
  return {
    template,
    resources: given('cpu', 'memory'),
    ...given('name', 'idleTimeout', 'maxSessionDuration', 'image', 'user', 'restart'),
    ...(values.onHostLost === 'exclusive' ? { exclusive: true } : given('onHostLost')),
    ...(Object.keys(env).length && { env }),
    ...(tags.length && { tags }),
    ...(values.persistentHome && { persistentHome: values.persistentHome === 'yes' }),
    ...(values.queue && { whenFull: 'queue' }),
  };
}

export function titleOf(template: Template): string {
  return template.manifest.spec.displayName || template.name;
}

function allowsImage(template: Template): boolean {
  return (template.manifest.spec as { allowImage?: boolean }).allowImage === true;
}
