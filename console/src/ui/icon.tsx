// The icon of a template. Scripts in an SVG do not run in an `<img>`, so icons are never shown in another way.
import { useState } from 'preact/hooks';

export function Icon({ name, url, size }: { name: string; url: string | null | undefined; size?: 'small' | 'large' }) {
  const [broken, setBroken] = useState('');
  if (url?.startsWith('data:image/') && url !== broken) {
    return <img class={`icon ${size ?? ''}`} src={url} alt="" onError={() => setBroken(url)} />;
  }
  const letters = [...name];
  const hue = letters.reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % 360, 0);
  return (
    <span class={`icon letter ${size ?? ''}`} style={{ '--hue': hue }} data-letter={letters[0]} aria-hidden="true" />
  );
}
