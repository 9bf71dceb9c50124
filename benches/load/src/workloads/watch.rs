//! Time from a write at one member to its event at another. A client writes at a fixed rate to one follower, and a
//! watcher at the other follower receives the events of all records. Latencies count from the time at which a write
//! was due.
//!
//! Two followers have the longest path between them: to the leader, to a majority, and to the watcher's member.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use tokio::task::JoinHandle;

use super::result::RowResult;
use super::settings::Settings;
use super::write::{ALL_MEMBERS, channels, patches, puts};
use crate::cluster::{Cluster, MEMBERS};
use crate::grpc::Channel;
use crate::http::Connection;
use crate::load::{self, Client, LoadResult, Plan};
use crate::measure::{Latencies, Metric};
use crate::rpc::{WatchCreateRequest, WatchRequest, WatchResponse};

/// Number of connections for the watched writes. A slow write must not delay the next one.
const CONNECTIONS: usize = 4;
/// First hexadecimal digits of the watched writes. Other writes never start with them.
const MARK: u64 = 0xfeed << 48;
const MARK_TEXT: &[u8] = b"feed";
/// Timeout for the last events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Watched writes whose events have arrived, with the time of each event.
type Arrivals = Vec<(u64, Instant)>;

pub(super) async fn run(
    cluster: &Cluster,
    writers: usize,
    settings: &Settings,
) -> anyhow::Result<Vec<RowResult>> {
    let leader = cluster.leader().await?;
    let (at, watched) = ((leader + 1) % MEMBERS, (leader + 2) % MEMBERS);
    let paced = Plan {
        rate: Some(settings.watched),
        ..settings.plan
    };
    let closed = Plan {
        rate: None,
        ..settings.plan
    };
    let (seen, beside, arrivals) = match cluster {
        Cluster::Etcd(etcd) => {
            let (events, watcher) = watch_etcd(Channel::open(etcd.members[watched].address).await?).await?;
            let mut channels_at = Vec::new();
            for _ in 0..CONNECTIONS {
                channels_at.push(Channel::open(etcd.members[at].address).await?);
            }
            let mut marked = puts(&channels_at, CONNECTIONS, 0..CONNECTIONS)?;
            for put in &mut marked {
                put.mark = MARK;
            }
            let others = puts(
                &channels(etcd, writers.max(1)).await?,
                writers,
                CONNECTIONS..etcd.records,
            )?;
            let (seen, beside) = both(cluster, (marked, paced), (others, closed)).await?;
            let arrivals = collect(events, watcher, seen.done).await?;
            (seen, beside, arrivals)
        }
        Cluster::Regent(regent) => {
            let (events, watcher) = watch_regent(regent.connect(watched).await?).await?;
            let mut marked = patches(regent, &[at], CONNECTIONS, 0..CONNECTIONS).await?;
            for patch in &mut marked {
                patch.mark = MARK;
            }
            let others = patches(regent, &ALL_MEMBERS, writers, CONNECTIONS..regent.sessions.len()).await?;
            let (seen, beside) = both(cluster, (marked, paced), (others, closed)).await?;
            let arrivals = collect(events, watcher, seen.done).await?;
            (seen, beside, arrivals)
        }
    };
    Ok(vec![result(&seen, beside.as_ref(), &arrivals, settings)])
}

/// Runs both groups of clients at the same time. The second group may be empty.
async fn both<C: Client>(
    cluster: &Cluster,
    (marked, paced): (Vec<C>, Plan),
    (others, closed): (Vec<C>, Plan),
) -> anyhow::Result<(LoadResult, Option<LoadResult>)> {
    let beside = async {
        if others.is_empty() {
            return anyhow::Ok(None);
        }
        Ok(Some(load::run_clients(&cluster.pids(), others, 1, closed).await?))
    };
    let pids = cluster.pids();
    tokio::try_join!(load::run_clients(&pids, marked, 1, paced), beside)
}

