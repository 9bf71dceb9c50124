// Describes templates for the catalogue, the page of operators, and their sessions.
import type { Session, Template } from './api/types';
import { templates } from './state/live';
import { bytes, plural, quantity } from './text';
import { Field } from './ui/dialog';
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

/** Returns the resources of a size of the template, by default of the first one. */
export function resourcesOf(template: Template, size?: string): Session['resources'] {
  const { defaultResources, sizes } = template.manifest.spec;
  return { ...defaultResources, ...sizes?.find(({ name }) => !size || name === size)?.resources };
}

/** Returns a text such as `2 cores, 4 GiB, 1 GPU`. */
export function sizeOf({ cpu, memory, gpu }: Session['resources']): string {
  const text = `${plural(quantity(cpu ?? DEFAULT_CPU), 'core')}, ${bytes(quantity(memory ?? DEFAULT_MEMORY))}`;
  return gpu ? `${text}, ${plural(gpu, 'GPU')}` : text;
}

/** The menu of sizes, if the template has any. */
export function SizeField({ template, placeholder = '' }: { template: Template; placeholder?: string }) {
  const { sizes = [] } = template.manifest.spec;
  if (sizes.length === 0) return null;
  const labels = sizes.map(
    ({ name, description }) =>
      `${name}: ${sizeOf(resourcesOf(template, name))}${description ? ` (${description})` : ''}`,
  );
  return (
    <Field label="Size" name="size" options={sizes.map(({ name }) => name)} labels={labels} placeholder={placeholder} />
  );
}

export function matchesTemplate(template: Template): boolean {
  const { displayName, description, category, tags = [] } = template.manifest.spec;
  return matchesSearch(template.name, displayName, description, category, ...tags);
}

export function TemplateIcon(props: { name: string; template?: Template; size?: 'small' | 'large' }) {
  const template = props.template ?? findTemplate(props.name);
  return <Icon name={template ? titleOf(template) : props.name} url={template?.manifest.spec.icon} size={props.size} />;
}
