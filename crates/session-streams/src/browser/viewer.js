// Script of the viewer (see viewer.rs). Each round asks for the status of the session, and adapts the frame and the notice to it.

const POLL_INTERVAL_MS = 2000;
/** Time after which a node counts as silent. */
const STATUS_TIMEOUT_MS = 10000;
/** Time after which a frame that has received no page is loaded again. A browser can wait minutes for a silent address. */
const LOAD_TIMEOUT_MS = 150000;
/** Part of the idle timeout after which an unused screen is closed. Streaming takes CPU time, which would count as computing. */
const SCREEN_TIMEOUT_SHARE = 0.9;
/** Time between the keys of a paste and its event. */
const PASTE_DELAY_MS = 100;
/** Time before the deadline of a drain at which its dismissed notice returns. */
const LAST_CALL_MS = 300000;
/** Connections that a browser keeps to one host. */
const POOL_SIZE = 6;
const RECONNECTS = 'This tab reconnects by itself.';

const frame = document.getElementById('program');
const notice = document.getElementById('notice');
const isScreen = document.documentElement.className === 'screen';

/** Start of the session for which the frame was loaded; null while the frame is empty. */
let shownStart = null;
let loadingSince = null;
let lastInputAt = Date.now();
let hasNewInput = false;
let isAsleep = false;
let reachableNodes = 0;
/** Last status in which the session was open. */
let lastOpen = null;
/** Title and text about a restart or a limit, until the user dismisses them. */
let news = null;
let dismissedDrain = null;
let dismiss = () => {};

document.cookie = 'regent-viewer=1; Path=/; SameSite=Lax';
notice.querySelector('button').addEventListener('click', () => dismiss());
addEventListener('focus', () => notice.hidden && frame.focus());
shieldApp();
frame.addEventListener('load', () => {
  listen(window);
  shieldApp();
  loadingSince = null;
  if (!showsProgram()) return;
  reveal();
  const policy = document.permissionsPolicy ?? document.featurePolicy;
  if (isScreen && policy?.allowsFeature('clipboard-read') === false) answerReadsWithPastes(frame.contentWindow);
});

for (;;) {
  listen(window);
  adapt(await readStatus());
  await pause(POLL_INTERVAL_MS);
}

/** Shields the page in the frame, and its successor before that has loaded its scripts. */
function shieldApp() {
  if (isScreen || !frame.contentDocument) return;
  connections.shield(frame.contentWindow);
  frame.contentWindow.addEventListener('pagehide', shieldSuccessor);
}

function shieldSuccessor() {
  setTimeout(shieldApp);
}

/** Listens for input in a window and its frames. Adding the same listener again has no effect. */
function listen(view) {
  try {
    for (const type of ['keydown', 'pointerdown', 'pointermove', 'wheel']) {
      view.addEventListener(type, noteInput, { capture: true, passive: true });
    }
    for (let n = 0; n < view.length; n++) listen(view[n]);
  } catch {
    // The frame has another origin.
  }
}

function noteInput(event) {
  // A pointer that only crosses the window wakes nothing.
  if (!event.isTrusted || (isAsleep && !event.type.endsWith('down'))) return;
  lastInputAt = Date.now();
  hasNewInput = true;
  if (isAsleep) show('Waking the session', '');
}

/**
 * Lets users paste into a shared remote screen. Such a page cancels the keys of a paste, and reads the clipboard itself. Nodes
 * forbid that. So the paste must happen, and the read gets its content. This protects nothing; the header does.
 */
