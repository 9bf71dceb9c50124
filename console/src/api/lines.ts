// Splits streamed text into lines and server-sent events.

export interface ServerEvent {
  id: string;
  type: string;
  /** Empty in a message that only advances the id, past events that the stream leaves out. */
  data: string;
}

/** Yields the complete lines of each chunk. Fails if nothing arrives for `silenceMs`. Cuts lines after `maxLength`. */
export async function* lines(
  body: ReadableStream<Uint8Array>,
  silenceMs?: number,
  maxLength = Infinity,
): AsyncGenerator<string[]> {
  const cut = (line: string) => (line.length > maxLength ? `${line.slice(0, maxLength)}…` : line);
  const reader = body.getReader();
  const decoder = new TextDecoder();
  let rest = '';
  try {
    for (;;) {
      const { done, value } = await (silenceMs ? within(silenceMs, reader.read()) : reader.read());
      rest += decoder.decode(value, { stream: !done });
      const complete = rest.split('\n').map(cut);
      rest = complete.pop() ?? '';
      if (done && rest) complete.push(rest);
      if (complete.length) yield complete.map((line) => line.replace(/\r$/, ''));
      if (done) return;
    }
  } finally {
    // Also ends the request if the caller stops reading.
    reader.cancel().catch(() => {});
  }
}

/** Yields the server-sent events of each chunk. */
export async function* serverEvents(
  body: ReadableStream<Uint8Array>,
  silenceMs?: number,
): AsyncGenerator<ServerEvent[]> {
  let event = { id: '', type: 'message', data: '' };
  for await (const batch of lines(body, silenceMs)) {
    const events: ServerEvent[] = [];
    for (const line of batch) {
      const colon = line.indexOf(':');
      const field = colon < 0 ? line : line.slice(0, colon);
      const value = colon < 0 ? '' : line.slice(colon + 1).replace(/^ /, '');
      if (line === '') {
        if (event.data || event.id) events.push(event);
        event = { id: '', type: 'message', data: '' };
      } else if (field === 'id') {
        event.id = value;
      } else if (field === 'event') {
        event.type = value;
      } else if (field === 'data') {
        event.data += event.data ? `\n${value}` : value;
      }
    }
    if (events.length) yield events;
  }
}

async function within<T>(ms: number, result: Promise<T>): Promise<T> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const silence = new Promise<never>((_, reject) => {
    timer = setTimeout(() => reject(new Error(`no data for ${ms} ms`)), ms);
  });
  try {
    return await Promise.race([result, silence]);
  } finally {
    clearTimeout(timer);
  }
}
