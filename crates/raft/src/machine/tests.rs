//! Tests of the state machine and the log: openraft's test suite, and a single node that is stopped and
//! restarted.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::stream;
use openraft::StorageError;
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse, WriteOption,
};
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};
use regent_types::consensus::{Leadership, Meta};
use tempfile::TempDir;

use super::*;
use crate::config::{Member, SnapshotPolicy, Vote, raft_config};
use crate::log::MemoryDisk;
use crate::names::{Names, Request};
use crate::parts::Part;
use crate::state::Rules as _;
use crate::timing::Timing;

async fn open(log: Log, data: &Path) -> (Log, StateMachine, PublishedState) {
    let (machine, published) = StateMachine::open(data, &log, empty(), None).await.unwrap();
    (log, machine, published)
}

pub(crate) fn empty() -> Arc<dyn State> {
    Arc::new(Names::default())
}

fn in_memory(disk: &MemoryDisk) -> Log {
    Log::open(disk.engine()).unwrap()
}

struct OnDisk;

impl StoreBuilder<TypeConfig, Log, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, Log, StateMachine), StorageError<TypeConfig>> {
        let data = tempfile::tempdir().unwrap();
        let (log, machine, _) = open(Log::on_disk(data.path()).unwrap(), data.path()).await;
        Ok((data, log, machine))
    }
}

struct InMemory;

impl StoreBuilder<TypeConfig, Log, StateMachine, TempDir> for InMemory {
    async fn build(&self) -> Result<(TempDir, Log, StateMachine), StorageError<TypeConfig>> {
        let data = tempfile::tempdir().unwrap();
        let (log, machine, _) = open(in_memory(&MemoryDisk::default()), data.path()).await;
        Ok((data, log, machine))
    }
}

#[tokio::test]
async fn openraft_test_suite_passes_on_sled() {
    let _alone = crate::log::ONE_SLED.lock().await;
    Suite::test_all(OnDisk).await.unwrap();
}

#[tokio::test]
async fn openraft_test_suite_passes_in_memory() {
    Suite::test_all(InMemory).await.unwrap();
}

/// Returns a request that creates a name with `len` bytes of data that compresses poorly.
pub(crate) fn request(number: u64, len: usize) -> Request {
    let mut text = format!("{{\"n\":{number},\"x\":\"");
    let mut seed = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    while text.len() < len {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        write!(text, "{seed:016x}").expect("writing to a String cannot fail");
    }
    text.push_str("\"}");
    Request::Create(format!("t{number}"), text)
}

/// Returns the change sets of all requests, in order.
fn sets(len: usize) -> impl Iterator<Item = Part> {
    sets_of((1..).map(move |number| request(number, len)))
}

fn sets_of(requests: impl IntoIterator<Item = Request>) -> impl Iterator<Item = Part> {
    let mut draft = Some(Names::default());
    (1..).zip(requests).map(move |(number, request)| {
        let meta = Meta {
            leadership: Leadership::default(),
            at: 1_000 + number,
        };
        let (next, evaluation) = Names::evaluate(draft.take().unwrap(), &meta, &request).unwrap();
        draft = Some(next);
        Part::whole(evaluation.changes)
    })
}

/// Returns the entries of a log that has the set of request `n` at index `n`.
pub(crate) fn entries(indexes: RangeInclusive<u64>, len: usize) -> Vec<Entry> {
    let all = (1..=*indexes.end()).zip(sets(len));
    all.filter(|(index, _)| indexes.contains(index))
        .map(|(index, part)| entry(index, Payload::Normal(part)))
        .collect()
}

fn entry(index: u64, payload: Payload) -> Entry {
    let leader_id = LeaderId { term: 1, node_id: 1 };
    Entry {
        log_id: LogId { leader_id, index },
        payload,
    }
}

async fn apply(
    machine: &mut StateMachine,
    entries: impl IntoIterator<Item = Entry>,
) -> Result<(), io::Error> {
    let items: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
    machine.apply(stream::iter(items)).await
}

/// A copy lacks the caches of a state, and filling them for each batch costs a fifth of a write.
#[tokio::test]
async fn readers_get_copies_of_the_state_that_installs() {
    let data = tempfile::tempdir().unwrap();
    let (_, mut machine, published) = open(in_memory(&MemoryDisk::default()), data.path()).await;
    // The last entry begins a digest of the tables.
    apply(&mut machine, entries(1..=1_024, 20)).await.unwrap();
    let _writer = machine.get_snapshot_builder().await;
    assert_eq!(published.load().revision, Revision(1_024));
    assert_eq!(Arc::strong_count(&machine.state), 1);
}

