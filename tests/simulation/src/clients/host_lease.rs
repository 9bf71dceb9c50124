//! Renews the lease `host/{id}` like the shipped agent: over REST, with the shipped guard and the clock of the agent's machine.
//!
//! Every process of an agent renews all grants that its target knows, so a standby replica and a restarted agent continue
//! under the same token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use parking_lot::Mutex;
use regent_client::guard::{LeaseGuard, validity_ms};
use regent_types::FencingToken;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::agents::{AgentConfig, Target};
use super::context::{ClientContext, Location};
use super::http::{ApiRequest, CallResult, Client};
use crate::machine::boot_ms;

/// Renewals per TTL, as in the shipped agent.
const RENEWALS_PER_TTL: u64 = 12;
/// Interval at which a process looks for news of its target.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Renews grants until the future is dropped. Does nothing for an agent without a host timeout.
pub(super) async fn keep(
    context: &ClientContext,
    location: Location,
    config: &AgentConfig,
    target: &Target,
) -> ! {
    let Some(ttl_ms) = config.host_timeout_ms else {
        std::future::pending::<!>().await
    };
    let renewer = Arc::new(Renewer {
        context: context.clone(),
        location,
        config: config.clone(),
        target: target.clone(),
        guards: Mutex::default(),
        node: Mutex::default(),
    });
    let new_guard = || LeaseGuard::new(ttl_ms).with_keepalives_per_ttl(RENEWALS_PER_TTL);
    loop {
        sleep(POLL_INTERVAL).await;
        let host = target.lock();
        for (token, _) in host.watchdogs.grants.iter().filter(|(_, grant)| !grant.is_lost) {
            let mut guards = renewer.guards.lock();
            let guard = guards.entry(*token).or_insert_with(new_guard);
            if guard.next_keepalive() <= boot_ms() {
                tokio::spawn(renewer.clone().renew(*token, guard.record_sent(boot_ms())));
            }
        }
    }
}

/// Waits until a grant leaves enough time to start a program. Returns false if it is lost.
pub(super) async fn confirm(
    context: &ClientContext,
    target: &Target,
    token: FencingToken,
    ttl_ms: u64,
) -> bool {
    loop {
        let grant = *target.lock().watchdogs.grants.entry(token).or_default();
        if grant.is_lost || grant.deadline > context.now() + validity_ms(ttl_ms) / 2 {
            return !grant.is_lost;
        }
        sleep(POLL_INTERVAL).await;
    }
}

struct Renewer {
    context: ClientContext,
    location: Location,
    config: AgentConfig,
    target: Target,
    guards: Mutex<BTreeMap<FencingToken, LeaseGuard>>,
    /// Node for the next renewal. Stays the same only while that node answers.
    node: Mutex<usize>,
}

impl Renewer {
    async fn renew(self: Arc<Self>, token: FencingToken, seq: u64) {
        let node = {
            let mut next = self.node.lock();
            let node = *next;
            *next = (node + 1) % self.context.nodes;
            node
        };
        let mut client = Client::new(self.context.clone(), self.location.host, self.config.name());
        let Some(secret) = self.secret(&mut client, node).await else {
            return;
        };
        let path = format!("/leases/host%2F{}/renew", self.config.agent);
        let request = ApiRequest::new(Method::POST, path, json!({"token": token}));
        let request = request.with("authorization", format!("Bearer {secret}"));
        let result = client.call(node, request).await;
        let mut host = self.target.lock();
        match result {
            CallResult::Done(response) => {
                *self.node.lock() = node;
                let mut guards = self.guards.lock();
                let guard = guards
                    .get_mut(&token)
                    .expect("the guard has recorded this renewal");
                guard.record_ack(seq, response.body["ttlMs"].as_u64().unwrap_or_default());
                let grant = host.watchdogs.grants.entry(token).or_default();
                grant.deadline = grant.deadline.max(self.location.rate.when(guard.valid_until()));
            }
            // The agent was deleted with its tokens.
            CallResult::Rejected(response) if response.status == 401 => host.secret = None,
            CallResult::Rejected(response) if response.status == 409 => {
                host.watchdogs.grants.entry(token).or_default().is_lost = true;
            }
            CallResult::Rejected(_) | CallResult::NotSent | CallResult::Unknown => {}
        }
    }

    /// Returns the agent's API token, because only the owner may renew a lease. Creates it if necessary.
    async fn secret(&self, client: &mut Client, node: usize) -> Option<String> {
        if self.target.lock().secret.is_none() {
            let path = format!("/agents/{}/token", self.config.agent);
            let request = ApiRequest::new(Method::POST, path, Value::Null);
            if let CallResult::Done(response) = client.call(node, request).await {
                self.target.lock().secret = response.body["token"].as_str().map(str::to_owned);
            }
        }
        self.target.lock().secret.clone()
    }
}
