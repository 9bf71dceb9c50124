// Reads one page of a list that can be long. The address has its position, so Back returns to the previous page.
import { type ListPage, withQuery } from '../api/client';
import { place, to } from '../router';
import { type Pace, useQuery } from '../state/query';
import { plural } from '../text';

const PAGE_SIZE = 100;

export interface Page<T> {
  records: readonly T[];
  /** Revision of the state that they show. */
  revision: number;
  /** True if the list has other pages. */
  isPart: boolean;
  /** Returns a text such as `3 agents`. */
  count: (noun: string) => string;
  /** Returns the text for a page without records: this one, an error, or that it is still loading. */
  empty: (text: string) => string;
  /** Name of the position in the address. */
  parameter: string;
  next: string | null | undefined;
}

export function usePage<T>(
  path: string,
  list: string,
  { parameter = 'after', ...pace }: Pace & { parameter?: string } = {},
): Page<T> {
  const cursor = place.value.query.get(parameter);
  const { data, error, revision = 0 } = useQuery<ListPage>(withQuery(path, { limit: `${PAGE_SIZE}`, cursor }), pace);
  const records = (data?.[list] ?? []) as T[];
  const count = (noun: string) => {
    if (!data) return error ? '' : 'Loading';
    // Later pages repeat the total of the time when the first one was read.
    if (cursor) return `${records.length} more`;
    return plural(data.total, noun) + (data.nextCursor ? `, ${records.length} on this page` : '');
  };
  const empty = (text: string) => error?.message ?? (data ? text : 'Loading');
  return {
    records,
    revision,
    isPart: Boolean(cursor || data?.nextCursor),
    count,
    empty,
    parameter,
    next: data?.nextCursor,
  };
}

export function PageLinks({ page: { parameter, next, isPart }, label }: { page: Page<unknown>; label: string }) {
  if (!isPart) return null;
  const { [parameter]: cursor, ...filters } = Object.fromEntries(place.value.query);
  return (
    <nav class="pages" aria-label={`Pages of ${label}`}>
      {cursor && <a href={to(place.value.path, filters)}>First page</a>}
      {next && <a href={to(place.value.path, { ...filters, [parameter]: next })}>Next page</a>}
    </nav>
  );
}
