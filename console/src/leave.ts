// Asks before the user leaves work that would be lost, such as unsaved text or a running upload.
//
// A page registers a hold for such work. The router asks before it follows a link or the history, and the browser asks before a
// reload and before it closes the tab.
import { useLayoutEffect } from 'preact/hooks';
import { ask } from './ui/dialog';

interface Hold {
  /** Says what the user loses. */
  loss: string;
  /** Address at and below which the work continues. */
  scope: string;
}

const holds = new Set<Hold>();

/** Holds only the tab, for work that continues on other pages. Returns a function that releases it. */
export function holdTab(): () => void {
  // Every address is below the empty scope.
  return hold('', '');
}

/** Registers a hold, and returns a function that releases it. */
function hold(loss: string, scope: string): () => void {
  const entry = { loss, scope };
  holds.add(entry);
  // Some browsers do not cache a page with this listener, so it exists only during a hold.
  addEventListener('beforeunload', askInBrowser);
  return () => {
    holds.delete(entry);
    if (holds.size === 0) removeEventListener('beforeunload', askInBrowser);
  };
}

/** Holds the page while `isActive`. The default scope is the address at which the hold begins. */
export function useHold(isActive: boolean, loss: string, scope?: string): void {
  useLayoutEffect(
    () => (isActive ? hold(loss, scope ?? location.pathname + location.search) : undefined),
    [isActive, loss, scope],
  );
}

/** Runs `leave` at once if the way to `address` loses nothing. Otherwise asks, and runs `leave` or `stay`. */
export function askToLeave(address: string, leave: () => void, stay?: () => void): void {
  const broken = [...holds].filter(({ scope }) => !`${address}/`.startsWith(`${scope}/`));
  if (broken.length === 0) {
    leave();
    return;
  }
  const text = broken.map(({ loss }) => loss).join(' ');
  void ask('Leave this page?', text, 'Leave').then((yes) => (yes ? leave() : stay?.()));
}

function askInBrowser(event: BeforeUnloadEvent): void {
  event.preventDefault();
}
