// Dialogs, questions before destructive actions, and messages about results.
import { signal } from '@preact/signals';
import type { ComponentChildren } from 'preact';
import { useEffect, useId, useRef, useState } from 'preact/hooks';

/** Time for which a message stays visible. */
const MESSAGE_MS = 8_000;

interface Question {
  title: string;
  /** Describes the effect of the action. */
  text: string;
  /** Text of the button, such as `Delete session`. */
  action: string;
  answer: (yes: boolean) => void;
}

const question = signal<Question | null>(null);
const message = signal<{ text: string; failed: boolean } | null>(null);
let messageTimer: ReturnType<typeof setTimeout> | undefined;

/** Asks once before a destructive action. */
export function ask(title: string, text: string, action: string): Promise<boolean> {
  question.peek()?.answer(false);
  return new Promise((answer) => (question.value = { title, text, action, answer }));
}

/** Shows the result of an action in a corner. */
export function tell(text: string, failed = false): void {
  message.value = { text, failed };
  clearTimeout(messageTimer);
  messageTimer = setTimeout(() => (message.value = null), MESSAGE_MS);
}

/** Runs an action of a button, and shows its error if it fails. Returns whether it succeeded. */
export async function attempt(action: () => Promise<unknown>, done?: string): Promise<boolean> {
  try {
    await action();
    if (done) tell(done);
    return true;
  } catch (error) {
    tell((error as Error).message, true);
    return false;
  }
}

/** Renders the current question and message. */
export function Questions() {
  const asked = question.value;
  const close = (yes: boolean) => {
    question.value = null;
    asked?.answer(yes);
  };
  return (
    <>
      {asked && (
        <Dialog title={asked.title} onClose={() => close(false)}>
          <p>{asked.text}</p>
          <footer>
            <button type="button" onClick={() => close(false)}>
              {asked.action.startsWith('Cancel') ? 'Back' : 'Cancel'}
            </button>
            {/* The second click of a double click may have been meant for the button that has asked. */}
            <button type="button" class="danger" onClick={(event) => event.detail > 1 || close(true)}>
              {asked.action}
            </button>
          </footer>
        </Dialog>
      )}
      <div class="message-area" role="status">
        {message.value && (
          <p class={message.value.failed ? 'message failed' : 'message'}>
            {message.value.text}
            <button type="button" class="quiet" aria-label="Close message" onClick={() => (message.value = null)}>
              ×
            </button>
          </p>
        )}
      </div>
    </>
  );
}

export function Dialog(props: { title: string; onClose: () => void; children: ComponentChildren }) {
  const element = useRef<HTMLDialogElement>(null);
  const title = useId();
  useEffect(() => element.current?.showModal(), []);
  return (
    <dialog ref={element} aria-labelledby={title} onClose={props.onClose}>
      <h2 id={title}>{props.title}</h2>
      {props.children}
    </dialog>
  );
}

/** A dialog with a form. It stays open and shows the error if `submit` fails. */
export function FormDialog(props: {
  title: string;
  action: string;
  children: ComponentChildren;
  submit: (values: Record<string, string>) => Promise<unknown>;
  onClose: () => void;
}) {
  return (
    <Dialog title={props.title} onClose={props.onClose}>
      <Form action={props.action} submit={props.submit} onDone={props.onClose} onCancel={props.onClose}>
        {props.children}
      </Form>
    </Dialog>
  );
}

export function Form(props: {
  action: string;
  children: ComponentChildren;
  submit: (values: Record<string, string>) => Promise<unknown>;
  onDone?: () => void;
  onCancel?: () => void;
  /** Further submit buttons. The values contain the name of the one that was pressed. */
  more?: ComponentChildren;
}) {
  const [error, setError] = useState('');
  const [busy, setBusy] = useState(false);
  // A second submit can arrive before the render that disables the button.
  const isRunning = useRef(false);
  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    if (isRunning.current) return;
    isRunning.current = true;
    const data = new FormData(event.currentTarget as HTMLFormElement, event.submitter);
    const values: Record<string, string> = {};
    for (const [name, value] of data) values[name] = typeof value === 'string' ? value.trim() : '';
    // Spaces can be part of a password.
    for (const name of ['password', 'currentPassword']) if (data.has(name)) values[name] = data.get(name) as string;
    setBusy(true);
    setError('');
    try {
      await props.submit(values);
      props.onDone?.();
    } catch (failure) {
      setError((failure as Error).message);
    }
    isRunning.current = false;
    setBusy(false);
  };
  return (
    <form onSubmit={submit}>
      {props.children}
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      <footer>
        {props.onCancel && (
          <button type="button" onClick={props.onCancel}>
            Cancel
          </button>
        )}
        {props.more}
        <button type="submit" class="primary" disabled={busy} onClick={ignoreSecondClick}>
          {props.action}
        </button>
      </footer>
    </form>
  );
}

/** A fast request ends between the two clicks of a double click. */
function ignoreSecondClick(event: MouseEvent): void {
  if (event.detail > 1) event.preventDefault();
}

export function Field(props: {
  label: string;
  name: string;
  hint?: ComponentChildren;
  /** An `amount` is a positive number that may have a fraction. */
  type?: 'text' | 'password' | 'number' | 'amount';
  value?: string;
  required?: boolean;
  /** With `options`: label of a first option whose value is empty. */
  placeholder?: string;
  autocomplete?: string;
  options?: readonly string[];
  /** Texts of the `options`, if they differ from the values. */
  labels?: readonly string[];
  /** Values that the browser offers for a text. */
  suggestions?: readonly string[];
}) {
  const id = useId();
  const common = { id, name: props.name, 'aria-describedby': props.hint ? `${id}-hint` : undefined };
  return (
    <div class="field">
      <label for={id}>{props.label}</label>
      {props.options ? (
        <select {...common} required={props.required ?? false}>
          {props.placeholder && <option value="">{props.placeholder}</option>}
          {props.options.map((option, n) => (
            <option value={option} selected={option === props.value}>
              {props.labels?.[n] ?? option}
            </option>
          ))}
        </select>
      ) : (
        <input
          {...common}
          // Preact's types allow no variable here.
          type={(props.type ?? 'text') as 'text'}
          {...(props.type === 'number' && { min: 0 })}
          list={props.suggestions && `${id}-list`}
          {...(props.type === 'amount' && ({ type: 'number', min: 0.001, step: 'any' } as object))}
          defaultValue={props.value ?? ''}
          required={props.required ?? false}
          placeholder={props.placeholder ?? ''}
          autocomplete={props.autocomplete ?? 'off'}
          spellcheck={false}
        />
      )}
      {props.suggestions && (
        <datalist id={`${id}-list`}>
          {props.suggestions.map((value) => (
            <option value={value} />
          ))}
        </datalist>
      )}
      {props.hint && <small id={`${id}-hint`}>{props.hint}</small>}
    </div>
  );
}
