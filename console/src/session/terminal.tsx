// A terminal in a session. xterm.js is a script of its own, which `preload.ts` loads.
import { useEffect, useRef, useState } from 'preact/hooks';
import type { Session } from '../api/types';
import { Execution, type ExitStatus } from './exec';

/**
 * Makes tmux unobtrusive: no status line and no prefix, so the user can run her own. tmux skips lines when it draws fast output, so
 * only its own history is complete. The wheel and the page keys scroll in that history, and any other key returns to the shell.
 */
const TMUX_SETTINGS = `
set -g status off
set -g prefix None
set -s escape-time 0
set -s default-terminal screen-256color
set -g history-limit 10000
set -g mouse on
set -g mode-keys emacs
bind -n PageUp if -F "#{alternate_on}" "send PageUp" "copy-mode -eu"
bind -n WheelUpPane if -F "#{mouse_any_flag}" "send -M" "if -F '#{alternate_on}' 'send -N 3 Up' 'copy-mode -e'"
bind -n WheelDownPane if -F "#{mouse_any_flag}" "send -M" "if -F '#{alternate_on}' 'send -N 3 Down'"
unbind -a -T copy-mode
bind -T copy-mode PageUp send -X page-up
bind -T copy-mode PageDown send -X page-down
bind -T copy-mode WheelUpPane send -N 3 -X scroll-up
bind -T copy-mode WheelDownPane send -N 3 -X scroll-down
bind -T copy-mode Any "send -X cancel; send"
`;

/** Starts the best shell that the session has. With tmux, the shell outlives the connection, and the next one returns to it. */
const SHELL = [
  'sh',
  '-c',
  `settings=$1
  shell=$(command -v bash || echo sh)
  set -- "$shell" -c '[ ! -r ~/.profile ] || . ~/.profile; unset TMUX TMUX_PANE; exec "$0"' "$shell"
  command -v tmux > /dev/null || exec "$@"
  exec tmux -u -f /dev/null -L "regent-$(echo "$HOME" | cksum | tr -d ' ')" start \\; if -F 1 "$settings" \\; \\
    new-session -A -s console "$@"`,
  'sh',
  TMUX_SETTINGS,
];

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
