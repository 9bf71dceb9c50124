// A small line chart of the last hour, or of less time.
import { duration } from '../text';

const WIDTH = 100;
const HEIGHT = 32;
const HOUR_MS = 3_600_000;

export interface Point {
  time: number;
  value: number;
}

export function Chart(props: {
  title: string;
  points: readonly Point[];
  format?: (value: number) => string;
  limit?: number;
}) {
  const { title, limit } = props;
  const newest = props.points.at(-1)?.time ?? 0;
  const points = props.points.filter((point) => newest - point.time <= HOUR_MS);
  const format = props.format ?? ((value: number) => value.toLocaleString('en'));
  const values = points.map((point) => point.value);
  const last = values.at(-1) ?? 0;
  const max = Math.max(limit || 1, ...values);
  // A node that has just started has a shorter history, which fills the whole width.
  const span = Math.min(HOUR_MS, Math.max(1, newest - (points[0]?.time ?? newest)));
  const x = (time: number) => (WIDTH * (1 - (newest - time) / span)).toFixed(2);
  const y = (value: number) => (HEIGHT - 1 - (HEIGHT - 4) * (value / max)).toFixed(2);
  const line = points.map((point) => `${x(point.time)} ${y(point.value)}`).join('L');
  const range = [...new Set([Math.min(...values, last), Math.max(...values, last)].map((value) => format(value)))].join(
    ' to ',
  );
  const period = span > 0.98 * HOUR_MS ? 'in the last hour' : `in the last ${duration(span)}`;
  return (
    <figure class="chart">
      <figcaption>
        <span>{title}</span>
        <span>
          <strong>{points.length > 0 ? format(last) : '–'}</strong>
          {limit ? ` of ${format(limit)}` : ''}
        </span>
      </figcaption>
      <svg
        viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
        preserveAspectRatio="none"
        role="img"
        aria-label={`${title}: ${range} ${period}`}
      >
        {points.length > 1 && (
          <>
            <path class="area" d={`M0 ${HEIGHT}L${line}L${WIDTH} ${HEIGHT}Z`} />
            <path class="line" d={`M${line}`} />
          </>
        )}
        {limit ? <path class="limit" d={`M0 ${y(limit)}H${WIDTH}`} /> : null}
      </svg>
      <small>{points.length > 1 ? `${range} ${period}` : 'The first values arrive in a few seconds'}</small>
    </figure>
  );
}
