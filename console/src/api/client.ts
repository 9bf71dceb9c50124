// Sends requests to the REST API. If a node fails, repeats them on another one.
import { signal } from '@preact/signals';
import { visible } from '../text';
import { JsonText } from './json_text';
import { nodes } from './nodes';
import type { Problem } from './types';

/** Time for which a request is repeated while no node answers. */
const RETRY_MS = 20_000;
/** Time until the headers of a response. Longer than a node waits for the cluster. */
const HEADERS_TIMEOUT_MS = 15_000;
/** Longest delay between two attempts. */
const MAX_BACKOFF_MS = 2_000;
/** The longest page of the API. */
export const MAX_PAGE = 1_000;
/** Errors of a node without contact to the cluster. The request was not executed. */
const NOT_EXECUTED = ['no_leader', 'no_quorum', 'not_serving'];
const OUTCOME_UNKNOWN = 'The change may or may not have happened. Check the result before you try again.';
const CHANGED = 'Nothing was done, because it has changed since this page has shown it. Look at it, and start again.';

/** API token of this tab. */
export const token = signal<string | null>(null);
/** Called when the API refuses the token. */
export const refusal = { handle: () => {} };
/** Highest revision that this page has seen. Reads never return an older state. */
export const revision = signal(0);

/** Error response of the API. */
export class ApiProblem extends Error {
  constructor(readonly problem: Problem) {
    const fields = (problem.fields ?? []).map((field) => `${field.field}: ${field.message}`);
    const detail = problem.code === 'changed' ? CHANGED : problem.detail;
    super(fields.length > 1 ? fields.join('; ') : detail);
  }

  get code(): string {
    return this.problem.code;
  }

  /** True if it describes the node that has answered, and not the request. */
  get isOfNode(): boolean {
    return NOT_EXECUTED.includes(this.code) || this.code === 'outcome_unknown';
  }
}

/** A page of a list. Its records are in the member with the name of the list. */
export interface ListPage {
  total: number;
  nextCursor?: string | null;
  [list: string]: unknown;
}

export interface Call {
  method?: string;
  /** A value for JSON, a `JsonText`, or bytes as a `Blob`. */
  body?: unknown;
  headers?: Record<string, string>;
  signal?: AbortSignal;
  /** Fails instead of trying another node. */
  isLastAttempt?: boolean;
}

/** Sends a request. Throws an `ApiProblem` if the API refuses it. */
export async function request(path: string, call: Call = {}): Promise<Response> {
  const headers: Record<string, string> = { ...call.headers };
  // `peek`, because an effect that sends a request must not run again when the token or the node changes.
  if (token.peek()) headers.authorization = `Bearer ${token.peek()}`;
  // Makes it safe to repeat the request.
  if (call.method === 'POST') headers['idempotency-key'] = randomKey();
  let body: BodyInit | undefined;
  if (call.body instanceof Blob) {
    body = call.body;
  } else if (call.body !== undefined) {
    headers['content-type'] = 'application/json';
    body = call.body instanceof JsonText ? call.body.text : JSON.stringify(call.body);
  }
  const init: RequestInit = { method: call.method ?? 'GET', headers, body, credentials: 'omit', cache: 'no-store' };
  // Without a key or an id, a repeated change could hit a new record of the same name.
  const once = !['GET', 'POST'].includes(call.method ?? 'GET') && !/[?&]id=/.test(path);
  const deadline = Date.now() + RETRY_MS;
  // Latest refusal of a node. It explains more than a later error of a proxy or of the network.
  let notExecuted: ApiProblem | undefined;
  let maybeApplied = false;
  for (let attempt = 0; ; attempt++) {
    const node = nodes.current.peek();
    let failure: Error;
    try {
      const response = await fetchHeaders(`${node}/api/v1${path}`, init, call.signal);
      if (response.ok) {
        reach(revisionOf(response));
        return response;
      }
      const problem = new ApiProblem(await problemOf(response));
      if (problem.code === 'unauthenticated' && headers.authorization) refusal.handle();
      if (!problem.isOfNode) throw problem;
      failure = problem;
    } catch (error) {
      if (error instanceof ApiProblem || call.signal?.aborted) throw error;
      failure = new Error('No node answers. Check your network, or ask an operator.');
    }
    if (call.isLastAttempt) throw failure;
    nodes.failed(node);
    if (failure instanceof ApiProblem && NOT_EXECUTED.includes(failure.code)) notExecuted = failure;
    else if (init.method !== 'GET') maybeApplied = true;
    if (once && maybeApplied) throw new Error(OUTCOME_UNKNOWN);
    if (Date.now() > deadline) {
      const cause = notExecuted ?? failure;
      throw maybeApplied ? new Error(`${OUTCOME_UNKNOWN} Cause: ${cause.message}`) : cause;
    }
    // The second node usually works, so the first retry does not wait.
    if (attempt > 0) await pause(Math.random() * Math.min(MAX_BACKOFF_MS, 100 * 2 ** attempt), call.signal);
  }
}

/** Records that the cluster has reached a revision. */
export function reach(reached: number): void {
  if (reached > revision.peek()) revision.value = reached;
}

