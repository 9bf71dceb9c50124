//! Writers that continue during faults.
//!
//! Each one writes in a closed loop with a short timeout, and uses the next member after a failure. They measure
//! the longest time without an acknowledgement, and remember acknowledged writes, so that these can be read back.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use serde_json::Value;
use tokio::task::JoinHandle;

use super::write::{paths, tags};
use crate::cluster::etcd::Etcd;
use crate::cluster::{Cluster, MEMBERS};
use crate::grpc::{Call, Channel};
use crate::http::Connection;
use crate::rpc::{PutRequest, PutResponse, RangeRequest, RangeResponse};

/// Number of writers.
pub(super) const WRITERS: usize = 16;
/// Number of records. Each writer has its own share of them.
pub(super) const RECORDS: usize = 256;
/// Delay after a failed request. A stopped member refuses connections immediately, and without a delay writers
/// would retry in a busy loop.
const FAILURE_DELAY: Duration = Duration::from_millis(10);
/// Timeout for reading back a value.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Acknowledgements and failures of all writers.
pub(super) struct Acks {
    /// Time of the last acknowledgement.
    last: Instant,
    /// Longest time without an acknowledgement since [`Writers::reset_longest`].
    longest: Duration,
    pub(super) acknowledged: u64,
    /// Number of failed requests by member.
    pub(super) failed: [u64; MEMBERS],
    pub(super) failure: Option<String>,
}

/// Values that a record may contain: the last acknowledged one, and those of failed writes that may have taken
/// effect.
#[derive(Default)]
struct RecordHistory {
    acknowledged: Option<u64>,
    unknown: Vec<u64>,
}

/// Possible values of all records.
pub(super) struct RecordHistories(BTreeMap<usize, RecordHistory>);

/// Writers that run until they are stopped.
pub(super) struct Writers {
    acks: Arc<Mutex<Acks>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<anyhow::Result<BTreeMap<usize, RecordHistory>>>>,
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
    }
}

impl Writers {
    /// Starts the writers, spread over all members. `first` is their first write id. It must be higher than all
    /// earlier ids.
    pub(super) fn start(cluster: &Cluster, timeout: Duration, first: u64) -> Self {
        let acks = Arc::new(Mutex::new(Acks {
            last: Instant::now(),
            longest: Duration::ZERO,
            acknowledged: 0,
            failed: [0; MEMBERS],
            failure: None,
        }));
        let stop = Arc::new(AtomicBool::new(false));
        let target = Arc::new(Target::of(cluster));
        let tasks = (0..WRITERS).map(|number| {
            let writer = Writer {
                number,
                member: number % MEMBERS,
                link: None,
                target: target.clone(),
                acks: acks.clone(),
                stop: stop.clone(),
                timeout,
            };
            tokio::spawn(writer.run(first))
        });
        Self {
            tasks: tasks.collect(),
            acks,
            stop,
        }
    }

    pub(super) fn acks(&self) -> MutexGuard<'_, Acks> {
        self.acks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resets the longest time without an acknowledgement. If such a time is in progress, its beginning still
    /// counts.
    pub(super) fn reset_longest(&self) {
        self.acks().longest = Duration::ZERO;
    }

    /// Returns the longest time without an acknowledgement since the last reset.
    pub(super) fn longest(&self) -> Duration {
        let acks = self.acks();
        acks.longest.max(acks.last.elapsed())
    }

    /// Stops the writers. Returns the values that the records may contain.
    pub(super) async fn stop(mut self) -> anyhow::Result<RecordHistories> {
        self.stop.store(true, Relaxed);
        let mut histories = BTreeMap::new();
        for task in std::mem::take(&mut self.tasks) {
            histories.extend(task.await??);
        }
        Ok(RecordHistories(histories))
    }
}

impl RecordHistories {
    /// Reads all records. Returns messages about those that contain neither the last acknowledged value nor that of
    /// a failed write.
    pub(super) async fn lost(&self, cluster: &Cluster) -> anyhow::Result<Vec<String>> {
        let target = Target::of(cluster);
        let mut link = target.open(0).await?;
        let mut lost = Vec::new();
        for (record, history) in &self.0 {
            let Some(acknowledged) = history.acknowledged else {
                continue;
            };
            let read = tokio::time::timeout(READ_TIMEOUT, target.read(&mut link, *record));
            let found = read.await.context("a read timed out")??;
            if found != acknowledged && !history.unknown.contains(&found) {
                lost.push(format!(
                    "record {record} holds {found:x} instead of {acknowledged:x}"
                ));
            }
        }
        Ok(lost)
    }
}

struct Writer {
    number: usize,
    member: usize,
    link: Option<Link>,
    target: Arc<Target>,
    acks: Arc<Mutex<Acks>>,
    stop: Arc<AtomicBool>,
    timeout: Duration,
}

