// The desktop of a session with VNC. noVNC is a script of its own, which `preload.ts` loads.
import { useEffect, useRef, useState } from 'preact/hooks';
import { pause, socketProtocols, socketUrl } from '../api/client';
import { Field, Form } from '../ui/dialog';

const RETRY_MS = 1_000;

export function Desktop({ session, port }: { session: string; port: number }) {
  const area = useRef<HTMLDivElement>(null);
  const [status, setStatus] = useState('Connecting');
  const [login, setLogin] = useState<((password: string) => void) | null>(null);

  useEffect(() => {
    const stop = new AbortController();
    void follow(session, port, area.current!, stop.signal, setStatus, (send) => setLogin(() => send));
    return () => stop.abort();
  }, [session, port]);

  const submit = async (values: Record<string, string>) => {
    login?.(values.password ?? '');
    setLogin(null);
  };
  return (
    <section class="desktop" aria-label="Desktop">
      <header>
        <span role="status">{status}</span>
        <button type="button" onClick={() => area.current?.requestFullscreen()}>
          Full screen
        </button>
      </header>
      {login && (
        <Form action="Connect" submit={submit}>
          <Field label="Password of the desktop" name="password" type="password" />
        </Form>
      )}
      <div ref={area} class="screen" />
    </section>
  );
}

/** Keeps the desktop connected. If its node fails, other requests of the page find another one. */
async function follow(
  session: string,
  port: number,
  area: HTMLElement,
  signal: AbortSignal,
  setStatus: (status: string) => void,
  askPassword: (send: (password: string) => void) => void,
): Promise<void> {
  while (!signal.aborted) {
    try {
      const { default: RFB } = await import('@novnc/novnc');
      if (signal.aborted) return;
      const url = socketUrl(`/sessions/${encodeURIComponent(session)}/ports/${port}`);
      const screen = new RFB(area, url, { wsProtocols: socketProtocols() });
      screen.scaleViewport = true;
      screen.resizeSession = true;
      screen.background = 'transparent';
      screen.addEventListener('connect', () => {
        setStatus('Connected');
        screen.focus();
      });
      screen.addEventListener('credentialsrequired', () =>
        askPassword((password) => screen.sendCredentials({ password })),
      );
      const disconnected = new Promise((resolve) => screen.addEventListener('disconnect', resolve));
      signal.addEventListener('abort', () => screen.disconnect(), { once: true });
      await disconnected;
      setStatus('Connecting again');
    } catch {
      setStatus('The desktop could not be loaded. Load the page again.');
      return;
    }
    await pause(RETRY_MS, signal);
  }
}
