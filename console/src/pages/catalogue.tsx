// The templates from which a user can start sessions. This is the first page of users.
import { useRef, useState } from 'preact/hooks';
import { reword } from '../api/page_words';
import type { Template } from '../api/types';
import { go, place, setQuery, to } from '../router';
import { OwnSessions, SharedSessions } from '../session/cards';
import { findOrCreate } from '../session/create';
import { templates } from '../state/live';
import { isOperator } from '../state/login';
import { categoryOf, matchesTemplate, resourcesOf, sizeOf, TemplateIcon, titleOf } from '../template';
import { attempt } from '../ui/dialog';
import { Search } from '../ui/filters';
import { Heading } from '../ui/show';
import { NewSession } from './new_session';

export function Catalogue() {
  const { query } = place.value;
  const chosen = templates.all.value.find((template) => template.name === query.get('template'));
  if (chosen) return <NewSession key={chosen.name} template={chosen} />;

  const all = templates.all.value.filter((template) => isOperator.value || !isForTests(template));
  const category = query.get('category') ?? '';
  const categories = [...new Set(all.map(categoryOf))].sort((a, b) => a.localeCompare(b));
  const shown = all
    .filter((template) => (!category || categoryOf(template) === category) && matchesTemplate(template))
    .sort(
      (a, b) => Number(Boolean(a.unavailable)) - Number(Boolean(b.unavailable)) || titleOf(a).localeCompare(titleOf(b)),
    );
  const empty = all.length
    ? 'No template matches.'
    : 'There are no templates. An operator adds them on the page Templates.';
  return (
    <>
      <Heading title="Catalogue" note="Choose a program to start a session.">
        <Search label="Search templates" />
      </Heading>
      <OwnSessions />
      <SharedSessions />
      {categories.length > 1 && (
        <div class="chips" role="group" aria-label="Categories">
          {['', ...categories].map((name) => (
            <button type="button" aria-pressed={name === category} onClick={() => setQuery('category', name)}>
              {name || 'All'}
            </button>
          ))}
        </div>
      )}
      {shown.length === 0 && <p class="empty">{templates.complete.value ? empty : 'Loading'}</p>}
      <ul class="cards" aria-label="Templates">
        {shown.map((template) => (
          <Card key={template.name} template={template} />
        ))}
      </ul>
    </>
  );
}

/** The built-in templates `sleep` and `shell-loop` offer nothing to open. */
function isForTests(template: Template): boolean {
  return template.builtIn && !template.manifest.spec.ports?.length;
}

/** Returns whether a template needs no question: it has defaults for everything, and its files are kept. */
function startsAtOnce({ manifest: { spec }, unavailable }: Template): boolean {
  return Boolean(spec.persistentHome) && !unavailable && (spec.parameters ?? []).every((one) => one.default != null);
}

function Card({ template }: { template: Template }) {
  const form = to(['new'], { template: template.name });
  const tile = useRef<HTMLLIElement>(null);
  const [isStarting, setStarting] = useState(false);
  /** Name of the deleted session that still has the home. */
  const [ending, setEnding] = useState('');
  const start = async () => {
    const session = await findOrCreate(template.name, ({ name }) => setEnding(name)).catch(reword());
    // The user may have gone to other work during the wait.
    if (tile.current?.isConnected) go(session ? to(['sessions', session.name]) : form);
  };
  const click = async (event: MouseEvent) => {
    event.preventDefault();
    if (isStarting || event.detail > 1) return;
    setStarting(true);
    await attempt(start);
    setStarting(false);
    setEnding('');
  };
  return (
    <li ref={tile}>
      <a href={form} {...(startsAtOnce(template) && { onClick: click })} aria-busy={isStarting}>
        <TemplateIcon name={template.name} template={template} />
        <div>
          <strong>{titleOf(template)}</strong>
          <small>
            {categoryOf(template)} · {sizeOf(resourcesOf(template))}
          </small>
        </div>
        <p>{ending ? `Waiting for session ${ending} to end` : template.manifest.spec.description}</p>
        {template.unavailable && (
          <p>
            <strong>Unavailable:</strong> no machine can run it.
          </p>
        )}
      </a>
      {startsAtOnce(template) && (
        <a class="options" href={form} aria-label={`Options for ${titleOf(template)}`}>
          Options
        </a>
      )}
    </li>
  );
}
