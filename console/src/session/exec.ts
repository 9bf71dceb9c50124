// Runs commands in a session. The first byte of each message names its channel.
import { openSocket, pause } from '../api/client';
import { nodes } from '../api/nodes';
import { bytes, visible } from '../text';

const STDIN = 0;
const STDOUT = 1;
const STDERR = 2;
const STATUS = 3;
const RESIZE = 4;
/** Bytes that `run` collects. A session could print without end. */
const MAX_OUTPUT = 8 * 2 ** 20;
/** Characters of its error message. */
const MAX_ERROR = 500;
/** Few, because browsers hide why a WebSocket was refused, and the reason may be permanent. */
const MAX_ATTEMPTS = 4;
const MAX_BACKOFF_MS = 500;
const CONNECTION_LOST = 'The connection to the session was lost.';

export interface ExitStatus {
  exitCode?: number;
  error?: string;
}

interface Handlers {
  output: (data: Uint8Array, isError: boolean) => void;
  /** Called once. `null` if the connection was lost. */
  end: (status: ExitStatus | null) => void;
}

export class Execution {
  private readonly socket: WebSocket;
  private ended = false;

  constructor(session: string, command: string[], tty: boolean, handlers: Handlers) {
    const query = new URLSearchParams({ tty: `${tty}`, stdin: `${tty}` });
    for (const word of command) query.append('command', word);
    this.socket = openSocket(`/sessions/${encodeURIComponent(session)}/exec?${query}`);
    const end = (status: ExitStatus | null) => {
      if (!this.ended) handlers.end(status);
      this.ended = true;
    };
    this.socket.onmessage = (event: MessageEvent<ArrayBuffer>) => {
      const message = new Uint8Array(event.data);
      const data = message.subarray(1);
      if (message[0] === STDOUT || message[0] === STDERR) handlers.output(data, message[0] === STDERR);
      if (message[0] === STATUS) end(JSON.parse(new TextDecoder().decode(data)) as ExitStatus);
    };
    this.socket.onclose = () => end(null);
  }

  write(data: Uint8Array): void {
    this.send(STDIN, data);
  }

  resize(width: number, height: number): void {
    this.send(RESIZE, new TextEncoder().encode(JSON.stringify({ width, height })));
  }

  onOpen(action: () => void): void {
    this.socket.addEventListener('open', action);
  }

  close(): void {
    this.ended = true;
    this.socket.close();
  }

  private send(channel: number, data: Uint8Array): void {
    if (this.socket.readyState !== WebSocket.OPEN) return;
    const message = new Uint8Array(data.length + 1);
    message[0] = channel;
    message.set(data, 1);
    this.socket.send(message);
  }
}

/** Runs a command that changes nothing, and returns what it printed. Repeats it after a lost connection. */
export async function runReadOnly(session: string, command: string[]): Promise<string> {
  for (let attempt = 1; ; attempt++) {
    const node = nodes.current.value;
    const output = await run(session, command);
    if (output !== null) return output;
    if (attempt === MAX_ATTEMPTS) throw new Error(CONNECTION_LOST);
    nodes.failed(node);
    await pause(Math.random() * MAX_BACKOFF_MS);
  }
}

/** Runs a command once, and returns what it printed. */
export async function runOnce(session: string, command: string[]): Promise<string> {
  const output = await run(session, command);
  if (output === null) throw new Error(CONNECTION_LOST);
  return output;
}

/** Returns what a command printed, or `null` if the connection was lost. Fails if the command does. */
function run(session: string, command: string[]): Promise<string | null> {
  return new Promise((resolve, reject) => {
    const texts = ['', ''];
    const decoders = [new TextDecoder(), new TextDecoder()];
    let size = 0;
    const execution = new Execution(session, command, false, {
      output: (data, isError) => {
        size += data.length;
        if (size > MAX_OUTPUT) {
          execution.close();
          return reject(new Error(`The session printed more than ${bytes(MAX_OUTPUT)}. Use the terminal.`));
        }
        texts[+isError] += decoders[+isError]!.decode(data, { stream: true });
      },
      end: (status) => {
        if (!status) resolve(null);
        else if (status.exitCode === 0) resolve(texts[0]!);
        else reject(new Error(visible(texts[1]!.trim().slice(0, MAX_ERROR)) || status.error || CONNECTION_LOST));
      },
    });
  });
}
