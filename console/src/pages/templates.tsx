// Templates, for operators: the list, and an editor for manifests. The YAML library is loaded when it is first used.
import { useEffect, useState } from 'preact/hooks';
import { ApiProblem, parse, request, send, stale } from '../api/client';
import type { Template } from '../api/types';
import { go, place, to } from '../router';
import { templates } from '../state/live';
import { categoryOf, findTemplate, matchesTemplate, resourcesOf, sizeOf, TemplateIcon, titleOf } from '../template';
import { plural, quantity } from '../text';
import { ask, attempt, Form, tell } from '../ui/dialog';
import { Search } from '../ui/filters';
import { Icon } from '../ui/icon';
import { Ago, Heading } from '../ui/show';
import { type Column, ICON, Table } from '../ui/table';

type Manifest = Template['manifest'];

const EXAMPLE = `metadata:
  name: web
spec:
  displayName: Web server
  description: Serves the files of the session.
  category: Development
  command: [sh, -c, 'exec python3 -m http.server --bind 127.0.0.1 "$PORT"']
  ports:
    - {name: http, containerPort: 8080}
`;

const COLUMNS: Column<Template>[] = [
  {
    title: 'Name',
    show: (template) => (
      <a class="titled" href={to(['templates', template.name])}>
        <TemplateIcon name={template.name} template={template} size="small" /> <span>{template.name}</span>
      </a>
    ),
    text: (template) => template.name,
    extra: ICON,
    class: 'name',
  },
  { title: 'Category', text: categoryOf, class: 'wide' },
  { title: 'Runs', text: ({ manifest }) => manifest.spec.baseImage || 'a process', class: 'wide' },
  {
    title: 'Size',
    text: (template) => sizeOf(resourcesOf(template)),
    by: (template) => quantity(resourcesOf(template).memory),
    class: 'wide',
  },
  {
    title: 'Changed',
    show: (template) => <Ago time={template.updatedAt} />,
    by: (template) => template.updatedAt,
    class: 'age',
  },
];

export function Templates() {
  if (place.value.query.has('new')) {
    return (
      <>
        <Heading title="New template" note="Write or paste a manifest in YAML or JSON." />
        <Editor />
      </>
    );
  }
  const shown = templates.all.value.filter(matchesTemplate);
  return (
    <>
      <Heading title="Templates" note={plural(shown.length, 'template')}>
        <Search label="Search templates" />
        <a class="button primary" href={to(['templates'], { new: '' })}>
          New template
        </a>
      </Heading>
      <Table
        label="Templates"
        records={shown}
        columns={COLUMNS}
        keyOf={(template) => template.name}
        open={(template) => to(['templates', template.name])}
        empty={templates.complete.value ? 'No template matches.' : 'Loading'}
      />
    </>
  );
}

export function TemplatePage({ name }: { name: string }) {
  const template = findTemplate(name);
  if (!template)
    return <Heading title={name} note={templates.complete.value ? 'This template does not exist.' : 'Loading'} />;
  const remove = async () => {
    const text = `Users can no longer start ${titleOf(template)}. Its sessions continue. If it is reserved, their owners can no longer open them.`;
    if (!(await ask('Delete this template?', text, 'Delete template'))) return;
    if (await attempt(() => send('DELETE', `/templates/${name}`))) go(to(['templates']));
  };
  return (
    <>
      <Heading title={name} note="Changes apply to new sessions." icon={<TemplateIcon name={name} size="large" />}>
        <a class="button" href={to(['new'], { template: name })}>
          New session
        </a>
        <a class="button" href={to(['sessions'], { q: name })}>
          Its sessions
        </a>
        <button type="button" onClick={remove}>
          Delete
        </button>
      </Heading>
      <Editor name={name} />
    </>
  );
}