function answerReadsWithPastes(view) {
  let pasted = null;
  let isCancelled = false;
  view.KeyboardEvent.prototype.preventDefault = function () {
    if (this.isTrusted && this.type === 'keydown' && this.code === 'KeyV' && (this.ctrlKey || this.metaKey)) isCancelled = true;
    else Event.prototype.preventDefault.call(this);
  };
  const keep = (event) => {
    if (!isCancelled) return;
    isCancelled = false;
    event.preventDefault();
    const [file] = event.clipboardData.files;
    const text = new view.Blob([event.clipboardData.getData('text/plain')], { type: 'text/plain' });
    pasted = file?.type.startsWith('image/') ? file : text;
  };
  view.addEventListener('paste', keep, { capture: true });

  const take = async () => {
    await pause(PASTE_DELAY_MS);
    const content = pasted;
    pasted = null;
    if (!content) throw new DOMException('the user has to paste', 'NotAllowedError');
    return content;
  };
  view.navigator.clipboard.readText = () => take().then((content) => (content.type === 'text/plain' ? content.text() : ''));
  view.navigator.clipboard.read = () => take().then((content) => [new view.ClipboardItem({ [content.type]: content })]);
}

async function readStatus() {
  const method = hasNewInput ? 'POST' : 'GET';
  hasNewInput = false;
  try {
    const response = await fetch('/.regent/status', { method, cache: 'no-store', signal: AbortSignal.timeout(STATUS_TIMEOUT_MS) });
    const body = await response.json();
    if (response.status === 401) return { state: 'loggedOut' };
    if (body.code === 'not_serving') return { state: 'unreachable' };
    if (!response.ok) return { state: 'refused', detail: body.detail };
    // The answer shows the state before the wake, and a session that is still going to sleep needs another request.
    if (method === 'POST' && body.state === 'asleep') {
      hasNewInput = true;
      return { state: 'waking' };
    }
    return body;
  } catch {
    return { state: 'unreachable' };
  }
}

function adapt(status) {
  if (status.state !== 'open') connections.hold();
  switch (status.state) {
    case 'open':
      isAsleep = false;
      if (isScreen && Date.now() - lastInputAt > (status.idleTimeoutMs ?? Infinity) * SCREEN_TIMEOUT_SHARE) {
        return interrupt('Disconnected after a time without input', 'Click or press a key to continue.');
      }
      // The page may use another node than the status. If that node falls silent, the page only freezes.
      if (status.reachableNodes < reachableNodes) leaveNode();
      reachableNodes = status.reachableNodes;
      noteNews(status);
      connections.release();
      return connect(status.start);
    case 'asleep':
      // The reason why a wake was refused stays until the next attempt.
      if (isAsleep && notice.dataset.state === 'refused') return;
      isAsleep = true;
      return interrupt('The session sleeps', 'Click or press a key to wake it.');
    case 'waking':
      return interrupt('Waking the session', '');
    case 'waiting':
    case 'ended': {
      const { detail, next } = status;
      const title = status.state === 'ended' ? 'The session has ended' : 'Waiting for the session';
      const kept = isScreen ? '' : 'Keep this tab open: it may have the only copy of your latest changes.';
      const text = [`${detail}.`, next?.explanation ?? (status.state === 'ended' ? '' : RECONNECTS), kept];
      return interrupt(title, text.filter(Boolean).join(' '), '', next?.label && { label: next.label, url: status.console });
    }
    case 'loggedOut':
      return interrupt('Your login has ended', '', status.state, { label: 'Log in again', url: '' });
    case 'refused':
      return interrupt('The session cannot be opened', status.detail, status.state);
    default:
      leaveNode();
      return interrupt('No connection to the cluster', RECONNECTS);
  }
}

/** Gives up the connections that may lead to a silent node, also the idle ones that the browser keeps. */
function leaveNode() {
  if (isScreen && shownStart !== null) shownStart = '';
  connections.breakAll();
  for (let n = 0; n < POOL_SIZE; n++) {
    fetch(`/.regent/status?${n}`, { cache: 'no-store', signal: AbortSignal.timeout(POLL_INTERVAL_MS) }).catch(() => {});
  }
}

