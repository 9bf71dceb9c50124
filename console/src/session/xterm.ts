// xterm.js under a strict Content Security Policy.
//
// It writes style sheets as text of `<style>` elements, and colours as `style` attributes. The policy refuses both, but
// allows the same text through the CSS object model. A `<template>` takes the place of each `<style>`.
import { FitAddon } from '@xterm/addon-fit';
import { Terminal } from '@xterm/xterm';
import '@xterm/xterm/css/xterm.css';

/** Code of all keys that an input method handles, such as the keyboard of a phone. */
const COMPOSITION_KEY = 229;

/** Opens a terminal in an element, with the colours of the page. */
export function open(area: HTMLElement) {
  const style = getComputedStyle(area);
  const terminal = new Terminal({
    fontFamily: style.getPropertyValue('--mono'),
    fontSize: 13,
    scrollback: 10_000,
    screenReaderMode: true,
    macOptionClickForcesSelection: true,
    theme: { background: '#14181b', foreground: '#e3e7e9', cursor: '#5cc2ba' },
  });
  const addon = new FitAddon();
  terminal.loadAddon(addon);
  const sheets = withStyleSheets(() => terminal.open(area));
  addon.fit();
  selectWithoutModifier(terminal);
  acceptTextWithoutKeys(terminal);
  const close = () => {
    terminal.dispose();
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => !sheets.includes(sheet));
  };
  return { terminal, fit: () => addon.fit(), close };
}

/**
 * Lets a plain drag select text, and passes clicks with Shift to the program. xterm.js does the opposite while a program reads the
 * mouse, which tmux always does.
 */
function selectWithoutModifier(terminal: Terminal): void {
  const isMac = navigator.platform.startsWith('Mac');
  const swap = (event: MouseEvent) => {
    if (terminal.modes.mouseTrackingMode === 'none') return;
    const selects = !event.shiftKey;
    Object.defineProperties(event, { shiftKey: { value: selects && !isMac }, altKey: { value: selects && isMac } });
  };
  terminal.element?.addEventListener('mousedown', swap, { capture: true });
}

/**
 * Passes on text that arrives without a key press, as from dictation or a picker of emoji. xterm.js ignores it in its mode for screen
 * readers. It does handle keys, pasted text and compositions.
 */
function acceptTextWithoutKeys(terminal: Terminal): void {
  const textarea = terminal.textarea!;
  let isFromKey = false;
  // Other keys type nothing. One that starts dictation may end without `keyup`.
  const press = (event: KeyboardEvent) => {
    isFromKey = event.type === 'keypress' || event.key.length === 1 || event.keyCode === COMPOSITION_KEY;
  };
  const release = () => {
    isFromKey = false;
  };
  const insert = (event: InputEvent) => {
    const isDropped = event.inputType === 'insertText' && !event.isComposing && !isFromKey;
    if (isDropped && event.data) terminal.input(event.data.replace(/\r?\n/g, '\r'));
    release();
  };
  // xterm.js stops some of these events at the element, so its parent captures them.
  const parent = textarea.parentElement!;
  for (const type of ['keydown', 'keypress'] as const) parent.addEventListener(type, press, { capture: true });
  for (const type of ['keyup', 'blur']) parent.addEventListener(type, release, { capture: true });
  textarea.addEventListener('beforeinput', insert);
}

/** Runs an action, and returns the style sheets that it created in the document. */
function withStyleSheets(action: () => void): CSSStyleSheet[] {
  const sheets: CSSStyleSheet[] = [];
  const create = document.createElement;
  document.createElement = function (this: Document, name: string, options?: ElementCreationOptions) {
    if (name !== 'style') return create.call(this, name, options);
    const sheet = new CSSStyleSheet();
    sheets.push(sheet);
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
    const element = create.call(this, 'template');
    Object.defineProperty(element, 'textContent', { set: (text: string) => sheet.replaceSync(text) });
    return element;
  } as typeof create;
  try {
    action();
  } finally {
    document.createElement = create;
  }
  return sheets;
}

HTMLSpanElement.prototype.setAttribute = function (name: string, value: string) {
  if (name === 'style') this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
};
