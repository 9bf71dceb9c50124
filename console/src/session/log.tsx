// The log of a session, as it is written.
import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { ApiProblem, pause, request } from '../api/client';
import { lines } from '../api/lines';
import { visible } from '../text';

/** Lines of the first request, and lines that the page keeps. */
const TAIL = 1_000;
const MAX_LINES = 20_000;
const MAX_LINE_LENGTH = 16_384;
/** Lines that are rendered together, so that a new line does not render all others again. */
const BLOCK = 200;
const RETRY_MS = 1_000;
const MAX_RETRY_MS = 15_000;

/** Remembers how much of a log was read, so that a new connection continues there. */
export class LogPosition {
  private time = '';
  /** Lines with exactly this time. The next request returns them again. */
  private count = 0;
  private skip = 0;

  /** Returns the query of the next request. */
  query(): string {
    this.skip = this.count;
    const from = this.time ? `since=${encodeURIComponent(this.time)}` : `tail=${TAIL}`;
    return `follow=true&timestamps=true&${from}`;
  }

  /** Returns the time and text of a line, or null if it was read before. */
  take(line: string): { time: string; text: string } | null {
    const space = line.indexOf(' ');
    const time = line.slice(0, space);
    if (time === this.time && this.skip > 0) {
      this.skip--;
      return null;
    }
    this.count = time === this.time ? this.count + 1 : 1;
    this.time = time;
    this.skip = 0;
    return { time, text: line.slice(space + 1) };
  }
}

/** Removes colours, and makes all other control characters visible. A carriage return replaces the line so far. */
export function plain(text: string): string {
  const written = text.replace(/\u001b\[[0-9;:]*m/g, '').replace(/(?<!\r)\r+$/, '');
  return visible(written.slice(written.lastIndexOf('\r') + 1));
}

interface Line {
  /** Number of the line, counted from the first one that was read. */
  n: number;
  time: string;
  text: string;
}

export function Log({ session }: { session: string }) {
  const [blocks, setBlocks] = useState<Line[][]>([]);
  const [status, setStatus] = useState('Loading');
  const [filter, setFilter] = useState('');
  const [times, setTimes] = useState(false);
  const area = useRef<HTMLDivElement>(null);
  const atEnd = useRef(true);

  useEffect(() => {
    const stop = new AbortController();
    void follow(session, stop.signal, setStatus, (added) => setBlocks((blocks) => append(blocks, added)));
    return () => stop.abort();
  }, [session]);
  useLayoutEffect(() => {
    if (atEnd.current && area.current) area.current.scrollTop = area.current.scrollHeight;
  }, [blocks, filter]);

  const scrolled = () => {
    const { scrollTop, scrollHeight, clientHeight } = area.current!;
    atEnd.current = scrollHeight - scrollTop - clientHeight < 20;
  };
  return (
    <section class="log" aria-label="Log">
      <header>
        <input
          type="search"
          aria-label="Show only lines with"
          placeholder="Show only lines with"
          value={filter}
          onInput={(event) => setFilter(event.currentTarget.value)}
        />
        <label class="check">
          <input type="checkbox" checked={times} onChange={() => setTimes(!times)} /> Times
        </label>
        <span role="status">{status}</span>
      </header>
      <div class="output" ref={area} onScroll={scrolled} tabIndex={0} role="log" aria-label="Lines" aria-live="off">
        {blocks.map((block) => (
          <Block key={block[0]!.n} lines={block} filter={filter} times={times} />
        ))}
      </div>
    </section>
  );
}

function Block({ lines, filter, times }: { lines: Line[]; filter: string; times: boolean }) {
  const shown = filter ? lines.filter((line) => line.text.toLowerCase().includes(filter.toLowerCase())) : lines;
  const texts = shown.map((line) => (times ? `${new Date(line.time).toLocaleTimeString()}  ${line.text}` : line.text));
  return <pre>{texts.join('\n')}</pre>;
}

function append(blocks: Line[][], added: Line[]): Line[][] {
  const result = [...blocks];
  let last = result.at(-1) ?? [];
  if (result.length) result.pop();
  last = [...last];
  for (const line of added) {
    if (last.length === BLOCK) {
      result.push(last);
      last = [];
    }
    last.push(line);
  }
  if (last.length) result.push(last);
  return result.slice(-MAX_LINES / BLOCK);
}

async function follow(
  session: string,
  signal: AbortSignal,
  setStatus: (status: string) => void,
  add: (lines: Line[]) => void,
): Promise<void> {
  const position = new LogPosition();
  let n = 0;
  let delay = RETRY_MS;
  while (!signal.aborted) {
    try {
      const response = await request(`/sessions/${session}/logs?${position.query()}`, { signal });
      setStatus('Live');
      for await (const batch of lines(response.body!, undefined, MAX_LINE_LENGTH)) {
        const added = batch.map((line) => position.take(line)).filter((line) => line !== null);
        if (added.length === 0) continue;
        add(added.map(({ time, text }) => ({ n: n++, time, text: plain(text) })));
        delay = RETRY_MS;
      }
      // The stream of a running session ends only with the connection or the program.
      setStatus('End of the log');
    } catch (error) {
      if (signal.aborted) return;
      setStatus(error instanceof ApiProblem ? error.message : 'Connecting again');
    }
    await pause(delay, signal);
    delay = Math.min(2 * delay, MAX_RETRY_MS);
  }
}
