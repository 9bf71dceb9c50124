// A button whose action happens once, however often the user clicks while it runs.
import type { ComponentProps } from 'preact';
import { useRef, useState } from 'preact/hooks';
import { attempt } from './dialog';

type Props = Omit<ComponentProps<'button'>, 'onClick' | 'type'> & { onClick: () => Promise<unknown> };

/** Runs `onClick`, and shows its error in the corner if it fails. */
export function ActionButton({ onClick, ...button }: Props) {
  // A second click can arrive before the next render, so the state alone is too late.
  const isRunning = useRef(false);
  const [isBusy, setBusy] = useState(false);
  const click = async (event: MouseEvent) => {
    // A fast action ends between the two clicks of a double click.
    if (isRunning.current || event.detail > 1) return;
    isRunning.current = true;
    setBusy(true);
    await attempt(onClick);
    isRunning.current = false;
    setBusy(false);
  };
  // `disabled` would take the focus from the button.
  return <button {...button} type="button" aria-disabled={isBusy || undefined} onClick={click} />;
}