/** Compares a status with the previous one, and keeps what the user should know. */
function noteNews(status) {
  const before = lastOpen;
  lastOpen = { ...status, startedAt: status.startedAt ?? (status.start === before?.start ? before.startedAt : null) };
  if (!before) return;
  const hasRestarted = status.start !== before.start || (before.startedAt && lastOpen.startedAt !== before.startedAt);
  if (hasRestarted) {
    const cause = status.reason ? `${status.reason}.` : 'It was stopped in the meantime.';
    const work = isScreen ? '' : ' This page may have the only copy of your latest text: save or copy it before you reload.';
    news = ['The programs of this session have ended', `${cause} Running commands and variables are gone.${work}`];
  } else if (status.reason && status.reason !== before.reason) {
    news = ['Notice', `${status.reason}.`];
  }
}

function connect(start) {
  const isStuck = loadingSince !== null && Date.now() - loadingSince > LOAD_TIMEOUT_MS;
  const hasFailed = !showsProgram() && (loadingSince === null || isStuck);
  // The page of an app may have the only copy of some work, so only the user reloads it.
  const isOutdated = start !== shownStart && (isScreen || !showsProgram());
  if (isOutdated || hasFailed) {
    shownStart = start;
    loadingSince = Date.now();
    if (frame.contentDocument?.URL.startsWith(location.origin)) frame.contentWindow.location.reload();
    else frame.contentWindow.location.replace(location.href);
  }
  if (!showsProgram()) return show('Connecting', '');
  reveal();
}

/** Returns false if the frame is empty, or shows an error of the browser, a proxy or a node. */
function showsProgram() {
  if (!frame.contentDocument?.URL.startsWith(location.origin)) return false;
  const [navigation] = frame.contentWindow.performance.getEntriesByType('navigation');
  return ![401, 409, 502, 503, 504].includes(navigation?.responseStatus);
}

/** Ends the notice of an interruption, and gives the tab the address, title and icon of the frame. */
function reveal() {
  const page = frame.contentDocument;
  if (page.URL !== location.href) history.replaceState(null, '', page.URL);
  document.title = page.title;
  const icon = document.querySelector('link');
  const wanted = page.querySelector('link[rel~=icon]')?.href ?? icon.href;
  if (icon.href !== wanted) icon.href = wanted;
  const wasInterrupted = !notice.hidden && notice.dataset.state !== 'news';
  if (!showNews()) notice.hidden = true;
  if (wasInterrupted) frame.focus();
}

/** Shows a coming drain, or else the latest news. Returns false if the user has dismissed both. */
function showNews() {
  const deadline = Date.parse(lastOpen?.drainDeadline);
  const drain = `${deadline} ${deadline - Date.now() < LAST_CALL_MS}`;
  const hide = (forget) => () => {
    forget();
    if (!showNews()) notice.hidden = true;
    frame.focus();
  };
  if (deadline && drain !== dismissedDrain) {
    const time = new Date(deadline).toLocaleString([], { weekday: 'short', hour: 'numeric', minute: '2-digit' });
    show(`The programs of this session end by ${time}`, 'Its machine is being drained. Save your work before that.', 'news');
    dismiss = hide(() => (dismissedDrain = drain));
    return true;
  }
  if (news) show(...news, 'news');
  dismiss = hide(() => (news = null));
  return news !== null;
}

function interrupt(title, detail, state, link) {
  show(title, detail, state, link);
  if (isScreen && shownStart !== null) {
    shownStart = null;
    frame.contentWindow.location.replace('about:blank');
    notice.focus();
  }
}

function show(title, detail, state = '', link = null) {
  const [heading, text, anchor, button] = notice.children;
  // A screen reader would repeat a text that is set again.
  if (heading.textContent !== title) heading.textContent = title;
  const local = detail.replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (time) => new Date(time).toLocaleString());
  if (text.textContent !== local) text.textContent = local;
  anchor.hidden = !link;
  if (link && anchor.textContent !== link.label) anchor.textContent = link.label;
  if (link) anchor.href = link.url;
  // Another tab keeps the unsaved work in this one.
  anchor.target = isScreen && state === 'loggedOut' ? '_self' : '_blank';
  button.hidden = state !== 'news';
  notice.dataset.state = state;
  notice.hidden = false;
}
