// Small parts that many pages use.
import type { ComponentChildren } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import { now } from '../state/clock';
import { bytes, capitalised, duration } from '../text';
import { attempt } from './dialog';

/** Created once, because that takes longer than to format a time. */
const FULL_TIME = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'medium' });

/** Colour and shape of each state: works, changes, sleeps, has ended, needs attention. */
const TONES: Record<string, string> = {
  running: 'good',
  online: 'good',
  eligible: 'good',
  completed: 'good',
  leader: 'good',
  follower: 'good',
  pending: 'busy',
  starting: 'busy',
  hibernating: 'busy',
  waking: 'busy',
  terminating: 'busy',
  draining: 'busy',
  sent: 'busy',
  halted: 'bad',
  cancelled: 'ended',
  skipped: 'ended',
  acknowledged: 'busy',
  learner: 'busy',
  candidate: 'busy',
  cordoned: 'busy',
  restarting: 'busy',
  persistent: 'good',
  expiring: 'busy',
  deleting: 'ended',
  trashed: 'ended',
  hibernated: 'asleep',
  terminated: 'ended',
  failed: 'bad',
  lost: 'bad',
  offline: 'bad',
  expired: 'bad',
  unreachable: 'bad',
  unknown: 'bad',
  unhealthy: 'bad',
};

export function State({ value, tone = toneOf(value) }: { value: string; tone?: string }) {
  return <span class={`state ${tone}`}>{capitalised(value)}</span>;
}

export function toneOf(state: string): string {
  return TONES[state] ?? 'rest';
}

/** The heading of a page, with its main actions. */
export function Heading(props: {
  title: string;
  children?: ComponentChildren;
  note?: ComponentChildren;
  icon?: ComponentChildren;
}) {
  useEffect(() => {
    document.title = `${props.title} · Regent`;
  }, [props.title]);
  return (
    <header class="heading">
      <div class="titled">
        {props.icon}
        <div>
          <h1 tabIndex={-1}>{props.title}</h1>
          {props.note && <p>{props.note}</p>}
        </div>
      </div>
      <div class="actions">{props.children}</div>
    </header>
  );
}

export function Panel(props: { title: string; link?: ComponentChildren; children: ComponentChildren; class?: string }) {
  return (
    <section class={`panel ${props.class ?? ''}`} aria-label={props.title}>
      <header>
        <h2>{props.title}</h2>
        {props.link}
      </header>
      {props.children}
    </section>
  );
}

export function Ago({ time }: { time: string | null | undefined }) {
  if (!time) return <span class="muted">–</span>;
  const date = new Date(time);
  return (
    <time dateTime={time} title={FULL_TIME.format(date)}>
      {duration(now.value - date.getTime())} ago
    </time>
  );
}

export function TimeLeft({ time }: { time: string }) {
  return (
    <time dateTime={time} title={`until ${fullTime(time)}`}>
      {duration(Date.parse(time) - now.value)} left
    </time>
  );
}

export function fullTime(time: string): string {
  return FULL_TIME.format(new Date(time));
}

/** A bar with a text such as `3 of 8`. */
export function Usage(props: {
  label: string;
  used: number;
  total: number | null;
  format?: (value: number) => string;
  text?: string;
  /** Shows a nearly full bar in another colour. */
  warn?: boolean;
}) {
  const format = props.format ?? String;
  const share = props.total ? Math.min(1, props.used / props.total) : 0;
  const used = format(props.used);
  const text = props.text ?? (props.total === null ? used : amounts(used, format(props.total)));
  return (
    <span class="usage" title={`${props.label}: ${text}`}>
      <span class="text">{text}</span>
      {props.total !== null && (
        <svg
          class={share > 0.9 && props.warn !== false ? 'bar full' : 'bar'}
          viewBox="0 0 100 4"
          preserveAspectRatio="none"
          aria-hidden="true"
        >
          <rect width="100" height="4" class="track" />
          <rect width={share * 100} height="4" class="fill" />
        </svg>
      )}
    </span>
  );
}

/** A bar with one part for each count. */
export function Stack({ parts }: { parts: readonly { tone: string; count: number }[] }) {
  const total = parts.reduce((sum, part) => sum + part.count, 0);
  let x = 0;
  return (
    <svg class="stack" viewBox="0 0 100 8" preserveAspectRatio="none" aria-hidden="true">
      {parts.map(({ tone, count }) => {
        const width = (100 * count) / total;
        x += width;
        return <rect class={tone} x={x - width} width={Math.max(0, width - 0.3)} height="8" />;
      })}
    </svg>
  );
}

/** Writes a common unit only once, as in `3 of 64 GiB`. */
export function amounts(used: string, total: string): string {
  const unit = / \D+$/.exec(total)?.[0];
  return `${unit && used.endsWith(unit) ? used.slice(0, -unit.length) : used} of ${total}`;
}

export function Disk({ free, total }: { free?: number | null | undefined; total?: number | null | undefined }) {
  if (free == null || !total) return <span class="muted">–</span>;
  return <Usage label="Disk" used={total - free} total={total} text={`${bytes(free)} free`} />;
}

/** A text that people copy, such as a command or a secret. */
export function Copy({ text, label = 'Copy' }: { text: string; label?: string }) {
  const [copied, setCopied] = useState(false);
  const copy = () =>
    attempt(async () => {
      // The clipboard API exists only on pages with HTTPS.
      if (!navigator.clipboard)
        throw new Error('The browser copies only on pages with HTTPS. Select the text and copy it.');
      await navigator.clipboard.writeText(text);
      setCopied(true);
      setTimeout(() => setCopied(false), 2_000);
    });
  return (
    <span class="copy">
      <code>{text}</code>
      <button type="button" onClick={copy} aria-label={copied ? undefined : `${label}: ${text.slice(0, 60)}`}>
        {copied ? 'Copied' : label}
      </button>
    </span>
  );
}

/** Shows commands in backticks as copyable code. */
export function Instructions({ text }: { text: string }) {
  const parts = text.split('`');
  return <>{parts.map((part, n) => (n % 2 ? <code class="command">{part}</code> : part))}</>;
}

export function Facts({ facts }: { facts: [string, ComponentChildren][] }) {
  return (
    <dl class="facts">
      {facts.map(([name, value]) => (
        <div>
          <dt>{name}</dt>
          <dd>{value || <span class="muted">–</span>}</dd>
        </div>
      ))}
    </dl>
  );
}
