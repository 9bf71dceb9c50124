// The templates from which a user can start sessions. This is the first page of users.
import type { Template } from '../api/types';
import { place, setQuery, to } from '../router';
import { hasEnded } from '../session/actions';
import { rankOf, stateOf } from '../session/status';
import { sessions, templates } from '../state/live';
import { user } from '../state/login';
import { TemplateIcon, categoryOf, matchesTemplate, sizeOf, titleOf } from '../template';
import { Search } from '../ui/filters';
import { Heading, State } from '../ui/show';
import { NewSession } from './new_session';

/** Sessions above the catalogue. */
const RECENT = 4;

export function Catalogue() {
  const { query } = place.value;
  const all = templates.all.value;
  const chosen = all.find((template) => template.name === query.get('template'));
  if (chosen) return <NewSession key={chosen.name} template={chosen} />;

  const category = query.get('category') ?? '';
  const categories = [...new Set(all.map(categoryOf))].sort((a, b) => a.localeCompare(b));
  const shown = all
    .filter((template) => (!category || categoryOf(template) === category) && matchesTemplate(template))
    .sort((a, b) => titleOf(a).localeCompare(titleOf(b)));
  const empty = all.length ? 'No template matches.' : 'There are no templates. An operator adds them on the page Templates.';
  return (
    <>
      <Heading title="Catalogue" note="Choose a program to start a session.">
        <Search label="Search templates" />
      </Heading>
      <OwnSessions />
      {categories.length > 1 && (
        <div class="chips" role="group" aria-label="Categories">
          {['', ...categories].map((name) => (
            <button type="button" aria-pressed={name === category} onClick={() => setQuery('category', name)}>{name || 'All'}</button>
          ))}
        </div>
      )}
      {shown.length === 0 && <p class="empty">{templates.complete.value ? empty : 'Loading'}</p>}
      <ul class="cards" aria-label="Templates">
        {shown.map((template) => <Card key={template.name} template={template} />)}
      </ul>
    </>
  );
}

function Card({ template }: { template: Template }) {
  return (
    <li>
      <a href={to(['new'], { template: template.name })}>
        <TemplateIcon name={template.name} template={template} />
        <div>
          <strong>{titleOf(template)}</strong>
          <small>{categoryOf(template)} · {sizeOf(template.manifest.spec.defaultResources)}</small>
        </div>
        <p>{template.manifest.spec.description}</p>
      </a>
    </li>
  );
}

function OwnSessions() {
  const own = sessions.all.value.filter((session) => session.user === user.value?.username && !hasEnded(session));
  if (own.length === 0) return null;
  return (
    <section class="own" aria-label="Your sessions">
      <h2>Your sessions {own.length > RECENT && <a href={to(['sessions'])}>Show all</a>}</h2>
      <ul class="cards">
        {own.sort((a, b) => rankOf(a) - rankOf(b)).slice(0, RECENT).map((session) => (
          <li key={session.name}>
            <a href={to(['sessions', session.name])}>
              <TemplateIcon name={session.template} />
              <div>
                <strong>{session.name}</strong>
                <small><State value={stateOf(session)} /></small>
              </div>
            </a>
          </li>
        ))}
      </ul>
    </section>
  );
}