/** Edits a template, or creates one. The icon is kept out of the text, where it would fill pages. */
function Editor({ name }: { name?: string }) {
  const [text, setText] = useState(name ? null : EXAMPLE);
  const [icon, setIcon] = useState<string | null>();
  /** The stored template that the text is based on. */
  const [base, setBase] = useState<{ name: string; etag: string }>();
  const [warnings, setWarnings] = useState<string[] | null>(null);
  const remember = (name: string, response: Response) => setBase({ name, etag: response.headers.get('etag') ?? '' });

  useEffect(() => {
    if (!name) return;
    void attempt(async () => {
      const [yaml, response] = await Promise.all([import('yaml'), request(stale(`/templates/${name}`))]);
      // `parse` would replace control characters, which may be part of a script.
      const { manifest } = (await response.json()) as Template;
      remember(name, response);
      setIcon(manifest.spec.icon);
      setText(yaml.stringify({ ...manifest, spec: { ...manifest.spec, icon: undefined } }, { lineWidth: 0 }));
    });
  }, [name]);
  if (text === null) return <p class="empty">Loading</p>;

  const submit = async ({ check }: Record<string, string>) => {
    setWarnings(null);
    const body = await manifestOf(text, icon);
    const path = `/templates${base ? `/${base.name}` : ''}${check ? '?dryRun=true' : ''}`;
    const call = base ? { method: 'PUT', body, headers: { 'if-match': base.etag } } : { method: 'POST', body };
    const response = await request(path, call).catch((error) => {
      const isStale = error instanceof ApiProblem && error.problem.status === 412;
      throw isStale
        ? new Error('The template has changed since you opened it. Copy your text, and load the page again.')
        : error;
    });
    const answer = await parse<Template>(response);
    setWarnings(answer.warnings ?? []);
    if (check) return;
    remember(answer.name, response);
    tell(`Template ${answer.name} was saved.`);
    if (!answer.warnings?.length) go(to(['templates']));
  };
  const choose = (file: File | undefined) => {
    const reader = new FileReader();
    reader.onload = () => setIcon(reader.result as string);
    if (file) reader.readAsDataURL(file);
  };
  return (
    <div class="panel form">
      <Form
        action="Save template"
        submit={submit}
        more={
          <button type="submit" name="check" value="yes">
            Check
          </button>
        }
      >
        <label class="field">
          Manifest
          <textarea
            rows={20}
            spellcheck={false}
            value={text}
            onInput={(event) => {
              setText(event.currentTarget.value);
              setWarnings(null);
            }}
          />
        </label>
        <div class="actions">
          {icon && <Icon name="?" url={icon} />}
          <label class="button">
            Choose an icon
            <input type="file" accept="image/*" onChange={(event) => choose(event.currentTarget.files?.[0])} />
          </label>
          {icon && (
            <button type="button" class="quiet" onClick={() => setIcon(undefined)}>
              Remove the icon
            </button>
          )}
        </div>
        {warnings && (
          <div class={warnings.length ? 'attention warning' : 'attention calm'} role="status">
            {warnings.length ? <h2>{plural(warnings.length, 'warning')}</h2> : 'The manifest is valid.'}
            <ul>
              {warnings.map((warning) => (
                <li>{warning}</li>
              ))}
            </ul>
          </div>
        )}
      </Form>
    </div>
  );
}

/** Parses a manifest. A chosen icon replaces that in the text. */
export async function manifestOf(text: string, icon?: string | null): Promise<Manifest> {
  const [first, ...others] = (await import('yaml')).parseAllDocuments(text, { merge: true });
  if (others.length) throw new Error('Enter one template. To add several, run "regent template apply -f FILE".');
  if (first?.errors[0]) throw new Error(first.errors[0].message.split(/:?\n/)[0]);
  const manifest = first?.toJS() as Manifest | undefined;
  if (!manifest?.spec || typeof manifest.spec !== 'object')
    throw new Error('A manifest needs the keys "metadata" and "spec".');
  return icon ? { ...manifest, spec: { ...manifest.spec, icon } } : manifest;
}
