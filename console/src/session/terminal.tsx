// A terminal in a session. xterm.js is loaded when it is first used.
import { useEffect, useRef, useState } from 'preact/hooks';
import type { Session } from '../api/types';
import { wake } from './actions';
import { Execution, type ExitStatus } from './exec';

/** Starts the best shell that the session has. */
const SHELL = ['sh', '-c', 'command -v bash > /dev/null && exec bash; exec sh'];

/** Loads the terminal in the background, so that it also opens if the node of this page fails later. */
export function preload(): void {
  const load = () => void import('./xterm').catch(() => {});
  if ('requestIdleCallback' in window) requestIdleCallback(load);
  else setTimeout(load, 1_000);
}

export function Terminal({ session, focused }: { session: Session; focused: boolean }) {
  const area = useRef<HTMLDivElement>(null);
  const [end, setEnd] = useState<string | null>(null);
  const [attempt, setAttempt] = useState(0);
  const isRunning = session.programRuns === true;

  useEffect(() => {
    if (!isRunning) return;
    let stop = () => {};
    let stopped = false;
    setEnd(null);
    void connect(session.name, area.current!, (text) => !stopped && setEnd(text)).then((close) => {
      if (stopped) close();
      stop = close;
    });
    return () => {
      stopped = true;
      stop();
    };
  }, [session.name, isRunning, attempt]);
  useEffect(() => {
    if (focused) area.current?.querySelector('textarea')?.focus();
  }, [focused]);

  if (!isRunning) {
    return (
      <p class="empty">
        A terminal needs a running session. This one is {session.state}.{' '}
        {session.state === 'hibernated' && (
          <button type="button" onClick={() => wake(session)}>
            Wake
          </button>
        )}
      </p>
    );
  }
  return (
    <section class="terminal" aria-label="Terminal">
      <div ref={area} />
      {end !== null && (
        <p role="status">
          {end}{' '}
          <button type="button" onClick={() => setAttempt(attempt + 1)}>
            Start a new shell
          </button>
        </p>
      )}
    </section>
  );
}

/** Connects a terminal to a new shell. Returns a function that ends both. */
async function connect(session: string, area: HTMLElement, ended: (text: string) => void): Promise<() => void> {
  let xterm: typeof import('./xterm');
  try {
    xterm = await import('./xterm');
  } catch {
    ended('The terminal could not be loaded. Load the page again.');
    return () => {};
  }
  const { terminal, fit, close } = xterm.open(area);
  const shell = new Execution(session, SHELL, true, {
    output: (data) => terminal.write(data),
    end: (status) => ended(describe(status)),
  });
  const encoder = new TextEncoder();
  terminal.onData((text) => shell.write(encoder.encode(text)));
  terminal.onBinary((text) => shell.write(Uint8Array.from(text, (c) => c.charCodeAt(0))));
  terminal.onResize(({ cols, rows }) => shell.resize(cols, rows));
  shell.onOpen(() => shell.resize(terminal.cols, terminal.rows));
  // biome-ignore lint/suspicious/noFocusedTests: this `fit` resizes the terminal, and is no test
  const observer = new ResizeObserver(() => fit());
  observer.observe(area);
  terminal.focus();
  return () => {
    observer.disconnect();
    shell.close();
    close();
  };
}

function describe(status: ExitStatus | null): string {
  if (!status) return 'The connection was lost.';
  return status.error ?? `The shell ended with exit code ${status.exitCode}.`;
}
