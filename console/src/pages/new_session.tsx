// Starts a session from a template.

import { useState } from 'preact/hooks';
import { send } from '../api/client';
import { reword } from '../api/page_words';
import type { Home, Session, Template } from '../api/types';
import { useHold } from '../leave';
import { go, place, to } from '../router';
import { createWithUsualName, isOnlyInTrash } from '../session/create';
import { useHomes } from '../state/homes';
import { isOperator, user } from '../state/login';
import { useSecrets } from '../state/secrets';
import { DEFAULT_CPU, DEFAULT_MEMORY, resourcesOf, SizeField, TemplateIcon, titleOf } from '../template';
import { quantity } from '../text';
import { Field, Form } from '../ui/dialog';
import { Heading } from '../ui/show';

const FROM_TEMPLATE = 'from the template';
const GIB = 2 ** 30;
/** Labels of the fields of the request, for its errors. */
const LABELS = {
  name: 'Name',
  size: 'Size',
  'resources.cpu': 'CPU cores',
  'resources.memory': 'Memory',
  'resources.disk': 'Disk',
  persistentHome: 'Keep the home directory',
  home: 'Home',
  idleTimeout: 'Hibernate when unused for',
  maxSessionDuration: 'End after',
  tags: 'Tags',
  image: 'Image',
  user: 'Owner',
  restart: 'Restart policy',
  onHostLost: 'If its machine is lost',
  'placement.region': 'Region',
  'placement.labels': 'Labels of the agent',
  env: 'Environment variables',
  secrets: 'Environment variables',
};

type Parameter = NonNullable<Template['manifest']['spec']['parameters']>[number];

export function NewSession({ template }: { template: Template }) {
  const icon = <TemplateIcon name={template.name} size="large" />;
  return (
    <>
      <Heading title={`New session: ${titleOf(template)}`} note={template.manifest.spec.description} icon={icon}>
        <a class="button" href={to(['new'])}>
          Other templates
        </a>
      </Heading>
      {template.unavailable && <p class="attention">Unavailable: {template.unavailable}</p>}
      <SessionForm template={template} />
    </>
  );
}

