//! Clients that use every node of the cluster all the time, and record the results.
//!
//! Each call goes to one node and is sent once. Its result is recorded as certain only if the API contract says so:
//! after status 503 the call was not executed; after 504 or a broken connection it may have been.

pub(crate) mod leases;
pub(crate) mod registers;
pub(crate) mod reports;
pub(crate) mod sessions;
pub(crate) mod watches;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use reqwest::{Method, RequestBuilder};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::faults::cluster::Cluster;

/// Timeout of a call. Longer than an election, so that most calls get a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay after a rejected call.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Interval at which a client checks whether a host has a node.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// State that all clients share.
pub(crate) struct Run {
    pub(crate) cluster: Arc<Cluster>,
    started: Instant,
    stopping: AtomicBool,
    /// One client per node, so that a connection that hangs affects only its node.
    http: Vec<reqwest::Client>,
}

/// Result of a call.
#[derive(Debug)]
pub(crate) enum CallResult {
    /// The call was executed.
    Done { etag: String, body: Value },
    /// The call was not executed. The status is 0 if the node could not be reached.
    Rejected(u16, Value),
    /// The call may have been executed.
    Unknown,
}

impl Run {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        let client = || {
            regent_harness::http_builder()
                .timeout(CALL_TIMEOUT)
                .pool_max_idle_per_host(8)
                .build()
                .unwrap()
        };
        Arc::new(Self {
            http: (0..cluster.plan.node_hosts()).map(|_| client()).collect(),
            cluster,
            started: Instant::now(),
            stopping: AtomicBool::new(false),
        })
    }

    /// Returns the nanoseconds since the run started.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).expect("a run is short")
    }

    /// Returns whether the clients should continue.
    pub(crate) fn is_running(&self) -> bool {
        !self.stopping.load(Ordering::Relaxed)
    }

    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Sleeps, but not beyond the end of the run.
    pub(crate) async fn pause(&self, time: Duration) {
        let until = Instant::now() + time;
        while self.is_running() && Instant::now() < until {
            tokio::time::sleep(RETRY_DELAY.min(until - Instant::now())).await;
        }
    }

    /// Builds a request for a path under `/api/v1` of a node.
    pub(crate) fn request(&self, node: usize, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}/api/v1/{path}", self.cluster.url(node));
        self.http[node]
            .request(method, url)
            .bearer_auth(self.cluster.token())
    }

    /// Waits until a host has a node. Returns false at the end of the run.
    pub(crate) async fn node_on(&self, host: usize) -> bool {
        while self.is_running() && self.cluster.nodes.at(host).is_none() {
            tokio::time::sleep(NODE_POLL_INTERVAL).await;
        }
        self.is_running()
    }

    /// Returns a random node, including those that join or leave.
    pub(crate) fn random_node(&self, random: &mut StdRng) -> usize {
        *random_element(random, &self.cluster.nodes.occupied())
    }

    /// Returns a random number generator for one client. The seed of the run determines it.
    pub(crate) fn random(&self, client: u64) -> StdRng {
        StdRng::seed_from_u64(self.cluster.plan.seed ^ (client + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }
}

/// Sends a request once.
pub(crate) async fn send(request: RequestBuilder) -> CallResult {
    let response = match request.send().await {
        Ok(response) => response,
        Err(error) if error.is_connect() => return CallResult::Rejected(0, Value::Null),
        Err(_) => return CallResult::Unknown,
    };
    let status = response.status();
    let etag = response.headers().get("etag").and_then(|etag| etag.to_str().ok());
    let etag = etag.unwrap_or_default().to_owned();
    let text = response.text().await;
    let body = text
        .as_deref()
        .ok()
        .and_then(|text| serde_json::from_str(text).ok());
    match (status.as_u16(), text) {
        // A success status proves that the call was executed. The result is still unknown if the body was lost.
        (200..300, Ok(_)) => CallResult::Done {
            etag,
            body: body.unwrap_or(Value::Null),
        },
        (400..500 | 503, _) => CallResult::Rejected(status.as_u16(), body.unwrap_or(Value::Null)),
        _ => CallResult::Unknown,
    }
}

/// Returns a random element.
pub(crate) fn random_element<'a, T>(random: &mut StdRng, all: &'a [T]) -> &'a T {
    &all[random.random_range(0..all.len())]
}

/// Waits for all clients after [`Run::stop`].
pub(crate) async fn join_all(mut clients: JoinSet<()>) {
    while let Some(client) = clients.join_next().await {
        client.expect("clients do not panic, whatever the response is");
    }
}