impl Writer {
    async fn run(mut self, first: u64) -> anyhow::Result<BTreeMap<usize, RecordHistory>> {
        let mut histories: BTreeMap<usize, RecordHistory> = BTreeMap::new();
        let own: Vec<usize> = (self.number..RECORDS).step_by(WRITERS).collect();
        for write_id in first.. {
            if self.stop.load(Relaxed) {
                break;
            }
            let record = own[usize::try_from(write_id)? % own.len()];
            let history = histories.entry(record).or_default();
            let outcome = match tokio::time::timeout(self.timeout, self.write(record, write_id)).await {
                Ok(outcome) => outcome,
                Err(_elapsed) => Err(anyhow::anyhow!("no response within {:?}", self.timeout)),
            };
            if let Err(error) = outcome {
                self.record(Some(&error));
                // The write may have taken effect, or may still do so.
                history.unknown.push(write_id);
                self.link = None;
                self.member = (self.member + 1) % MEMBERS;
                tokio::time::sleep(FAILURE_DELAY).await;
            } else {
                self.record(None);
                history.acknowledged = Some(write_id);
            }
        }
        Ok(histories)
    }

    /// Records the result of a request.
    fn record(&self, error: Option<&anyhow::Error>) {
        let now = Instant::now();
        let mut acks = self.acks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(error) = error {
            acks.failed[self.member] += 1;
            acks.failure.get_or_insert_with(|| format!("{error:#}"));
        } else {
            acks.longest = acks.longest.max(now.saturating_duration_since(acks.last));
            acks.last = now;
            acks.acknowledged += 1;
        }
    }

    async fn write(&mut self, record: usize, write_id: u64) -> anyhow::Result<()> {
        if self.link.is_none() {
            self.link = Some(self.target.open(self.member).await?);
        }
        let link = self.link.as_mut().context("the connection was just opened")?;
        self.target.write(link, record, write_id).await
    }
}

/// Addresses and paths to which writers write.
struct Target {
    addresses: Vec<SocketAddr>,
    /// Token and session paths of Regent. `None` for etcd.
    regent: Option<(String, Arc<[String]>)>,
}

/// Connection to a member.
enum Link {
    Etcd(Channel, Call<PutRequest, PutResponse>),
    Regent(Connection, Vec<u8>),
}

impl Target {
    fn of(cluster: &Cluster) -> Self {
        Self {
            addresses: cluster.members().iter().map(|member| member.address).collect(),
            regent: match cluster {
                Cluster::Etcd(_) => None,
                Cluster::Regent(regent) => Some((regent.token.clone(), paths(regent, ""))),
            },
        }
    }

    async fn open(&self, member: usize) -> anyhow::Result<Link> {
        let address = self.addresses[member];
        match &self.regent {
            None => {
                let channel = Channel::open(address).await?;
                let call = channel.method("/etcdserverpb.KV/Put")?;
                Ok(Link::Etcd(channel, call))
            }
            Some((token, _)) => Ok(Link::Regent(Connection::open(address, token).await?, Vec::new())),
        }
    }

    async fn write(&self, link: &mut Link, record: usize, write_id: u64) -> anyhow::Result<()> {
        match (link, &self.regent) {
            (Link::Etcd(_, put), _) => {
                let mut value = Vec::with_capacity(256);
                for part in 0..8 {
                    write!(value, "{write_id:016x}{part:016x}")?;
                }
                put.call(&PutRequest {
                    key: Etcd::key(record),
                    value: Bytes::from(value),
                    lease: 0,
                })
                .await?;
            }
            (Link::Regent(connection, body), Some((_, paths))) => {
                tags(body, write_id)?;
                let path = paths.get(record).context("too few sessions")?;
                connection.request("PATCH", path, body).await?.ok()?;
            }
            (Link::Regent(..), None) => bail!("a connection of another system"),
        }
        Ok(())
    }

    /// Returns the id of the write that a record contains. The read is linearizable.
    async fn read(&self, link: &mut Link, record: usize) -> anyhow::Result<u64> {
        let write_id = |text: &str| -> anyhow::Result<u64> {
            let digits = text
                .get(..16)
                .with_context(|| format!("a short value: {text:?}"))?;
            u64::from_str_radix(digits, 16).with_context(|| format!("not a write id: {digits:?}"))
        };
        match (link, &self.regent) {
            (Link::Etcd(channel, _), _) => {
                let request = RangeRequest {
                    key: Etcd::key(record),
                    ..RangeRequest::default()
                };
                let answer: RangeResponse = channel.once("/etcdserverpb.KV/Range", &request).await?;
                ensure!(answer.kvs.len() == 1, "record {record} does not exist");
                write_id(std::str::from_utf8(&answer.kvs[0].value)?)
            }
            (Link::Regent(connection, _), Some((_, paths))) => {
                let path = paths.get(record).context("too few sessions")?;
                let session: Value = connection.request("GET", path, b"").await?.json()?;
                write_id(session["tags"][0].as_str().context("a session without tags")?)
            }
            (Link::Regent(..), None) => bail!("a connection of another system"),
        }
    }
}
