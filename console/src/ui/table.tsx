// A table that renders only the visible rows, so that it stays fast with many thousands.
//
// The browser cannot size columns by rows that it does not have. So each column with a text measures its longest one. These
// columns share the room equally, but none takes more than it needs.
import type { ComponentChildren } from 'preact';
import { useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks';
import { go } from '../router';

/** Height of a row in pixels, as in `style.css`. */
const ROW = 46;
/** Rows that are rendered above and below the visible ones. */
const MARGIN = 6;

/** Padding of a cell, and room for a text with wider letters than the longest one, in pixels. */
const PADDING = 26;
/** Room for the arrow beside a title, or for an icon beside a text, in pixels. */
const ARROW = 16;
export const ICON = 30;
/** Width that a column of the class `name` gets before the others, in pixels. */
const HEAD_START = 64;

export interface Column<T> {
  title: ComponentChildren;
  /** One or two lines of any length. They set the width, and are the default of `show` and `by`. */
  text?: (record: T) => Text | [Text, Text];
  /** Further width that `show` needs, in pixels. */
  extra?: number;
  show?: (record: T) => ComponentChildren;
  /** Value to sort by. */
  by?: (record: T) => string | number;
  /** Sets the width of a column without a text. `wide` columns are hidden on small screens. */
  class?: string;
}

type Text = string | null | undefined;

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
  /** A remark, which is shown in the whole width of the row, in place of the second lines. */
  note?: (record: T) => Text;
  order?: Order;
  /** The records are one page of a longer list. They keep their order, because sorting would seem to cover all. */
  isPart?: boolean;
  empty: ComponentChildren;
}) {
  const { columns, records, keyOf } = props;
  const body = useRef<HTMLTableSectionElement>(null);
  const [order, setOrder] = useState<Order>(props.order ?? { column: 0, descending: false });
  const sorted = useMemo(
    () => (props.isPart ? records : sort(records, columns[order.column], order.descending, keyOf)),
    [records, order, props.isPart],
  );
  const styles = useMemo(() => columns.map((column) => styleOf(column, records)), [records]);
  const [first, count] = useVisibleRows(body, sorted.length);
  if (records.length === 0) return <div class="empty">{props.empty}</div>;

  const last = Math.min(sorted.length, first + count);
  const noted = columns.findIndex((column) => column.text);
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
            <th
              scope="col"
              class={column.class}
              style={styles[n]}
              aria-sort={props.isPart ? undefined : ariaSort(order, n)}
            >
              {!props.isPart && (column.by || column.text) ? (
                <button type="button" onClick={() => change(n)}>
                  {column.title}
                </button>
              ) : (
                column.title
              )}
            </th>
          ))}
        </tr>
      </thead>
      <Space height={first * ROW} />
      <tbody ref={body} onKeyDown={moveFocus}>
        {sorted.slice(first, last).map((record, n) => (
          <tr key={keyOf(record)} aria-rowindex={first + n + 2} onClick={(event) => click(event, record)}>
            {columns.map((column, n) => (
              <td class={column.class} style={styles[n]} title={linesOf(column, record).join('\n').trim() || undefined}>
                {column.show ? column.show(record) : <Lines lines={linesOf(column, record)} />}
                {n === noted && <Note text={props.note?.(record)} />}
              </td>
            ))}
          </tr>
        ))}
      </tbody>
      <Space height={(sorted.length - last) * ROW} />
    </table>
  );
}

export function Lines({ lines: [first, second] }: { lines: ComponentChildren[] }) {
  return (
    <>
      <div>{first || '–'}</div>
      {second && <small>{second}</small>}
    </>
  );
}

function Note({ text }: { text: Text }) {
  return text ? (
    <small class="note" title={text}>
      {text}
    </small>
  ) : null;
}

function linesOf<T>(column: Column<T>, record: T): string[] {
  return column.text ? [column.text(record)].flat().map((line) => line ?? '') : [];
}

let ruler: CanvasRenderingContext2D | null = null;

/** Returns the style that lets a column grow up to its longest text. */
function styleOf<T>(column: Column<T>, records: readonly T[]) {
  if (!column.text) return undefined;
  let longest = '';
  for (const record of records) {
    for (const line of linesOf(column, record)) if (line.length > longest.length) longest = line;
  }
  ruler ??= document.createElement('canvas').getContext('2d')!;
  const width = (text: string, pixels: number) => {
    ruler!.font = `${pixels}px system-ui, sans-serif`;
    return ruler!.measureText(text).width;
  };
  const needed = Math.max(width(longest, 14) + (column.extra ?? 0), width(String(column.title), 12) + ARROW);
  return {
    flex: `1 1 ${column.class?.includes('name') ? HEAD_START : 0}px`,
    maxWidth: `${Math.ceil(needed) + PADDING}px`,
  };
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
  const by = column?.by ?? (column?.text ? (record: T) => linesOf(column, record)[0]! : keyOf);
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
  // Small screens hide some controls, and some rows have none.
  const rows = [...row.parentElement!.children];
  if (step < 0) rows.reverse();
  const controls = rows
    .slice(rows.indexOf(row) + 1)
    .flatMap((next) => [...next.querySelectorAll<HTMLElement>('a, button:enabled')]);
  const control = controls.find((control) => control.offsetParent);
  if (!control) return;
  event.preventDefault();
  control.focus();
}