#[tokio::test]
async fn snapshot_and_replay_give_equal_states() {
    let data = tempfile::tempdir().unwrap();
    let (_, mut one, published) = open(in_memory(&MemoryDisk::default()), data.path()).await;
    apply(&mut one, entries(1..=300, 200)).await.unwrap();
    assert_eq!(published.load().applied_index, 300);
    assert_eq!(*published.subscribe().borrow(), Revision(300));
    assert_eq!(
        published
            .checkpoints()
            .sets
            .iter()
            .map(|c| c.index)
            .collect::<Vec<_>>(),
        [64, 128, 192, 256]
    );

    let other_data = tempfile::tempdir().unwrap();
    let (_, mut two, other) = open(in_memory(&MemoryDisk::default()), other_data.path()).await;
    apply(&mut two, entries(1..=150, 200)).await.unwrap();
    assert!(
        other
            .checkpoints()
            .sets
            .iter()
            .eq(published.checkpoints().sets.range(..2))
    );
    let snapshot = one.get_snapshot_builder().await.build_snapshot().await.unwrap();
    two.install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    assert_eq!(other.load().applied_index, 300);
    assert!(
        other.checkpoints().sets.is_empty(),
        "digests of the replaced state are removed"
    );

    // Both nodes continue and must stay equal, including their digests.
    apply(&mut one, entries(301..=400, 200)).await.unwrap();
    apply(&mut two, entries(301..=400, 200)).await.unwrap();
    assert_eq!(
        other.load().state.content_digest(),
        published.load().state.content_digest()
    );
    assert!(
        other
            .checkpoints()
            .sets
            .iter()
            .eq(published.checkpoints().sets.range(4..))
    );
}

/// With a log on disk, another thread installs such a set.
#[tokio::test]
async fn large_set_takes_effect_with_its_last_part() {
    let _alone = crate::log::ONE_SLED.lock().await;
    let (_data, _log, mut machine) = OnDisk.build().await.unwrap();
    let init = request(1, 0);
    let large = Request::Create("large".to_owned(), "x".repeat(2 * MAX_PART_BYTES));
    let parts = sets_of([init, large]);
    let parts = parts.flat_map(|whole| crate::parts::split(0, whole.body));
    let mut log: Vec<_> = (1..)
        .zip(parts)
        .map(|(index, part)| entry(index, Payload::Normal(part)))
        .collect();
    assert_eq!(log.len(), 4);
    let last = log.pop();

    apply(&mut machine, log).await.unwrap();
    assert_eq!(machine.published.load().revision, Revision(1));
    assert_eq!(index_of(machine.meta().last_log_id), 1);

    apply(&mut machine, last).await.unwrap();
    assert_eq!(machine.published.load().revision, Revision(2));
    assert_eq!(index_of(machine.meta().last_log_id), 4);
}

#[tokio::test]
async fn undecodable_entry_stops_the_state_machine() {
    let data = tempfile::tempdir().unwrap();
    let (_, mut machine, published) = open(in_memory(&MemoryDisk::default()), data.path()).await;
    let mut log = entries(1..=4, 50);
    log[2].payload = Payload::Normal(Part::whole(vec![1, 0xff, 2]));
    let refused = apply(&mut machine, log).await.unwrap_err();
    assert!(refused.to_string().contains("change set at index 3"), "{refused}");
    assert_eq!(published.load().applied_index, 2);
}

/// Returns the entries 2 and 3 with the two halves of the second set.
fn halves() -> [Entry; 2] {
    let whole = sets(50).nth(1).unwrap().body;
    let bodies = [(0, whole.slice(..10)), (1, whole.slice(10..))];
    bodies.map(|(number, body)| {
        let part = Part {
            set: 7,
            number,
            count: 2,
            body,
        };
        entry(2 + u64::from(number), Payload::Normal(part))
    })
}

#[tokio::test]
async fn snapshot_and_backup_end_before_an_incomplete_set() {
    let data = tempfile::tempdir().unwrap();
    let disk = MemoryDisk::default();
    let (log, mut machine, published) = open(in_memory(&disk), data.path()).await;
    apply(&mut machine, entries(1..=1, 50)).await.unwrap();
    apply(&mut machine, halves().into_iter().take(1)).await.unwrap();
    let view = published.load();
    assert_eq!((view.applied_index, view.revision), (2, Revision(1)));
    assert_eq!(view.typed::<Names>().backup().meta.last_log_id.unwrap().index, 1);
    machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();

    let (_, mut restarted, published) = open(log, data.path()).await;
    assert_eq!(restarted.applied_state().await.unwrap().0.unwrap().index, 1);
    apply(&mut restarted, halves()).await.unwrap();
    assert_eq!(published.load().revision, Revision(2));
}

#[tokio::test]
async fn next_leader_drops_an_incomplete_set() {
    let data = tempfile::tempdir().unwrap();
    let (_, mut machine, published) = open(in_memory(&MemoryDisk::default()), data.path()).await;
    let [first, second] = halves();
    apply(&mut machine, entries(1..=1, 50)).await.unwrap();
    apply(
        &mut machine,
        [first, entry(3, Payload::Blank), entry(4, second.payload)],
    )
    .await
    .unwrap();
    let view = published.load();
    assert_eq!((view.last.unwrap().index, view.revision), (4, Revision(1)));
}

