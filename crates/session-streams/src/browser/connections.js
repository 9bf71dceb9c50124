// Shields an app in the viewer from interruptions (see viewer.rs). It replaces `fetch` and `WebSocket` of the app's page.
//
// - While the session cannot be reached, new connections wait. The app sees a slow network, so it neither gives up nor shows errors.
// - After the failure of a node, open connections are broken, because the browser would wait for a silent node for many minutes.
//
// Invariant: no message is sent twice, and only idempotent requests are repeated.

const IDEMPOTENT = ['GET', 'HEAD', 'PUT', 'DELETE'];
const MAX_ATTEMPTS = 5;
/** Time after a failed attempt, in which the viewer learns of an interruption. */
const RETRY_DELAY_MS = 3000;
/** Close code of a WebSocket whose connection has failed. */
const ABNORMAL_CLOSURE = 1006;

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const connections = {
  /** Functions that let waiting connections continue; null while the session is open. */
  waiting: null,
  /** Aborted to break all connections that exist now. */
  generation: new AbortController(),
  shielded: new WeakSet(),

  hold() {
    this.waiting ??= [];
  },
  release() {
    for (const resume of this.waiting ?? []) resume();
    this.waiting = null;
  },
  breakAll() {
    this.generation.abort(new TypeError('the connection to the session was lost'));
    this.generation = new AbortController();
  },
  whenOpen() {
    return new Promise((resume) => (this.waiting ? this.waiting.push(resume) : resume()));
  },
  /** Takes over the connections of a window. A second call has no effect. */
  shield(view) {
    if (this.shielded.has(view.Request)) return;
    this.shielded.add(view.Request);
    view.fetch = patientFetch(view);
    view.WebSocket = patientSocket(view);
  },
};

function patientFetch(view) {
  const send = view.fetch.bind(view);
  const isFromNode = (response) => response.headers.has('x-request-id') && [409, 502, 503].includes(response.status);
  return async (input, init) => {
    const request = new view.Request(input, init);
    if (new URL(request.url).origin !== location.origin) return send(request);
    for (let attempt = 1; ; attempt++) {
      await connections.whenOpen();
      const isLast = attempt === MAX_ATTEMPTS || !IDEMPOTENT.includes(request.method);
      const signal = AbortSignal.any([request.signal, connections.generation.signal]);
      try {
        const response = await send(isLast ? request : request.clone(), { signal });
        if (isLast || !isFromNode(response) || !response.headers.get('content-type')?.includes('problem')) return response;
      } catch (error) {
        if (isLast || request.signal.aborted) throw error;
      }
      await pause(RETRY_DELAY_MS);
    }
  };
}

function patientSocket(view) {
  const Native = view.WebSocket;
  class WebSocket extends view.EventTarget {
    #socket = null;
    #isClosed = false;
    /** Aborted to remove the listeners of this socket. */
    #listeners = new AbortController();
    #binaryType = 'blob';
    onopen = null;
    onmessage = null;
    onerror = null;
    onclose = null;

    constructor(url, protocols) {
      super();
      const address = new URL(url, view.document.baseURI);
      if (address.host !== location.host) return new Native(url, protocols);
      this.url = address.href;
      connections.whenOpen().then(() => this.#isClosed || this.#connect(protocols)).catch(() => this.#break());
    }

    get readyState() {
      return this.#isClosed ? Native.CLOSED : (this.#socket?.readyState ?? Native.CONNECTING);
    }
    get bufferedAmount() {
      return this.#socket?.bufferedAmount ?? 0;
    }
    get protocol() {
      return this.#socket?.protocol ?? '';
    }
    get extensions() {
      return this.#socket?.extensions ?? '';
    }
    get binaryType() {
      return this.#binaryType;
    }
    set binaryType(type) {
      this.#binaryType = type;
      if (this.#socket) this.#socket.binaryType = type;
    }

    send(data) {
      if (this.readyState === Native.CONNECTING) throw new DOMException('still connecting', 'InvalidStateError');
      this.#socket?.send(data);
    }

    close(code, reason) {
      if (this.#socket) this.#socket.close(code, reason);
      else this.#break();
    }

    #connect(protocols) {
      this.#socket = new Native(this.url, protocols);
      this.#socket.binaryType = this.#binaryType;
      const options = { signal: this.#listeners.signal };
      for (const type of ['open', 'message', 'error', 'close']) {
        this.#socket.addEventListener(type, (event) => this.#emit(new event.constructor(type, event)), options);
      }
      connections.generation.signal.addEventListener('abort', () => this.#break(), options);
    }

    /** Reports the end at once. The browser would first wait for an answer of the node. */
    #break() {
      if (this.#isClosed) return;
      this.#isClosed = true;
      this.#listeners.abort();
      this.#socket?.close();
      setTimeout(() => this.#emit(new view.CloseEvent('close', { code: ABNORMAL_CLOSURE })));
    }

    #emit(event) {
      if (event.type === 'close') this.#listeners.abort();
      const handler = (dispatched) => this[`on${event.type}`]?.(dispatched);
      this.addEventListener(event.type, handler, { once: true });
      this.dispatchEvent(event);
    }
  }
  for (const state of ['CONNECTING', 'OPEN', 'CLOSING', 'CLOSED']) WebSocket[state] = WebSocket.prototype[state] = Native[state];
  return WebSocket;
}

