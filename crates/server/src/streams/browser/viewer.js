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

document.cookie = 'regent-viewer=1; Path=/; SameSite=Lax';
// The login of an app needs another tab, because this one may have unsaved work.
notice.querySelector('a').target = isScreen ? '_self' : '_blank';
addEventListener('focus', () => notice.hidden && frame.focus());
frame.addEventListener('load', () => {
  listen(window);
  loadingSince = null;
  if (!showsProgram()) return;
  reveal();
  const policy = document.permissionsPolicy ?? document.featurePolicy;
  if (isScreen && policy?.allowsFeature('clipboard-read') === false) answerReadsWithPastes(frame.contentWindow);
});

for (;;) {
  listen(window);
  adapt(await readStatus());
  await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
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
    await new Promise((resolve) => setTimeout(resolve, PASTE_DELAY_MS));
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
  switch (status.state) {
    case 'open':
      isAsleep = false;
      if (isScreen && Date.now() - lastInputAt > (status.idleTimeoutMs ?? Infinity) * SCREEN_TIMEOUT_SHARE) {
        return interrupt('Disconnected after a time without input', 'Click or press a key to continue.');
      }
      // The stream may pass through another node than the status. If that node falls silent, the picture only freezes.
      if (isScreen && status.reachableNodes < reachableNodes) shownStart = null;
      reachableNodes = status.reachableNodes;
      return connect(status.start);
    case 'asleep':
      // The reason why a wake was refused stays until the next attempt.
      if (isAsleep && notice.dataset.state === 'refused') return;
      isAsleep = true;
      return interrupt('The session sleeps', 'Click or press a key to wake it.');
    case 'waking':
      return interrupt('Waking the session', '');
    case 'waiting':
      return interrupt('Waiting for the session', `${status.detail}. ${RECONNECTS}`);
    case 'loggedOut':
      return interrupt('Your login has ended', '', status.state);
    case 'refused':
      return interrupt('The session cannot be opened', status.detail, status.state);
    default:
      return interrupt('No connection to the cluster', RECONNECTS);
  }
}

function connect(start) {
  const isStuck = loadingSince !== null && Date.now() - loadingSince > LOAD_TIMEOUT_MS;
  const hasFailed = !showsProgram() && (loadingSince === null || isStuck);
  if (start !== shownStart || hasFailed) {
    shownStart = start;
    loadingSince = Date.now();
    // Before a reload, the browser asks the user if the page has unsaved work.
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

/** Hides the notice, and gives the tab the address, title and icon of the frame. */
function reveal() {
  const page = frame.contentDocument;
  if (page.URL !== location.href) history.replaceState(null, '', page.URL);
  document.title = page.title;
  const icon = document.querySelector('link');
  const wanted = page.querySelector('link[rel~=icon]')?.href ?? icon.href;
  if (icon.href !== wanted) icon.href = wanted;
  if (!notice.hidden) {
    notice.hidden = true;
    frame.focus();
  }
}

function interrupt(title, detail, state) {
  show(title, detail, state);
  if (isScreen && shownStart !== null) {
    shownStart = null;
    frame.contentWindow.location.replace('about:blank');
    notice.focus();
  }
}

function show(title, detail, state = '') {
  const [heading, text, login] = notice.children;
  // A screen reader would repeat a text that is set again.
  if (heading.textContent !== title) heading.textContent = title;
  if (text.textContent !== detail) text.textContent = detail;
  login.hidden = state !== 'loggedOut';
  notice.dataset.state = state;
  notice.hidden = false;
}
