// Describes templates for the catalogue, the page of operators, and their sessions.
import type { Session, Template } from './api/types';
import { templates } from './state/live';
import { bytes, plural, quantity } from './text';
import { matchesSearch } from './ui/filters';
import { Icon } from './ui/icon';

/** Resources of a template that names none, as in the server. */
export const DEFAULT_CPU = '500m';
export const DEFAULT_MEMORY = '512Mi';

/** Returns nothing if the template was deleted, or if the user may not use it. */
export function findTemplate(name: string): Template | undefined {
  return templates.all.value.find((template) => template.name === name);
}

export function titleOf(template: Template): string {
  return template.manifest.spec.displayName || template.name;
}

export function categoryOf(template: Template): string {
  return template.manifest.spec.category || 'Other';
}

/** Returns a text such as `2 cores, 4 GiB`. */
export function sizeOf(resources: Session['resources'] | undefined): string {
  return `${plural(quantity(resources?.cpu ?? DEFAULT_CPU), 'core')}, ${bytes(quantity(resources?.memory ?? DEFAULT_MEMORY))}`;
}

export function matchesTemplate(template: Template): boolean {
  const { displayName, description, category, tags = [] } = template.manifest.spec;
  return matchesSearch(template.name, displayName, description, category, ...tags);
}

export function TemplateIcon(props: { name: string; template?: Template; size?: 'small' | 'large' }) {
  const template = props.template ?? findTemplate(props.name);
  return <Icon name={template ? titleOf(template) : props.name} url={template?.manifest.spec.icon} size={props.size} />;
}
