// A table that renders only the visible rows, so that it stays fast with many thousands.
import type { ComponentChildren } from 'preact';
import { useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks';
import { go } from '../router';

/** Height of a row in pixels, as in `style.css`. */
const ROW = 40;
/** Rows that are rendered above and below the visible ones. */
const MARGIN = 6;

export interface Column<T> {
  title: ComponentChildren;
  show: (record: T) => ComponentChildren;
  /** Value to sort by. Columns without it are not sortable. */
  by?: (record: T) => string | number;
  /** `wide` columns are hidden on small screens. */
  class?: string;
}

interface Order {
  column: number;
  descending: boolean;
}

export function Table<T>(props: {
  label: string;
  records: readonly T[];
  columns: readonly Column<T>[];
  keyOf: (record: T) => string;
  /** Address of a record. A click anywhere in the row opens it. */
  open?: (record: T) => string;
  order?: Order;
  empty: ComponentChildren;
}) {
  const { columns, records, keyOf } = props;
  const body = useRef<HTMLTableSectionElement>(null);
  const [order, setOrder] = useState<Order>(props.order ?? { column: 0, descending: false });
  const sorted = useMemo(() => sort(records, columns[order.column], order.descending, keyOf), [records, order]);
  const [first, count] = useVisibleRows(body, sorted.length);
  if (records.length === 0) return <div class="empty">{props.empty}</div>;

  const last = Math.min(sorted.length, first + count);
  const change = (column: number) =>
    setOrder({ column, descending: order.column === column ? !order.descending : false });
  const click = (event: MouseEvent, record: T) => {
    const isControl = event.target instanceof Element && event.target.closest('a, button, input, select, .select');
    if (props.open && !isControl && !getSelection()?.toString()) go(props.open(record));
  };
  return (
    <table aria-label={props.label} aria-rowcount={sorted.length + 1}>
      <thead>
        <tr aria-rowindex={1}>
          {columns.map((column, n) => (
            <th scope="col" class={column.class} aria-sort={ariaSort(order, n)}>
              {column.by ? <button type="button" onClick={() => change(n)}>{column.title}</button> : column.title}
            </th>
          ))}
        </tr>
      </thead>
      <Space height={first * ROW} />
      <tbody ref={body} onKeyDown={moveFocus}>
        {sorted.slice(first, last).map((record, n) => (
          <tr key={keyOf(record)} aria-rowindex={first + n + 2} onClick={(event) => click(event, record)}>
            {columns.map((column) => <td class={column.class}>{column.show(record)}</td>)}
          </tr>
        ))}
      </tbody>
      <Space height={(sorted.length - last) * ROW} />
    </table>
  );
}

/** Fills the place of rows that are not rendered. */
function Space({ height }: { height: number }) {
  return (
    <tbody class="space" aria-hidden="true">
      <tr style={{ height: `${height}px` }}>{height > 0 && <td />}</tr>
    </tbody>
  );
}

/** Returns the first row to render and the number of rows. */
function useVisibleRows(body: { current: HTMLElement | null }, total: number): [number, number] {
  const [first, setFirst] = useState(0);
  const [count, setCount] = useState(Math.ceil(innerHeight / ROW) + 2 * MARGIN);
  useLayoutEffect(() => {
    const update = () => {
      const table = body.current?.closest('table');
      if (!table) return;
      const above = Math.floor(-table.getBoundingClientRect().top / ROW);
      // Changes in steps, so that scrolling by one row usually renders nothing.
      const start = Math.floor((above - MARGIN / 2) / MARGIN) * MARGIN;
      setFirst(Math.max(0, Math.min(start, Math.floor(total / MARGIN) * MARGIN)));
      setCount(Math.ceil(innerHeight / ROW) + 2 * MARGIN);
    };
    update();
    addEventListener('scroll', update, { passive: true });
    addEventListener('resize', update);
    return () => {
      removeEventListener('scroll', update);
      removeEventListener('resize', update);
    };
  }, [total]);
  return [first, count];
}

function sort<T>(
  records: readonly T[],
  column: Column<T> | undefined,
  descending: boolean,
  keyOf: (record: T) => string,
): T[] {
  const by = column?.by ?? keyOf;
  const keyed = records.map((record) => ({ record, value: by(record), key: keyOf(record) }));
  const compare = (a: string | number, b: string | number) => (a < b ? -1 : a > b ? 1 : 0);
  keyed.sort((a, b) => (descending ? -1 : 1) * compare(a.value, b.value) || compare(a.key, b.key));
  return keyed.map(({ record }) => record);
}

function ariaSort(order: Order, column: number) {
  if (order.column !== column) return undefined;
  return order.descending ? 'descending' : 'ascending';
}

/** The arrow keys move between rows. */
function moveFocus(event: KeyboardEvent): void {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  const row = event.target instanceof Element ? event.target.closest('tr') : null;
  if (!step || !row || (event.target as Element).matches('select, input')) return;
  const next = step > 0 ? row.nextElementSibling : row.previousElementSibling;
  const control = next?.querySelector<HTMLElement>('a, button');
  if (!control) return;
  event.preventDefault();
  control.focus();
}
