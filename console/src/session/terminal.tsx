// A terminal in a session. xterm.js is loaded when it is first used.
import { useEffect, useRef, useState } from 'preact/hooks';
import type { Session } from '../api/types';
import { Execution, type ExitStatus } from './exec';

/**
 * Starts the best shell that the session has. With tmux, the shell outlives the connection, and the next one returns to it. tmux has
 * no keys, no status line and no second screen here, so the user does not notice it, and can run her own.
 */
const SHELL = [
  'sh',
  '-c',
  `shell=$(command -v bash || echo sh)
  set -- "$shell" -c '[ ! -r ~/.profile ] || . ~/.profile; unset TMUX TMUX_PANE; exec "$0"' "$shell"
  command -v tmux > /dev/null || exec "$@"
  exec tmux -u -f /dev/null -L "regent-$(echo "$HOME" | cksum | tr -d ' ')" start \\; set -g status off \\; set -g prefix None \\; \\
    set -s escape-time 0 \\; set -s default-terminal screen-256color \\; set -s terminal-overrides '*:smcup@:rmcup@:indn@' \\; \\
    new-session -A -s console "$@"`,
];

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
    return <p class="empty">A terminal needs a running session. This one is {session.state}.</p>;
  }
  return (
    <section class="terminal" aria-label="Terminal">
      <div ref={area} />
      {end !== null && (
        <p role="status">
          {end}{' '}
          <button type="button" onClick={() => setAttempt(attempt + 1)}>
            Connect again
          </button>
        </p>
      )}
    </section>
  );
}

/** Connects a terminal to the shell. Returns a function that ends the connection. */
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
  return (
    status.error ?? (status.exitCode ? `The shell ended with exit code ${status.exitCode}.` : 'The shell has ended.')
  );
}
