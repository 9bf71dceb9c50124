//! Checks that an expiry which a leader has evaluated in one term does not end a lease in a later one.
//!
//! The leader stalls between the evaluation and the append. During that time another node leads, and renews the lease. Renewals are not in
//! the log, so the state is still the parent of the expiry when the first node leads again. Random faults hardly cause this, because
//! their clients write all the time.

use std::time::Duration;

use hyper::Method;
use rand::RngExt;
use regent_history::Violation;
use regent_history::lease::{self, Tenure};
use regent_raft::Disturbance;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{END_TIMEOUT_MS, Simulation};
use crate::clients::context::{ClientContext, Location};
use crate::clients::http::{ApiRequest, CallResult, Client};
use crate::network::Host;
use crate::verdict::RECOVERY;

const LEASE: &str = "stalled";
const TTL_MS: u64 = 3_000;
/// Time for the writes of a new cluster, such as corrections of its time.
const SETTLE_MS: u64 = 15_000;
/// Range of the stall in milliseconds. Covers two changes of the leader.
const STALL_MS: std::ops::Range<u64> = 3_000..6_000;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(300);

impl Simulation {
    pub(super) fn check_stalled_leader(&mut self) -> Result<(), Violation> {
        self.start_cluster()?;
        self.run_for(SETTLE_MS)?;
        let first = self
            .cluster
            .leader()
            .ok_or_else(|| Violation::new(RECOVERY, "there is no leader"))?;
        self.spawn_client(0, |context, location| acquire(context, location, "holder"));
        self.run_until_done(1)?;

        // The next write is the expiry.
        let stall_ms = self.rng.random_range(STALL_MS);
        if let Some(node) = self.cluster.node(first) {
            node.disturb(Disturbance::Stall(Duration::from_millis(stall_ms)));
        }
        let stall_end = self.now + TTL_MS + stall_ms;
        self.run_for(TTL_MS + 500)?;

        let second = (first + 1) % self.cluster.len();
        self.move_leadership(first, second)?;
        let until = stall_end + TTL_MS;
        self.spawn_client(0, |context, location| renew(context, location, until));
        self.move_leadership(second, first)?;

        self.run_for(stall_end.saturating_sub(self.now) + 500)?;
        self.spawn_client(1, |context, location| acquire(context, location, "rival"));
        self.run_until_done(3)?;
        let history = self.context.history();
        let tenures = history.leases.get(LEASE).map_or(&[][..], Vec::as_slice);
        if tenures.first().is_none_or(|holder| holder.until() < stall_end) {
            return Err(Violation::new(RECOVERY, "the holder could not renew its lease"));
        }
        lease::check(LEASE, tenures)
    }

    fn move_leadership(&mut self, from: Host, to: Host) -> Result<(), Violation> {
        let successor = self.cluster.members[to].id;
        if let (Some(node), Some(handle)) = (
            self.cluster.node(from),
            self.cluster.members[from].machine.handle(),
        ) {
            handle.spawn(async move {
                node.transfer(Some(successor), Instant::now() + Duration::from_secs(2))
                    .await
            });
        }
        self.run_until("the leadership has moved", END_TIMEOUT_MS, |simulation| {
            simulation.cluster.leader() == Some(to)
        })
    }

    fn run_until_done(&mut self, clients: usize) -> Result<(), Violation> {
        self.run_until("the clients are done", END_TIMEOUT_MS, |simulation| {
            simulation.context.history().done == clients
        })
    }
}

/// Tries once to acquire the lease, and records the tenure.
async fn acquire(context: ClientContext, location: Location, holder: &'static str) {
    let mut client = Client::new(context.clone(), location.host, holder.to_owned());
    let body = json!({"holder": holder, "ttlMs": TTL_MS});
    let request = ApiRequest::new(Method::POST, format!("/leases/{LEASE}/acquire"), body);
    let sent = context.now();
    if let CallResult::Done(response) = client.call(0, request).await {
        let tenure = Tenure {
            holder: holder.to_owned(),
            token: response.body["token"].as_u64().unwrap_or_default(),
            valid: vec![validity(&context, sent)],
            ended: None,
        };
        context
            .history()
            .leases
            .entry(LEASE.to_owned())
            .or_default()
            .push(tenure);
    }
    context.history().done += 1;
}

/// Renews the first tenure until the simulated time `until`.
async fn renew(context: ClientContext, location: Location, until: u64) {
    let mut client = Client::new(context.clone(), location.host, "holder".to_owned());
    let token = context
        .history()
        .leases
        .get(LEASE)
        .map(|tenures| tenures[0].token);
    while context.now() < until {
        let request = ApiRequest::new(
            Method::POST,
            format!("/leases/{LEASE}/renew"),
            json!({"token": token}),
        );
        let sent = context.now();
        if let CallResult::Done(_) = client.call(0, request).await {
            let valid = validity(&context, sent);
            context.history().leases.entry(LEASE.to_owned()).or_default()[0]
                .valid
                .push(valid);
        }
        sleep(RENEWAL_INTERVAL).await;
    }
    context.history().done += 1;
}

/// Returns the interval in which a holder may act after an answer. The margin covers the different rates of the clocks.
fn validity(context: &ClientContext, sent: u64) -> (u64, u64) {
    (context.now(), sent + TTL_MS * 9 / 10)
}
