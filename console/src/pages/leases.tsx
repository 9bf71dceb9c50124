// Leases with holder, remaining time and queue.
import { useEffect, useState } from 'preact/hooks';
import { parse, pause, request } from '../api/client';
import type { Lease } from '../api/types';
import { leaseChanges } from '../state/live';
import { duration, plural } from '../text';
import { ask, attempt } from '../ui/dialog';
import { matchesSearch, Search } from '../ui/filters';
import { Ago, Heading, Usage } from '../ui/show';
import { type Column, Table } from '../ui/table';

/** Renewals are no events, so the remaining times are read again. */
const POLL_MS = 2_000;
/** The longest page of the API. Lists of more leases need a search on the command line. */
const MAX_LEASES = 1_000;

const COLUMNS: Column<Lease>[] = [
  {
    title: 'Lease, holder',
    text: (lease) => [lease.name, `${lease.holder}${lease.revoked ? ' (revoked)' : ''}`],
    class: 'name',
  },
  { title: 'Owner', text: (lease) => lease.owner, class: 'wide' },
  { title: 'Remaining', show: (lease) => <Remaining lease={lease} />, by: (lease) => lease.remainingMs ?? 0 },
  { title: 'Queue', text: queueOf, by: (lease) => lease.candidates.length, class: 'wide' },
  { title: 'Token', text: (lease) => `${lease.token}`, by: (lease) => lease.token, class: 'wide' },
  {
    title: 'Granted',
    show: (lease) => <Ago time={lease.grantedAt} />,
    by: (lease) => lease.grantedAt,
    class: 'wide age',
  },
  { title: 'Actions', show: (lease) => <ReleaseButton lease={lease} />, class: 'buttons' },
];

export function Leases() {
  const [list, setList] = useState<{ leases: Lease[]; total: number } | null>(null);
  const changes = leaseChanges.value;
  useEffect(() => {
    const stop = new AbortController();
    void (async () => {
      while (!stop.signal.aborted) {
        // Only the leader knows the remaining times, so this read is linearizable.
        const response = await request(`/leases?limit=${MAX_LEASES}`, { signal: stop.signal }).catch(() => null);
        if (response) setList(await parse(response));
        await pause(POLL_MS, stop.signal);
      }
    })();
    return () => stop.abort();
  }, [changes]);
  const shown = (list?.leases ?? []).filter((lease) => matchesSearch(lease.name, lease.holder, lease.owner));
  const more = list && list.total > list.leases.length ? `, the first ${list.leases.length} are shown` : '';
  return (
    <>
      <Heading title="Leases" note={list ? plural(list.total, 'lease') + more : 'Loading'}>
        <Search label="Search leases" />
      </Heading>
      <Table
        label="Leases"
        records={shown}
        columns={COLUMNS}
        keyOf={(lease) => lease.name}
        empty={list ? 'No lease matches. A lease lets one program at a time do a job.' : 'Loading'}
      />
    </>
  );
}

function Remaining({ lease }: { lease: Lease }) {
  if (lease.remainingMs == null) return <span class="muted">–</span>;
  return <Usage label="Remaining" used={lease.remainingMs} total={lease.ttlMs} format={duration} warn={false} />;
}

function queueOf({ candidates: [first, ...rest] }: Lease): [string | undefined, string] {
  return [first?.holder, rest.length ? `and ${rest.length} more` : ''];
}

function ReleaseButton({ lease }: { lease: Lease }) {
  const release = async () => {
    const next = lease.candidates[0] ? `${lease.candidates[0].holder} gets it` : 'Any program can acquire it';
    const text = `${lease.holder} loses the lease ${lease.name}. ${next} within ${duration(lease.ttlMs)}, when its TTL is over.`;
    if (await ask('Take this lease away?', text, 'Release lease')) {
      // A second attempt could take the lease from the next holder.
      await attempt(() => request(`/leases/${encodeURIComponent(lease.name)}`, { method: 'DELETE' }));
    }
  };
  return (
    <button type="button" onClick={release} disabled={lease.revoked} aria-label={`Release ${lease.name}`}>
      Release
    </button>
  );
}
