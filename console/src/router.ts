// Maps addresses below `/console/` to pages.
import { signal } from '@preact/signals';
import { askToLeave } from './leave';
import { BASE } from './root';

export interface Place {
  /** Parts of the path, such as `['sessions', 'NAME', 'log']`. */
  path: string[];
  query: URLSearchParams;
}

export const place = signal<Place>(read());
/** True if a click in the console led to this page. Other sites can choose the address and move through the history. */
export const isChosen = signal(false);

/** Returns the address of a page. */
export function to(path: string[], query: Record<string, string> = {}): string {
  const search = new URLSearchParams(query).toString();
  return BASE + path.map(encodeURIComponent).join('/') + (search && `?${search}`);
}

/** Records a click in the console. A reload of this page then counts as one, too. */
export function choose(): void {
  isChosen.value = true;
  history.replaceState({ isChosen: true }, '');
}

/** Shows another page. Unlike a link, it asks no question about unsaved work. */
export function go(address: string, replace = false): void {
  if (replace) history.replaceState(history.state, '', address);
  else history.pushState(null, '', address);
  place.value = read();
  if (!replace) choose();
  if (!replace) scrollTo(0, 0);
}

/** Changes one value of the query, such as a filter. */
export function setQuery(name: string, value: string): void {
  const query = new URLSearchParams(place.value.query);
  if (value) query.set(name, value);
  else query.delete(name);
  go(to(place.value.path, Object.fromEntries(query)), true);
}

/** Follows links to other pages without loading the console again. */
export function start(): void {
  const [navigation] = performance.getEntriesByType('navigation') as PerformanceNavigationTiming[];
  isChosen.value = navigation?.type === 'reload' && history.state?.isChosen === true;
  addEventListener('popstate', () => {
    const leave = () => {
      isChosen.value = false;
      place.value = read();
    };
    // The browser has changed the address already, and a page cannot prevent that.
    const stay = () => history.pushState(null, '', to(place.value.path, Object.fromEntries(place.value.query)));
    askToLeave(location.pathname + location.search, leave, stay);
  });
  addEventListener('click', (event) => {
    const link = event.target instanceof Element ? event.target.closest('a') : null;
    const isPlain = event.button === 0 && !event.metaKey && !event.ctrlKey && !event.shiftKey && !event.altKey;
    if (!link || !isPlain || event.defaultPrevented || link.target || link.hasAttribute('download')) return;
    if (link.origin !== location.origin || !link.pathname.startsWith(BASE)) return;
    event.preventDefault();
    const address = link.pathname + link.search;
    if (link.hash && link.pathname === location.pathname) document.querySelector<HTMLElement>(link.hash)?.focus();
    else askToLeave(address, () => go(address));
  });
}

function read(): Place {
  const path = (globalThis.location?.pathname ?? BASE).slice(BASE.length).split('/').filter(Boolean);
  return { path: path.map(decode), query: new URLSearchParams(globalThis.location?.search) };
}

function decode(part: string): string {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}
