// Starts a session from a template.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import type { Session, Template } from '../api/types';
import { go, to } from '../router';
import { isOperator, user } from '../state/login';
import { DEFAULT_CPU, DEFAULT_MEMORY, TemplateIcon, titleOf } from '../template';
import { quantity } from '../text';
import { Field, Form } from '../ui/dialog';
import { Heading } from '../ui/show';

const FROM_TEMPLATE = 'from the template';
const GIB = 2 ** 30;

export function NewSession({ template }: { template: Template }) {
  const icon = <TemplateIcon name={template.name} size="large" />;
  return (
    <>
      <Heading title={`New session: ${titleOf(template)}`} note={template.manifest.spec.description} icon={icon}>
        <a class="button" href={to(['new'])}>Other templates</a>
      </Heading>
      <SessionForm template={template} />
    </>
  );
}

function SessionForm({ template }: { template: Template }) {
  const { spec } = template.manifest;
  const { cpu, memory } = spec.defaultResources ?? {};
  const short = (amount: number) => `${Number(amount.toFixed(3))}`;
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
          <Field label="CPU cores" name="cpu" type="amount" placeholder={short(quantity(cpu ?? DEFAULT_CPU))} />
          <Field label="Memory in GiB" name="memory" type="amount" placeholder={short(quantity(memory ?? DEFAULT_MEMORY) / GIB)} />
        </div>
        <details>
          <summary>More settings</summary>
          <div class="columns">
            <Field label="Hibernate when unused for" name="idleTimeout" placeholder={spec.idleTimeout ?? 'never'} hint="Such as 30m or 2h" />
            <Field label="Stop after" name="maxSessionDuration" placeholder="never" hint="Such as 8h" />
            <Field label="Tags" name="tags" hint="Separated by commas" />
            {spec.allowImage && <Field label="Image" name="image" placeholder={spec.baseImage ?? ''} />}
            {isOperator.value && <Field label="Owner" name="user" placeholder={user.value?.username ?? ''} />}
          </div>
          <div class="columns">
            <Field label="Restart policy" name="restart" placeholder={FROM_TEMPLATE} options={['never', 'on-failure', 'always']} />
            <Field label="If its machine is lost" name="onHostLost" placeholder={FROM_TEMPLATE} options={['wait', 'replace', 'exclusive']} />
            <Field label="Keep the home directory" name="persistentHome" placeholder={FROM_TEMPLATE} options={['yes', 'no']} />
          </div>
          {spec.allowEnv !== false && (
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
          )}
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
    resources: {
      ...(values.cpu && { cpu: `${Math.round(Number(values.cpu) * 1000)}m` }),
      ...(values.memory && { memory: `${Math.round(Number(values.memory) * 1024)}Mi` }),
    },
    ...given('name', 'idleTimeout', 'maxSessionDuration', 'image', 'user', 'restart'),
    ...(values.onHostLost === 'exclusive' ? { exclusive: true } : given('onHostLost')),
    ...(Object.keys(env).length && { env }),
    ...(tags.length && { tags }),
    ...(values.persistentHome && { persistentHome: values.persistentHome === 'yes' }),
    ...(values.queue && { whenFull: 'queue' }),
  };
}
