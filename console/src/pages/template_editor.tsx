// Edits the manifest of a template, or creates one.
//
// The editor shows the stored template, and follows its changes, until the user types. From then on it shows her draft, which only
// she can discard. The draft remembers the version that it is based on, so saving never overwrites a change that she has not seen.
import { useEffect, useRef, useState } from 'preact/hooks';
import { ApiProblem, parse, request, stale } from '../api/client';
import { reword } from '../api/page_words';
import type { Template } from '../api/types';
import { useHold } from '../leave';
import { go, to } from '../router';
import { findTemplate } from '../template';
import { plural } from '../text';
import { Form, tell } from '../ui/dialog';
import { Icon } from '../ui/icon';

type Manifest = Template['manifest'];

interface Version {
  text: string;
  /** Kept out of the text, where it would fill pages. */
  icon?: string | null;
  /** Identifies the stored template that the text is based on. Empty for a new template. */
  etag: string;
}

const EXAMPLE: Version = {
  text: `metadata:
  name: web
spec:
  displayName: Web server
  description: Serves the files of the session.
  category: Development
  command: [sh, -c, 'exec python3 -m http.server --bind 127.0.0.1 "$PORT"']
  ports:
    - {name: http, containerPort: 8080}
`,
  etag: '',
};
const CHANGED = 'The template has changed since you opened it.';

export function Editor(props: { name?: string }) {
  /** A new template gets its name when it is saved. */
  const [name, setName] = useState(props.name);
  const { stored, setStored, error, reload } = useStored(name);
  const [draft, setDraft] = useState<Version | null>(null);
  const [warnings, setWarnings] = useState<string[] | null>(null);
  const latestDraft = useRef(draft);
  latestDraft.current = draft;
  useHold(draft !== null, 'Your changes to the template are not saved.');

  const isMissing = stored === 'missing';
  const current = isMissing ? null : stored;
  const shown = draft ?? current;
  if (!shown) return <p class="empty">{isMissing ? 'This template does not exist.' : error || 'Loading'}</p>;

  const edit = (change: Partial<Version>) => {
    const next = { ...(latestDraft.current ?? shown), ...change };
    const isUndone = next.text === current?.text && next.icon === current.icon;
    setDraft(isUndone ? null : next);
    setWarnings(null);
  };
  const submit = async ({ check }: Record<string, string>) => {
    setWarnings(null);
    const body = await manifestOf(shown.text, shown.icon);
    const exists = name !== undefined && !isMissing;
    const path = `/templates${exists ? `/${name}` : ''}${check ? '?dryRun=true' : ''}`;
    const call = exists ? { method: 'PUT', body, headers: { 'if-match': shown.etag } } : { method: 'POST', body };
    const response = await request(path, call).catch((failure) => {
      reload();
      const isStale = failure instanceof ApiProblem && failure.problem.status === 412;
      if (isStale) throw new Error(`Not saved. ${CHANGED}`);
      return reword()(failure);
    });
    const answer = await parse<Template>(response);
    setWarnings(answer.warnings ?? []);
    if (check) return;

    const etag = response.headers.get('etag') ?? '';
    // The user may have typed on during the request.
    const later = latestDraft.current === draft ? null : latestDraft.current;
    setName(answer.name);
    setStored({ ...shown, etag });
    setDraft(later && { ...later, etag });
    tell(`Template ${answer.name} was saved.`);
    if (!answer.warnings?.length && !later) go(to(['templates']));
  };
  const choose = (file: File | undefined) => {
    const reader = new FileReader();
    reader.onload = () => edit({ icon: reader.result as string });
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
        {isMissing && (
          <p class="attention warning" role="status">
            This template was deleted. Saving creates it again.
          </p>
        )}
        {current && shown.etag !== current.etag && (
          <Conflict stored={current} keep={() => edit({ etag: current.etag })} discard={() => setDraft(null)} />
        )}
        <label class="field">
          Manifest
          <textarea
            rows={20}
            spellcheck={false}
            value={shown.text}
            onInput={(event) => edit({ text: event.currentTarget.value })}
          />
        </label>
        <div class="actions">
          {shown.icon && <Icon name="?" url={shown.icon} />}
          <label class="button">
            Choose an icon
            <input type="file" accept="image/*" onChange={(event) => choose(event.currentTarget.files?.[0])} />
          </label>
          {shown.icon && (
            <button type="button" class="quiet" onClick={() => edit({ icon: undefined })}>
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

function Conflict({ stored, keep, discard }: { stored: Version; keep: () => void; discard: () => void }) {
  return (
    <div class="attention warning">
      <p role="status">{CHANGED} If you keep your text, saving replaces that change.</p>
      <details>
        <summary>Show the stored template</summary>
        <pre class="output" tabIndex={0}>
          {stored.text}
        </pre>
      </details>
      <div class="actions">
        <button type="button" onClick={keep}>
          Keep my text
        </button>
        <button type="button" onClick={discard}>
          Discard my text
        </button>
      </div>
    </div>
  );
}

/** Reads the template, and again after each of its changes. `stored` is null until the first answer. */
function useStored(name: string | undefined) {
  const [stored, setStored] = useState<Version | 'missing' | null>(name ? null : EXAMPLE);
  const [error, setError] = useState('');
  const [reloads, setReloads] = useState(0);
  const listed = name ? findTemplate(name) : undefined;
  useEffect(() => {
    if (!name) return;
    const stop = new AbortController();
    readVersion(name, stop.signal).then(
      (found) => {
        // The same version keeps the text as the user has saved it, with her comments.
        if (!stop.signal.aborted) setStored((old) => (isSameVersion(old, found) ? old : found));
      },
      (failure: Error) => stop.signal.aborted || setError(failure.message),
    );
    return () => stop.abort();
  }, [name, listed?.updatedAt, reloads]);
  return { stored, setStored, error, reload: () => setReloads((count) => count + 1) };
}

function isSameVersion(a: Version | 'missing' | null, b: Version | 'missing'): boolean {
  return a !== null && a !== 'missing' && b !== 'missing' && a.etag === b.etag;
}

async function readVersion(name: string, signal: AbortSignal): Promise<Version | 'missing'> {
  try {
    const response = await request(stale(`/templates/${encodeURIComponent(name)}`), { signal });
    // `parse` would replace control characters, which may be part of a script.
    const { manifest } = (await response.json()) as Template;
    const { icon, ...spec } = manifest.spec;
    const text = (await loadYaml()).stringify({ ...manifest, spec }, { lineWidth: 0 });
    return { text, icon, etag: response.headers.get('etag') ?? '' };
  } catch (error) {
    if (error instanceof ApiProblem && error.problem.status === 404) return 'missing';
    throw error;
  }
}

/** Parses a manifest. A chosen icon replaces that in the text. */
export async function manifestOf(text: string, icon?: string | null): Promise<Manifest> {
  const [first, ...others] = (await loadYaml()).parseAllDocuments(text, { merge: true });
  if (others.length) throw new Error('Enter one template. To add several, run "regent template apply -f FILE".');
  if (first?.errors[0]) throw new Error(first.errors[0].message.split(/:?\n/)[0]);
  const manifest = first?.toJS() as Manifest | undefined;
  if (!manifest?.spec || typeof manifest.spec !== 'object')
    throw new Error('A manifest needs the keys "metadata" and "spec".');
  return icon ? { ...manifest, spec: { ...manifest.spec, icon } } : manifest;
}

function loadYaml() {
  return import('../yaml').catch(() => {
    throw new Error('A part of the editor could not be loaded. Open the console again, if necessary on another node.');
  });
}
