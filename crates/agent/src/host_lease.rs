//! Renews the lease `host/{id}`, and passes each acknowledged deadline to the watchdogs of exclusive sessions.
//!
//! The agent learns a grant from a start command, or from the deadlines that another process of this boot has written. So a
//! restarted agent and every standby replica continue under the same token. Renewals use the REST API of all nodes and do not
//! depend on the agent's connection.
//!
//! Invariant: a grant is renewed only while its deadlines can be stored. Otherwise the watchdogs would stop the sessions, and
//! the lease would keep them from starting elsewhere.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_client::clock::boot_ms;
use regent_client::guard::{LeaseGuard, validity_ms};
use regent_client::{Client, Leadership, LeadershipStatus, LossReason};
use regent_linux::deadlines::{Deadline, Deadlines};
use regent_runtime::run_blocking;
use regent_types::frame::{CommandFrame, Exclusive};
use regent_types::{AgentId, FencingToken, LeaseName};
use serde::Deserialize as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Renewals per TTL. With the default host timeout, sessions then survive more than 40 s without an agent or a quorum.
const RENEWALS_PER_TTL: u32 = 12;
/// Interval at which the deadlines are searched for grants that no task renews.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Grants of `host/{id}` that this process renews. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HostLease {
    client: Client,
    name: LeaseName,
    /// TTL until the first renewal tells the real one. A grant keeps the host timeout that the agent had at its time.
    ttl: Duration,
    deadlines: Deadlines,
    /// Last stored deadline of each grant. Its channel closes when the renewals end.
    grants: Arc<Mutex<BTreeMap<FencingToken, watch::Receiver<Deadline>>>>,
    stop: CancellationToken,
}

impl HostLease {
    /// Renews the grants of this boot until `stop` is cancelled.
    pub(crate) fn spawn(
        client: Client,
        agent: &AgentId,
        ttl: Duration,
        deadlines: Deadlines,
        stop: CancellationToken,
    ) -> Self {
        let name = LeaseName::of_host(agent);
        let grants = Arc::default();
        let lease = Self {
            client,
            name,
            ttl,
            deadlines,
            grants,
            stop,
        };
        tokio::spawn(lease.stop.clone().run_until_cancelled_owned(lease.clone().scan()));
        lease
    }

    /// Starts to renew the grant in a command, which may wait for its turn for longer than the TTL.
    pub(crate) fn observe(&self, command: &CommandFrame) {
        if let Ok(exclusive) = Exclusive::deserialize(&command.payload["exclusive"]) {
            self.keep(exclusive.host_token);
        }
    }

    /// Waits until a stored deadline leaves enough time to start a program. The error is a message for users.
    pub(crate) async fn confirm(&self, token: FencingToken) -> Result<(), String> {
        let is_fresh = |deadline: &Deadline| deadline.valid_until > boot_ms() + deadline.validity_ms / 2;
        let confirmed = self.keep(token).wait_for(is_fresh).await.map(drop);
        confirmed.map_err(|_| format!("the agent cannot renew lease {}; see its log", self.name))
    }

    async fn scan(self) {
        loop {
            let deadlines = self.deadlines.clone();
            match run_blocking(move || deadlines.tokens()).await {
                Ok(tokens) => tokens.into_iter().for_each(|token| drop(self.keep(token))),
                Err(error) => {
                    tracing::warn!(%error, "failed to list the deadlines of exclusive sessions; retrying");
                }
            }
            tokio::time::sleep(SCAN_INTERVAL).await;
        }
    }

    /// Starts the task that renews a grant, unless it runs.
    fn keep(&self, token: FencingToken) -> watch::Receiver<Deadline> {
        let mut grants = self.grants.lock();
        grants.retain(|_, stored| stored.has_changed().is_ok());
        let stored = grants.entry(token).or_insert_with(|| {
            let (sender, stored) = watch::channel(Deadline::default());
            let lease = self.clone();
            tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
                if let Err(error) = lease.renew(token, &sender).await {
                    tracing::error!(%error, %token, "failed to store the host lease; exclusive sessions stop unless a retry succeeds");
                }
            }));
            stored
        });
        stored.clone()
    }

    /// Renews a grant until it is lost, or until a deadline cannot be stored.
    async fn renew(&self, token: FencingToken, stored: &watch::Sender<Deadline>) -> io::Result<()> {
        // Proves that the disk works, and leaves the token for the next process.
        let deadlines = self.deadlines.clone();
        run_blocking(move || {
            deadlines.write(token, deadlines.read(token).ok().flatten().unwrap_or_default())
        })
        .await?;
        let guard = LeaseGuard::new(u64::try_from(self.ttl.as_millis()).unwrap_or(u64::MAX));
        let guard = guard.with_keepalives_per_ttl(RENEWALS_PER_TTL.into());
        let start = || Leadership::renew_only(&self.client, &self.name, token, guard.clone());
        let mut lease = start();
        let mut changes = lease.changes();
        loop {
            let status = changes.borrow_and_update().clone();
            let deadlines = self.deadlines.clone();
            match status {
                LeadershipStatus::Valid { until } => {
                    let deadline = Deadline {
                        valid_until: until,
                        validity_ms: validity_ms(lease.ttl_ms()),
                    };
                    let mut write = std::pin::pin!(run_blocking(move || deadlines.write(token, deadline)));
                    let interval = Duration::from_millis(lease.ttl_ms()) / RENEWALS_PER_TTL;
                    if let Ok(written) = tokio::time::timeout(interval, &mut write).await {
                        written?;
                    } else {
                        tracing::warn!(%token, "storing the host lease is slow; pausing its renewals");
                        drop(lease);
                        write.await?;
                        lease = start();
                        changes = lease.changes();
                    }
                    stored.send_replace(deadline);
                }
                LeadershipStatus::Lapsed => {}
                LeadershipStatus::Lost(reason) => {
                    tracing::info!(%token, %reason, "host lease is no longer renewed");
                    if matches!(reason, LossReason::NotHeld(_)) {
                        // Another replica may have removed it.
                        let _ = run_blocking(move || deadlines.remove(token)).await;
                    }
                    return Ok(());
                }
            }
            changes.changed().await.expect("the leadership holds the sender");
        }
    }
}