#[tokio::test]
async fn startup_uses_newest_snapshot_and_refuses_a_gap() {
    let data = tempfile::tempdir().unwrap();
    let disk = MemoryDisk::default();
    let digest = {
        let (_, mut machine, published) = open(in_memory(&disk), data.path()).await;
        apply(&mut machine, entries(1..=10, 50)).await.unwrap();
        machine
            .get_snapshot_builder()
            .await
            .build_snapshot()
            .await
            .unwrap();
        apply(&mut machine, entries(11..=20, 50)).await.unwrap();
        machine
            .get_snapshot_builder()
            .await
            .build_snapshot()
            .await
            .unwrap();
        published.load().state.content_digest()
    };
    let (mut log, mut machine, published) = open(in_memory(&disk), data.path()).await;
    assert_eq!(published.load().state.content_digest(), digest);
    assert_eq!(published.load().revision, Revision(20));
    assert_eq!(machine.applied_state().await.unwrap().0.unwrap().index, 20);

    // Purge entries that no snapshot covers.
    log.purge(LogId {
        leader_id: LeaderId { term: 1, node_id: 1 },
        index: 25,
    })
    .await
    .unwrap();
    let Err(refused) = StateMachine::open(data.path(), &log, empty(), None)
        .await
        .map(drop)
    else {
        panic!("entries 21 to 25 are missing");
    };
    assert!(
        refused.to_string().contains("the log begins after index 25"),
        "{refused}"
    );
}

/// A network without other nodes.
#[derive(Clone)]
struct NoNetwork;

impl RaftNetworkFactory<TypeConfig> for NoNetwork {
    type Network = Self;
    async fn new_client(&mut self, _: u64, _: &Member) -> Self {
        self.clone()
    }
}

fn unreachable() -> Unreachable<TypeConfig> {
    Unreachable::from_string("there are no other nodes")
}

impl RaftNetworkV2<TypeConfig> for NoNetwork {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        Err(unreachable().into())
    }

    async fn vote(
        &mut self,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(unreachable().into())
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot<LeaderId, Membership, SnapshotFile>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(unreachable().into())
    }
}

/// Number of entries between snapshots.
const EVERY: u64 = 100;

async fn start(log: Log, machine: StateMachine) -> Raft {
    let policy = SnapshotPolicy {
        every: EVERY,
        keep: 20,
        ..SnapshotPolicy::default()
    };
    let config = raft_config("test", &Timing::default(), &policy).unwrap();
    Raft::new(1, Arc::new(config), NoNetwork, log, machine)
        .await
        .unwrap()
}

/// Covers writes, automatic snapshots, purging and a restart. The state must be the same afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_restores_its_state_after_restart() {
    let _alone = crate::log::ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let (log, machine, published) = open(Log::on_disk(data.path()).unwrap(), data.path()).await;
    let mut ended = log.ended();
    let raft = start(log.clone(), machine).await;
    raft.initialize(BTreeMap::from([(1, Member::default())]))
        .await
        .unwrap();
    raft.wait(Some(Duration::from_secs(20)))
        .current_leader(1, "the node elects itself")
        .await
        .unwrap();

    let mut sets = sets(300);
    let mut installed = 0;
    for _ in 0..10 {
        let parts: Vec<Part> = sets.by_ref().take(50).collect();
        let mut results = raft
            .client_write_many(parts, WriteOption::default())
            .await
            .unwrap();
        while let Some(result) = results.next().await {
            assert_eq!(result.unwrap().unwrap().response, Some(Installation::Installed));
            installed += 1;
            assert!(
                published.load().revision.0 >= installed,
                "the response was sent before the state was published"
            );
        }
    }
    // A state of this size refuses some of openraft's requests for a snapshot.
    published.request_snapshot(true);
    raft.trigger().snapshot().await.unwrap();
    // Wait until no snapshot is due, so that none is being written when the folder is opened again.
    raft.wait(Some(Duration::from_mins(1)))
        .metrics(
            |m| {
                let applied = m.last_applied.map_or(0, |id| id.index);
                m.snapshot
                    .is_some_and(|s| s.index >= 400 && applied < s.index + EVERY)
                    && m.purged.is_some_and(|p| p.index >= 300)
            },
            "the last snapshot is written, and the log behind it purged",
        )
        .await
        .unwrap();
    let before = published.load();
    raft.shutdown().await.unwrap();
    drop((raft, log));
    while ended.changed().await.is_ok() {}

    let (log, machine, published) = open(Log::on_disk(data.path()).unwrap(), data.path()).await;
    assert!(
        published.load().applied_index >= 400,
        "the snapshot contains these entries"
    );
    let mut ended = log.ended();
    let raft = start(log, machine).await;
    raft.wait(Some(Duration::from_secs(20)))
        .applied_index_at_least(Some(before.applied_index), "replayed")
        .await
        .unwrap();
    assert_eq!(
        published.load().state.content_digest(),
        before.state.content_digest()
    );
    raft.shutdown().await.unwrap();
    drop(raft);
    while ended.changed().await.is_ok() {}
}
