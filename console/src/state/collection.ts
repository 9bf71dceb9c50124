// Records of one kind, read page by page and kept up to date by events.
import { signal } from '@preact/signals';

/** Interval between updates of the page while many events arrive. */
const PUBLISH_MS = 100;

interface Entry<T> {
  record: T | null;
  revision: number;
  /** An event lacks the values that a node derives from other records. */
  isFromEvent: boolean;
}

/**
 * Pages and events can arrive in any order: the state with the higher revision wins. Deleted records are remembered until
 * all pages are read, so that an older page does not bring them back.
 */
export class Collection<T> {
  /** The records, in no particular order. */
  readonly all = signal<readonly T[]>([]);
  /** False until all pages are read once. */
  readonly complete = signal(false);
  /** True between `begin` and `end`. */
  private loading = false;
  private entries = new Map<string, Entry<T>>();
  /** The entries from before `begin`. */
  private former = new Map<string, Entry<T>>();
  private timer: ReturnType<typeof setTimeout> | undefined;

  constructor(private readonly keyOf: (record: T) => string) {}

  /** Starts to read all records again. The old ones stay visible until `end`. */
  begin(): void {
    if (!this.loading) this.former = this.entries;
    this.entries = new Map();
    this.loading = true;
  }

  /** Adds a page that a node read at this revision. */
  addPage(records: readonly T[], revision: number): void {
    for (const record of records) this.set(this.keyOf(record), { record, revision, isFromEvent: false });
    if (!this.complete.value) this.publish();
  }

  /** Applies an event. `record` is null if it was deleted. */
  change(key: string, record: T | null, revision: number): void {
    this.set(key, { record, revision, isFromEvent: true });
    if (this.loading) return;
    if (!record) this.entries.delete(key);
    this.timer ??= setTimeout(() => this.publish(), PUBLISH_MS);
  }

  /** Ends the reading: records that no page contained are gone. */
  end(): void {
    this.loading = false;
    this.former = new Map();
    for (const [key, entry] of this.entries) if (!entry.record) this.entries.delete(key);
    this.publish();
    this.complete.value = true;
  }

  get(key: string): T | undefined {
    return (this.entries.get(key) ?? this.former.get(key))?.record ?? undefined;
  }

  /** Removes everything, when the user logs out. */
  clear(): void {
    this.begin();
    this.former = new Map();
    this.complete.value = false;
    this.publish();
  }

  private set(key: string, entry: Entry<T>): void {
    const known = this.entries.get(key);
    const isPreferred = known?.revision === entry.revision && (known.isFromEvent || !entry.isFromEvent);
    if (!known || known.revision < entry.revision || isPreferred) this.entries.set(key, entry);
  }

  private publish(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
    const records: T[] = [];
    for (const { record } of this.entries.values()) if (record) records.push(record);
    this.all.value = records;
  }
}