fn result(
    seen: &LoadResult,
    beside: Option<&LoadResult>,
    arrivals: &Arrivals,
    settings: &Settings,
) -> RowResult {
    let (begin, end) = (seen.begin, seen.begin + settings.plan.measure);
    let mut latencies = Latencies::new();
    for (write_id, came) in arrivals {
        let due = seen.start + Duration::from_secs_f64(*write_id as f64 / settings.watched);
        if due >= begin && due < end {
            latencies.record(came.saturating_duration_since(due));
        }
    }
    let mut result = RowResult::new(0, seen);
    latencies.write(&mut result.values);
    result.values.insert(
        Metric::Rate,
        latencies.count() as f64 / settings.plan.measure.as_secs_f64(),
    );
    // Every acknowledged write must have an event.
    let missing = seen.latencies[0].count().saturating_sub(latencies.count());
    let mut failed = seen.failed + missing;
    if missing > 0 {
        result
            .failure
            .get_or_insert_with(|| format!("{missing} events are missing"));
    }
    if let Some(beside) = beside {
        failed += beside.failed;
        result.failure = result.failure.or_else(|| beside.failure.clone());
        result
            .values
            .insert(Metric::BesideRate, beside.values(0)[&Metric::Rate]);
    }
    result.values.insert(Metric::Failed, failed as f64);
    result
}

type Events = tokio::sync::mpsc::UnboundedReceiver<(u64, Instant)>;
type Watcher = JoinHandle<anyhow::Result<()>>;

/// Collects events until all have arrived or none arrives for a while. The queue is unbounded, but it contains at
/// most one event per watched write.
async fn collect(mut events: Events, watcher: Watcher, expected: u64) -> anyhow::Result<Arrivals> {
    let mut arrivals = Vec::new();
    while (arrivals.len() as u64) < expected {
        match tokio::time::timeout(EVENT_TIMEOUT, events.recv()).await {
            Ok(Some(event)) => arrivals.push(event),
            // The watcher has failed. Its task returns the error.
            Ok(None) => {
                watcher.await??;
                anyhow::bail!("the watch ended");
            }
            Err(_silence) => break,
        }
    }
    watcher.abort();
    Ok(arrivals)
}

async fn watch_etcd(channel: Channel) -> anyhow::Result<(Events, Watcher)> {
    let create = WatchCreateRequest {
        key: Bytes::from_static(b"bench/"),
        // First key after all keys that start with "bench/".
        range_end: Bytes::from_static(b"bench0"),
    };
    let first = WatchRequest { create: Some(create) };
    let (sender, mut receiver) = channel
        .stream::<_, WatchResponse>("/etcdserverpb.Watch/Watch", &first)
        .await?;
    ensure!(receiver.next().await?.created, "the watch was not created");
    let (events, seen) = tokio::sync::mpsc::unbounded_channel();
    let watcher = tokio::spawn(async move {
        loop {
            let answer = receiver.next().await?;
            let now = Instant::now();
            ensure!(
                !answer.canceled,
                "the watch was cancelled: {}",
                answer.cancel_reason
            );
            for kv in answer.events.into_iter().filter_map(|event| event.kv) {
                if let Some(write_id) = write_id(&kv.value) {
                    events.send((write_id, now))?;
                }
            }
            // Keeps the sender alive, because a watch ends with its requests.
            let _ = &sender;
        }
    });
    Ok((seen, watcher))
}

async fn watch_regent(connection: Connection) -> anyhow::Result<(Events, Watcher)> {
    let mut stream = connection.stream("/api/v1/events?kinds=session").await?;
    let (events, seen) = tokio::sync::mpsc::unbounded_channel();
    let watcher = tokio::spawn(async move {
        let tags = memchr::memmem::Finder::new(b"\"tags\":[\"");
        loop {
            let line = stream.line().await?.context("the stream of events ended")?;
            if let Some(at) = tags.find(line)
                && let Some(write_id) = write_id(&line[at + tags.needle().len()..])
            {
                events.send((write_id, Instant::now()))?;
            }
        }
    });
    Ok((seen, watcher))
}

/// Returns the id of a watched write, or `None` for other writes.
fn write_id(value: &[u8]) -> Option<u64> {
    let digits = value.get(..16).filter(|digits| digits.starts_with(MARK_TEXT))?;
    let write_id = u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    Some(write_id & !MARK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_watched_writes_have_an_id() {
        let text = format!("{:016x}{:016x}", MARK | 0x2a, 7);
        assert_eq!(write_id(text.as_bytes()), Some(42));
        assert_eq!(write_id(format!("{:016x}", 42).as_bytes()), None);
        assert_eq!(write_id(b"feed"), None);
    }
}
