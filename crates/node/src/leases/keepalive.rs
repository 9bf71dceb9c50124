//! Batches lease renewals and sends them to the leader.
//!
//! Renewals are not written to the log: ten thousand agents would write ten thousand entries per heartbeat. Instead, the
//! node that receives a renewal adds it to the next batch, and the leader confirms a whole batch with one quorum round.
//! A batch forms while the previous one is in flight, so a node that is not busy adds no delay.
//!
//! A renewal may be retried with the next leader. This is safe because its TTL counts from when the holder sent it, so a
//! late acknowledgement only shortens the time that the holder has left.
//!
//! The confirmed rounds also show whether this node still reaches a quorum. `gateway::quorum_watch` disconnects the agents if it
//! does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use regent_raft::ReadError;
use regent_types::{FencingToken, LeaseName};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::leader::client::LeaderClient;

/// Longest time for which a batch waits for the previous one. Far below the shortest renewal interval, which is a fifth of the
/// shortest TTL.
const PREVIOUS_BATCH_TIMEOUT: Duration = Duration::from_millis(10);
/// Renewals per batch. Keeps a batch far below the maximum size of a peer message.
const MAX_BATCH: usize = 2_048;
/// Batches in flight, so that one slow round does not delay the others.
const MAX_BATCHES_IN_FLIGHT: usize = 8;
/// Renewals waiting for a batch. The queue fills up only if the leader is overloaded.
const MAX_QUEUED: usize = 65_536;
/// Timeout of a renewal, retries included. Holders send the next renewal well before that.
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);

/// Reason why a lease was not renewed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum KeepaliveError {
    /// The lease is not held under this token, or is about to expire.
    #[error("the lease is no longer held under this token")]
    Lost,
    /// The leader could not be reached.
    #[error(transparent)]
    Unavailable(#[from] ReadError),
}

/// Queue for lease renewals. Cheap to clone.
#[derive(Clone)]
pub struct KeepaliveBatcher {
    queue: mpsc::Sender<Renewal>,
    rounds: Arc<QuorumRounds>,
}

struct Renewal {
    name: LeaseName,
    token: FencingToken,
    reply: oneshot::Sender<Result<u64, KeepaliveError>>,
}

impl KeepaliveBatcher {
    /// Starts the task that sends batches until `stop` is cancelled.
    pub fn spawn(leader: LeaderClient, stop: CancellationToken) -> Self {
        let (queue, queued) = mpsc::channel(MAX_QUEUED);
        let rounds = Arc::new(QuorumRounds {
            leader,
            origin: Instant::now(),
            last_confirmed: AtomicU64::new(0),
        });
        tokio::spawn(send_batches(rounds.clone(), queued, stop));
        Self { queue, rounds }
    }

    /// Renews a lease. Returns its TTL in milliseconds, which counts from before this call.
    pub async fn renew(&self, name: LeaseName, token: FencingToken) -> Result<u64, KeepaliveError> {
        let (reply, response) = oneshot::channel();
        let renewal = Renewal { name, token, reply };
        self.queue.try_send(renewal).map_err(|_| ReadError::Busy)?;
        response.await.unwrap_or_else(|_| {
            let stopping = ReadError::Stopped("the node is stopping".to_owned());
            Err(stopping.into())
        })
    }

    /// Checks with an empty batch that this node reaches the leader and that the leader reaches a quorum.
    pub async fn confirm(&self, timeout: Duration) -> Result<(), ReadError> {
        self.rounds
            .run(Vec::new(), Instant::now() + timeout)
            .await
            .map(drop)
    }

    /// Returns the time since the start of the last confirmed round, or `None` if there was none.
    pub(crate) fn since_confirmed(&self) -> Option<Duration> {
        self.rounds.since_confirmed()
    }
}

async fn send_batches(
    rounds: Arc<QuorumRounds>,
    mut queued: mpsc::Receiver<Renewal>,
    stop: CancellationToken,
) {
    let slots = Arc::new(Semaphore::new(MAX_BATCHES_IN_FLIGHT));
    loop {
        let first = tokio::select! {
            () = stop.cancelled() => return,
            first = queued.recv() => match first { Some(first) => first, None => return },
        };
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let mut batch = vec![first];
        while batch.len() < MAX_BATCH
            && let Ok(renewal) = queued.try_recv()
        {
            batch.push(renewal);
        }
        let rounds = rounds.clone();
        let sending = tokio::spawn(async move {
            send_batch(&rounds, batch).await;
            drop(slot);
        });
        // The batch continues after the timeout.
        let _ = tokio::time::timeout(PREVIOUS_BATCH_TIMEOUT, sending).await;
    }
}

async fn send_batch(rounds: &QuorumRounds, batch: Vec<Renewal>) {
    metrics::counter!("regent_keepalives_total").increment(batch.len() as u64);
    let leases = batch
        .iter()
        .map(|renewal| (renewal.name.clone(), renewal.token))
        .collect();
    let started = Instant::now();
    let ttls = rounds.run(leases, started + RENEW_TIMEOUT).await;
    metrics::histogram!("regent_keepalive_round_seconds").record(started.elapsed());
    // Sending a reply fails if its caller has stopped waiting.
    match ttls {
        Ok(ttls) => {
            for (renewal, ttl) in batch.into_iter().zip(ttls) {
                let _ = renewal.reply.send(ttl.ok_or(KeepaliveError::Lost));
            }
        }
        Err(error) => {
            metrics::counter!("regent_keepalive_rounds_failed_total").increment(1);
            for renewal in batch {
                let _ = renewal.reply.send(Err(error.clone().into()));
            }
        }
    }
}

/// Quorum rounds of this node, and the time of the last one that succeeded.
struct QuorumRounds {
    leader: LeaderClient,
    /// Origin of `last_confirmed`.
    origin: Instant,
    /// Start of the last confirmed round in milliseconds after `origin`, plus one. 0 if there was none.
    last_confirmed: AtomicU64,
}

impl QuorumRounds {
    async fn run(
        &self,
        leases: Vec<(LeaseName, FencingToken)>,
        deadline: Instant,
    ) -> Result<Vec<Option<u64>>, ReadError> {
        let started = self.origin.elapsed();
        let ttls = self.leader.renew(leases, deadline).await?;
        let started = u64::try_from(started.as_millis()).unwrap_or(u64::MAX - 1) + 1;
        self.last_confirmed.fetch_max(started, Ordering::AcqRel);
        Ok(ttls)
    }

    fn since_confirmed(&self) -> Option<Duration> {
        let started = self.last_confirmed.load(Ordering::Acquire).checked_sub(1)?;
        let elapsed = self.origin.elapsed();
        Some(elapsed.saturating_sub(Duration::from_millis(started)))
    }
}
