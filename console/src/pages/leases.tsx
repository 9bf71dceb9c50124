// Leases with holder and remaining time, and the page of one lease with all its candidates.
import { send, withQuery } from '../api/client';
import type { Lease } from '../api/types';
import { place, to } from '../router';
import { isOperator } from '../state/login';
import { useQuery } from '../state/query';
import { duration, plural } from '../text';
import { ActionButton } from '../ui/action_button';
import { ask } from '../ui/dialog';
import { Search } from '../ui/filters';
import { PageLinks, usePage } from '../ui/paging';
import { Ago, Facts, Heading, Panel, Usage } from '../ui/show';
import { type Column, Lines, Table } from '../ui/table';

/** Only the leader knows the remaining times, and a renewal is no change of the log. */
const PACE = { everyMs: 2_000 };
/** A list has at most this many candidates of each lease. */
const LISTED_CANDIDATES = 10;

const COLUMNS: Column<Lease>[] = [
  {
    title: 'Lease, holder',
    text: (lease) => [lease.name, holderOf(lease)],
    show: (lease) => <Lines lines={[<a href={to(['leases', lease.name])}>{lease.name}</a>, holderOf(lease)]} />,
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
  const page = usePage<Lease>(withQuery('/leases', { search: place.value.query.get('q') }), 'leases', PACE);
  return (
    <>
      <Heading title="Leases" note={page.count('lease')}>
        <Search label="Search leases" />
      </Heading>
      <Table
        label="Leases"
        records={page.records}
        isPart={page.isPart}
        columns={COLUMNS}
        keyOf={(lease) => lease.name}
        open={(lease) => to(['leases', lease.name])}
        empty={page.empty('No lease matches. A lease lets one program at a time do a job.')}
      />
      <PageLinks page={page} label="leases" />
    </>
  );
}

export function LeasePage({ name }: { name: string }) {
  const { data: lease, error } = useQuery<Lease>(`/leases/${encodeURIComponent(name)}`, PACE);
  if (!lease) return <Heading title={name} note={error?.message ?? 'Loading'} />;
  return (
    <>
      <Heading title={name} note={`Held by ${holderOf(lease)}`}>
        <ReleaseButton lease={lease} />
      </Heading>
      <Panel title="Lease">
        <Facts
          facts={[
            ['Owner', lease.owner],
            ['Fencing token', lease.token],
            ['Remaining', <Remaining lease={lease} />],
            ['Granted', <Ago time={lease.grantedAt} />],
          ]}
        />
      </Panel>
      <Panel title={plural(lease.candidates.length, 'candidate')}>
        {lease.candidates.length === 0 && <p class="empty">No program waits for this lease.</p>}
        <ol class="rows">
          {lease.candidates.map(({ holder, owner, since }, n) => (
            <li>
              <span>
                {n + 1}. {holder}
              </span>
              <Ago time={since} />
              <small>{owner}</small>
            </li>
          ))}
        </ol>
      </Panel>
    </>
  );
}

function holderOf(lease: Lease): string {
  return `${lease.holder}${lease.revoked ? ' (revoked)' : ''}`;
}

function Remaining({ lease }: { lease: Lease }) {
  if (lease.remainingMs == null) return <span class="muted">unknown</span>;
  return <Usage label="Remaining" used={lease.remainingMs} total={lease.ttlMs} format={duration} warn={false} />;
}

function queueOf({ candidates }: Lease): [string | undefined, string] {
  const more = candidates.length - 1;
  const atLeast = candidates.length === LISTED_CANDIDATES ? 'at least ' : '';
  return [candidates[0]?.holder, more > 0 ? `and ${atLeast}${more} more` : ''];
}

function ReleaseButton({ lease }: { lease: Lease }) {
  if (!isOperator.value) return null;
  const release = async () => {
    const next = lease.candidates[0] ? 'The first candidate gets it' : 'Any program can acquire it';
    const text = `${lease.holder} loses the lease ${lease.name}. ${next} within ${duration(lease.ttlMs)}, when its TTL is over.`;
    if (await ask('Take this lease away?', text, 'Release lease')) {
      // The token is the revision of this grant.
      await send('DELETE', `/leases/${encodeURIComponent(lease.name)}?unchangedSince=${lease.token}`);
    }
  };
  return (
    <ActionButton onClick={release} disabled={lease.revoked} aria-label={`Release ${lease.name}`}>
      Release
    </ActionButton>
  );
}
