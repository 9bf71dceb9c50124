// Filters of a list. The address contains them, so that other pages can link to a filtered list.
import { useEffect, useRef } from 'preact/hooks';
import { place, setQuery } from '../router';
import { capitalised } from '../text';

export function Search({ label }: { label: string }) {
  const input = useRef<HTMLInputElement>(null);
  useEffect(() => {
    const focus = (event: KeyboardEvent) => {
      const isTyping =
        event.target instanceof Element && event.target.closest('input, textarea, select, dialog, .xterm');
      if (event.key !== '/' || isTyping || event.ctrlKey || event.metaKey) return;
      event.preventDefault();
      input.current?.focus();
    };
    addEventListener('keydown', focus);
    return () => removeEventListener('keydown', focus);
  }, []);
  return (
    <input
      ref={input}
      type="search"
      aria-label={label}
      placeholder={`${label} ( / )`}
      value={place.value.query.get('q') ?? ''}
      onInput={(event) => setFilter('q', event.currentTarget.value)}
    />
  );
}

export function Choice(props: { label: string; name: string; options: readonly string[]; all: string }) {
  const value = place.value.query.get(props.name) ?? '';
  return (
    <select
      aria-label={props.label}
      value={value}
      onChange={(event) => setFilter(props.name, event.currentTarget.value)}
    >
      <option value="">{props.all}</option>
      {props.options.map((option) => (
        <option value={option} selected={option === value}>
          {capitalised(option)}
        </option>
      ))}
    </select>
  );
}

/** Changes a filter, and returns to the first page. */
function setFilter(name: string, value: string): void {
  setQuery('after', '');
  setQuery(name, value);
}

/** Returns whether one of the texts contains the text of the search field. */
export function matchesSearch(...texts: (string | null | undefined)[]): boolean {
  // Pages show `agent.went_away` as "agent went away".
  const fold = (text: string) => text.toLowerCase().replace(/[._]/g, ' ');
  const wanted = fold(place.value.query.get('q') ?? '').trim();
  return !wanted || texts.some((text) => text && fold(text).includes(wanted));
}