function SessionForm({ template }: { template: Template }) {
  const { spec } = template.manifest;
  const onHostLost = spec.exclusive ? 'exclusive' : (spec.onHostLost ?? 'wait');
  const short = (amount: number) => `${Number(amount.toFixed(3))}`;
  const [variables, setVariables] = useState(1);
  const secrets = useSecrets('user')?.map((secret) => secret.name) ?? [];
  /** The page Homes links here with the name of a home. */
  const linked = place.value.query.get('home') ?? '';
  const [entered, setEntered] = useState<Record<string, string>>(linked ? { home: linked, persistentHome: 'yes' } : {});
  const { cpu, memory, disk } = resourcesOf(template, entered.size);
  const isKept = entered.persistentHome ? entered.persistentHome === 'yes' : Boolean(spec.persistentHome);
  const isErased = entered.persistentHome ? !isKept : spec.persistentHome === false;
  const [hasText, setHasText] = useState(false);
  useHold(hasText, 'The settings that you have entered will be lost.');
  const track = (event: Event) => {
    if (event.target instanceof HTMLInputElement) setHasText(true);
    const { name, value } = event.target as HTMLInputElement;
    if (['home', 'persistentHome', 'size', 'user'].includes(name)) setEntered({ ...entered, [name]: value.trim() });
  };
  const submit = async (values: Record<string, string>) => {
    const body = bodyOf(template.name, values, spec.parameters);
    const isLikeTile = spec.persistentHome && isKept && !values.name && !values.user;
    const session = await (isLikeTile
      ? createWithUsualName(template.name, body)
      : send<Session>('POST', '/sessions', body)
    ).catch(reword(LABELS));
    go(to(['sessions', session.name]));
  };
  return (
    <div class="panel form" onInput={track}>
      <Form action="Start session" submit={submit}>
        <SizeField template={template} />
        <div class="columns">
          <Field label="Name" name="name" placeholder="chosen for you" hint="Lower-case letters, digits and hyphens" />
          <Field label="CPU cores" name="cpu" type="amount" placeholder={short(quantity(cpu ?? DEFAULT_CPU))} />
          <Field
            label="Memory in GiB"
            name="memory"
            type="amount"
            placeholder={short(quantity(memory ?? DEFAULT_MEMORY) / GIB)}
          />
          <Field
            label="Disk in GiB"
            name="disk"
            type="amount"
            placeholder={disk ? short(quantity(disk) / GIB) : 'optional'}
          />
        </div>
        {spec.parameters?.map(({ name, description, default: value, choices }) => (
          <Field
            key={name}
            label={name}
            name={`parameter-${name}`}
            hint={description}
            value={value ?? ''}
            required={value == null}
            {...(choices && { options: choices, placeholder: value == null ? 'choose one' : '' })}
          />
        ))}
        <div class="columns">
          <Field
            label="Keep the home directory"
            name="persistentHome"
            placeholder={`${FROM_TEMPLATE}: ${spec.persistentHome ? 'yes' : 'no'}`}
            options={['yes', 'no']}
            value={linked && 'yes'}
          />
          {isKept && <Field label="Home" name="home" value={entered.home ?? ''} placeholder={template.name} />}
        </div>
        <div role="status">
          {isKept ? (
            <HomeNote
              name={entered.home || template.name}
              template={template}
              owner={entered.user || (user.value?.username ?? '')}
            />
          ) : (
            <p class="attention warning">
              The session gets a temporary home.{' '}
              {isErased ? 'Its files are deleted with the session.' : 'Its files go to the trash with the session.'}
            </p>
          )}
        </div>
        <details>
          <summary>More settings</summary>
          <div class="columns">
            <Field
              label="Hibernate when unused for"
              name="idleTimeout"
              placeholder={spec.idleTimeout ?? 'never'}
              hint="Such as 30m or 2h"
            />
            <Field
              label="End after"
              name="maxSessionDuration"
              placeholder={spec.maxSessionDuration ?? 'never'}
              hint="Such as 8h"
            />
            <Field label="Tags" name="tags" hint="Separated by commas" />
            {spec.allowImage && <Field label="Image" name="image" placeholder={spec.baseImage ?? ''} />}
            {isOperator.value && <Field label="Owner" name="user" placeholder={user.value?.username ?? ''} />}
          </div>
          <div class="columns">
            <Field
              label="Restart policy"
              name="restart"
              placeholder={`${FROM_TEMPLATE}: ${spec.restart ?? 'never'}`}
              options={['never', 'on-failure', 'always']}
            />
            <Field
              label="If its machine is lost"
              name="onHostLost"
              placeholder={`${FROM_TEMPLATE}: ${onHostLost}`}
              options={['wait', 'restore', 'replace', 'exclusive']}
            />
          </div>
          <div class="columns">
            <Field label="Region" name="region" placeholder="any" />
            <Field label="Labels of the agent" name="labels" placeholder="any" hint="Such as disk=ssd, rack=2" />
          </div>
          {(spec.allowEnv ?? spec.allowExec) !== false && (
            <fieldset>
              <legend>Environment variables</legend>
              {Array.from({ length: variables }, (_, n) => (
                <div class="columns">
                  <Field label={`Name of variable ${n + 1}`} name={`variable-${n}`} />
                  <Field label={`Value of variable ${n + 1}`} name={`value-${n}`} />
                  {secrets.length > 0 && (
                    <Field
                      label={`Or secret for variable ${n + 1}`}
                      name={`secret-${n}`}
                      options={secrets}
                      placeholder="none"
                    />
                  )}
                </div>
              ))}
              <button type="button" onClick={() => setVariables(variables + 1)}>
                Add a variable
              </button>
            </fieldset>
          )}
          {spec.whenFull !== 'queue' && (
            <label class="check">
              <input type="checkbox" name="queue" value="yes" /> Wait for free capacity if all agents are full
            </label>
          )}
        </details>
      </Form>
    </div>
  );
}

function HomeNote({ name, template, owner }: { name: string; template: Template; owner: string }) {
  const homes = useHomes(owner);
  if (!homes) return <p class="attention calm">The files are kept in home {name}.</p>;
  const { text, isUsable } = describeHome(
    name,
    template,
    homes.find((home) => home.name === name),
  );
  const others = homes.filter((home) => home.name !== name && describeHome(home.name, template, home).isUsable);
  return (
    <>
      <p class={isUsable ? 'attention calm' : 'attention'}>{text}</p>
      {isOnlyInTrash(name, homes) && (
        <p class="attention warning">
          A home of this name is in the trash. <a href={to(['homes'], { q: `${name}~` })}>Undelete it</a> first if you
          want to continue with its files.
        </p>
      )}
      {others.length > 0 && (
        <p>
          <small>Other homes that you can enter: {others.map((home) => home.name).join(', ')}</small>
        </p>
      )}
    </>
  );
}

