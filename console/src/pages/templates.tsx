// Templates, for operators: the list, and the page of one template.
import { requireTemplate } from '../api/as_shown';
import { send } from '../api/client';
import type { Template } from '../api/types';
import { go, place, to } from '../router';
import { templates } from '../state/live';
import { categoryOf, findTemplate, matchesTemplate, resourcesOf, sizeOf, TemplateIcon, titleOf } from '../template';
import { plural, quantity } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask } from '../ui/dialog';
import { Search } from '../ui/filters';
import { Ago, Heading } from '../ui/show';
import { type Column, ICON, Table } from '../ui/table';
import { Editor } from './template_editor';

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
  // The editor stays if the template is deleted, because it may have unsaved text.
  return (
    <>
      <Heading
        title={name}
        note={template && 'Changes apply to new sessions.'}
        icon={<TemplateIcon name={name} size="large" />}
      >
        {template && (
          <>
            <a class="button" href={to(['new'], { template: name })}>
              New session
            </a>
            <a class="button" href={to(['sessions'], { q: name })}>
              Its sessions
            </a>
            <ActionButton onClick={() => remove(template)}>Delete</ActionButton>
          </>
        )}
      </Heading>
      <Editor name={name} />
    </>
  );
}

async function remove(template: Template): Promise<void> {
  const text = `Users can no longer start ${titleOf(template)}. Its sessions continue. If it is reserved, their owners can no longer open them.`;
  if (!(await ask('Delete this template?', text, 'Delete template'))) return;
  await send('DELETE', `/templates/${template.name}?unchangedSince=${await requireTemplate(template)}`);
  go(to(['templates']));
}
