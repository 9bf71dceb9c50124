// The buttons of a table row. A narrow screen has no room for them, and shows one button that opens them as a menu.
import type { ComponentChildren } from 'preact';
import { useId } from 'preact/hooks';

/** Its column needs the classes `buttons menu`. `style.css` shows the popover in place on wide screens. */
export function RowMenu({ name, children }: { name: string; children: ComponentChildren }) {
  const id = useId();
  return (
    <>
      <button type="button" class="row-menu-opener" popovertarget={id} aria-label={`Actions for ${name}`}>
        Actions
      </button>
      {/* biome-ignore lint/a11y: the clicks come from the buttons inside, also with the keyboard */}
      <div id={id} class="row-menu" popover="auto" data-name={name} onClick={close}>
        {children}
      </div>
    </>
  );
}

function close({ currentTarget: menu }: { currentTarget: HTMLElement }): void {
  // The button may have led to another page already.
  if (menu.isConnected) menu.togglePopover(false);
}
