// The list of rollouts, newest first: those of the user, or all for operators.
import { useState } from 'preact/hooks';
import { withQuery } from '../api/client';
import type { Rollout } from '../api/types';
import { Progress } from '../command/parts';
import { StartRollout } from '../command/send';
import { place, to } from '../router';
import { Choice, Search } from '../ui/filters';
import { PageLinks, usePage } from '../ui/paging';
import { Ago, Heading, Usage } from '../ui/show';
import { type Column, Lines, Table } from '../ui/table';

const COLUMNS: Column<Rollout>[] = [
  {
    title: 'Rollout',
    text: (rollout) => [rollout.name, rollout.action],
    show: ({ name, action }) => <Lines lines={[<a href={to(['rollouts', name])}>{name}</a>, action]} />,
    class: 'name',
  },
  { title: 'Status', show: (rollout) => <Progress status={rollout.status} />, by: (rollout) => rollout.status },
  {
    title: 'Completed',
    show: ({ counts }) => <Usage label="Completed" used={counts.completed} total={counts.total} warn={false} />,
    by: ({ counts }) => counts.completed / counts.total,
  },
  { title: 'Failed', show: ({ counts }) => counts.failed, by: ({ counts }) => counts.failed, class: 'wide short' },
  { title: 'Sender', text: (rollout) => rollout.sender, class: 'wide' },
  {
    title: 'Started',
    show: (rollout) => <Ago time={rollout.createdAt} />,
    by: (rollout) => rollout.createdAt,
    class: 'wide age',
  },
];

export function Rollouts() {
  const [isStarting, setStarting] = useState(false);
  const { query } = place.value;
  const filters = { status: query.get('status'), search: query.get('q') };
  const page = usePage<Rollout>(withQuery('/rollouts?newest=true', filters), 'rollouts');
  return (
    <>
      <Heading title="Rollouts" note={page.count('rollout')}>
        <Search label="Search rollouts" />
        <Choice
          label="Status"
          name="status"
          all="All statuses"
          options={['running', 'halted', 'failed', 'completed', 'cancelled']}
        />
        <button type="button" class="primary" onClick={() => setStarting(true)}>
          New rollout
        </button>
      </Heading>
      <Table
        label="Rollouts"
        records={page.records}
        isPart={page.isPart}
        columns={COLUMNS}
        keyOf={(rollout) => rollout.name}
        open={(rollout) => to(['rollouts', rollout.name])}
        note={(rollout) => rollout.reason}
        order={{ column: 5, descending: true }}
        empty={page.empty('No rollout matches. A rollout runs one action on many agents, a few at a time.')}
      />
      <PageLinks page={page} label="rollouts" />
      {isStarting && <StartRollout onClose={() => setStarting(false)} />}
    </>
  );
}