/** Reads a record or list from the node that this page uses, even if the cluster has no quorum. */
export async function read<T>(path: string, signal?: AbortSignal): Promise<T> {
  return (await readAt<T>(path, signal)).body;
}

/** Like `read`, but also returns the revision of the state. */
export async function readAt<T>(path: string, signal?: AbortSignal): Promise<{ body: T; revision: number }> {
  const response = await request(stale(path), signal ? { signal } : {});
  return { body: await parse<T>(response), revision: revisionOf(response) };
}

/** Adds the query of a local read that includes everything that this page has seen. */
export function stale(path: string): string {
  const seen = revision.peek();
  return withQuery(path, { consistency: 'stale', min_index: seen ? `${seen}` : null });
}

/** Reads all pages of a list. Returns the revision of the first one. */
export async function readAll<T>(
  path: string,
  field: string,
  signal?: AbortSignal,
): Promise<{ body: T[]; revision: number }> {
  const pages: { body: ListPage; revision: number }[] = [];
  do {
    const cursor = pages.at(-1)?.body.nextCursor;
    pages.push(await readAt<ListPage>(withQuery(path, { limit: `${MAX_PAGE}`, cursor }), signal));
  } while (pages.at(-1)?.body.nextCursor);
  return { body: pages.flatMap((page) => page.body[field] as T[]), revision: pages[0]!.revision };
}

/** Adds the parameters that have a value. */
export function withQuery(path: string, query: Record<string, string | null | undefined>): string {
  const added = new URLSearchParams(Object.entries(query).flatMap(([name, value]) => (value ? [[name, value]] : [])));
  return added.size ? `${path}${path.includes('?') ? '&' : '?'}${added}` : path;
}

/** Reads a path again and again while the page is visible. Returns a function that ends this. */
export function poll<T>(
  path: string,
  intervalMs: number,
  take: (body: T) => void,
  fail?: (error: Error) => void,
): () => void {
  const stop = new AbortController();
  void (async () => {
    while (!stop.signal.aborted) {
      try {
        if (!document.hidden) take(await parse<T>(await request(path, { signal: stop.signal })));
      } catch (error) {
        if (!stop.signal.aborted) fail?.(error as Error);
      }
      await pause(intervalMs, stop.signal);
    }
  })();
  return () => stop.abort();
}

/** Sends a change, and returns the response if there is one. */
export async function send<T = unknown>(method: string, path: string, body?: unknown): Promise<T> {
  const response = await request(path, { method, body });
  return response.status === 204 ? (undefined as T) : parse<T>(response);
}

/** Opens a WebSocket. Browsers cannot add headers to it, so a subprotocol contains the token. */
export function openSocket(path: string): WebSocket {
  const socket = new WebSocket(socketUrl(path), socketProtocols());
  socket.binaryType = 'arraybuffer';
  return socket;
}

export function socketUrl(path: string): string {
  return `${nodes.current.value.replace(/^http/, 'ws')}/api/v1${path}`;
}

export function socketProtocols(): string[] {
  return [`regent.token.${token.value}`, 'binary'];
}

/** Parses JSON. Text of agents and programs may contain control characters, which become visible. */
export async function parse<T>(response: Response): Promise<T> {
  return parseJson<T>(await response.text());
}

export function parseJson<T>(text: string): T {
  // A reviver is slow, and most responses contain none of these characters.
  const isPlain = !/\\u00|\\[bfr]|[\u007f-\u009f\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/.test(text);
  return JSON.parse(
    text,
    isPlain ? undefined : (_, value) => (typeof value === 'string' ? visible(value) : value),
  ) as T;
}

export function revisionOf(response: Response): number {
  return Number(response.headers.get('x-regent-index') ?? 0);
}

/** Waits. Ends early, without an error, if the signal aborts. */
export function pause(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener('abort', end);
      resolve();
    };
    const timer = setTimeout(end, signal?.aborted ? 0 : ms);
    signal?.addEventListener('abort', end);
  });
}

async function fetchHeaders(url: string, init: RequestInit, outer?: AbortSignal): Promise<Response> {
  const timeout = new AbortController();
  // A node answers an upload only after its end.
  const timer = init.body instanceof Blob ? undefined : setTimeout(() => timeout.abort(), HEADERS_TIMEOUT_MS);
  try {
    return await fetch(url, { ...init, signal: outer ? AbortSignal.any([outer, timeout.signal]) : timeout.signal });
  } finally {
    clearTimeout(timer);
  }
}

async function problemOf(response: Response): Promise<Problem> {
  const isProblem = response.headers.get('content-type')?.includes('problem+json');
  if (isProblem) return parse<Problem>(response);
  const detail = `A proxy between this page and the cluster answered ${response.status}.`;
  // The proxy may have passed the request on.
  const code = response.status >= 502 ? 'outcome_unknown' : 'internal';
  return { type: '', title: '', status: response.status, detail, code };
}

/** `crypto.randomUUID` exists only on pages with HTTPS. */
function randomKey(): string {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, '0')).join('');
}