/** Describes the persistent home of a new session. `home` is the owner's home with this name, if there is one. */
export function describeHome(
  name: string,
  template: Template,
  home: Home | undefined,
): { text: string; isUsable: boolean } {
  const usable = (text: string) => ({
    text: `${text} Its files are kept when you delete the session.`,
    isUsable: true,
  });
  const refused = (reason: string) => ({
    text: `Home ${name} ${reason}. Enter another name for the home.`,
    isUsable: false,
  });
  if (!home) return usable(`Home ${name} will be new and empty.`);
  if (home.state === 'trashed') return refused('is in the trash');
  if (home.state === 'deleting') return refused('is being deleted');
  if (home.state === 'unknown') return refused('must be assigned by an admin first');
  const { allowExec, allowedUsers, allowedGroups, network } = template.manifest.spec;
  const isOfOther = home.template !== template.name;
  if (isOfOther && (home.bound || allowExec === false)) return refused(`belongs to template ${home.template}`);
  if (home.session) return refused(`is in use by session ${home.session}`);
  const where = home.storage ? ` on storage ${home.storage}` : home.agentId ? ` on agent ${home.agentId}` : '';
  const binds = isOfOther && (network === 'restricted' || allowedUsers || allowedGroups);
  return usable(
    `The session continues with home ${name}${where}.${binds ? ' Afterwards, no other template can use this home.' : ''}`,
  );
}

/** Returns the body of the request. Leaves out what the user did not enter, so that the defaults apply. */
export function bodyOf(
  template: string,
  values: Record<string, string>,
  parameters: Parameter[] = [],
): Record<string, unknown> {
  const env: Record<string, string> = {};
  const secrets: Record<string, string> = {};
  for (const [field, entered] of Object.entries(values)) {
    if (!field.startsWith('variable-')) continue;
    const value = values[field.replace('variable', 'value')] ?? '';
    const secret = values[field.replace('variable', 'secret')];
    const name = entered || secret;
    if (!name) continue;
    if (secret) secrets[name] = secret;
    // The API refuses a variable that has both.
    if (value || !secret) env[name] = value;
  }
  const given = (...fields: string[]) =>
    Object.fromEntries(fields.filter((field) => values[field]).map((field) => [field, values[field]]));
  const list = (text = '') =>
    text
      .split(',')
      .map((item) => item.trim())
      .filter(Boolean);
  const tags = list(values.tags);
  const labels = list(values.labels).map((label) => {
    const pair = /^(.+?)\s*=\s*(.*)$/.exec(label);
    if (!pair) throw new Error(`The label ${label} has no value. Write it as KEY=VALUE.`);
    return pair.slice(1);
  });
  // A form drops line breaks and outer spaces, also from the texts of the template.
  const plain = (text: string) => text.replace(/[\r\n]/g, '').trim();
  const chosen = parameters.map(({ name, default: value, choices = [] }) => {
    const entered = values[`parameter-${name}`] ?? '';
    return [name, [value, ...choices].find((known) => known != null && plain(known) === plain(entered)) ?? entered];
  });
  return {
    template,
    resources: {
      ...(values.cpu && { cpu: `${Math.round(Number(values.cpu) * 1000)}m` }),
      ...(values.memory && { memory: `${Math.round(Number(values.memory) * 1024)}Mi` }),
      ...(values.disk && { disk: `${Math.round(Number(values.disk) * 1024)}Mi` }),
    },
    ...given('name', 'size', 'idleTimeout', 'maxSessionDuration', 'image', 'user', 'restart', 'home'),
    ...(values.onHostLost === 'exclusive' ? { exclusive: true } : given('onHostLost')),
    ...(Object.keys(env).length && { env }),
    ...(Object.keys(secrets).length && { secrets }),
    ...(chosen.length && { parameters: Object.fromEntries(chosen) }),
    ...((values.region || labels.length) && { placement: { ...given('region'), labels: Object.fromEntries(labels) } }),
    ...(tags.length && { tags }),
    ...(values.persistentHome && { persistentHome: values.persistentHome === 'yes' }),
    ...(values.queue && { whenFull: 'queue' }),
  };
}
