//! Writes sessions with unique tags and records which of them were acknowledged. Acknowledged writes must
//! never be missing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use regent_client::SessionFilter;
use regent_harness::{Dev, eventually};
use reqwest::StatusCode;
use serde_json::json;
use tokio::task::JoinHandle;

/// Timeout of one attempt, longer than an election. The outcome is unknown afterwards.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay before the next write after a failure, to let an election finish.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// Distance in log entries at which nodes compare their states. Must equal `CHECKPOINT_INTERVAL` of the state
/// machine.
const CHECKPOINT_INTERVAL: usize = 64;

/// Outcome of one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged,
    /// The write was certainly not applied.
    NotApplied,
    /// The write may have been applied or may still be applied.
    Unknown,
}

/// Writes through all nodes and remembers the acknowledged writes.
#[derive(Clone)]
pub(crate) struct Ledger {
    nodes: Vec<String>,
    token: String,
    client: reqwest::Client,
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
    written: Arc<AtomicUsize>,
}

impl Ledger {
    pub(crate) fn new(dev: &Dev) -> Self {
        Self {
            nodes: dev.file.nodes.iter().map(|node| node.http.clone()).collect(),
            token: dev.file.admin_token.clone(),
            client: regent_harness::http_client(),
            acknowledged: Arc::default(),
            written: Arc::default(),
        }
    }

    /// Writes once through one node.
    pub(crate) async fn write(&self, node: usize) -> Outcome {
        let number = self.written.fetch_add(1, Ordering::Relaxed);
        let tag = format!("write-{number}-through-{node}");
        let body = json!({
            "template": "sleep", "tags": [tag], "whenFull": "queue", "placement": { "region": "nowhere" }
        });
        let request = self
            .client
            .post(format!("{}/api/v1/sessions", self.nodes[node]))
            .bearer_auth(&self.token)
            .timeout(ATTEMPT_TIMEOUT)
            .json(&body);
        let outcome = match request.send().await {
            Err(error) if error.is_connect() => Outcome::NotApplied,
            Err(_) => Outcome::Unknown,
            Ok(response) => match response.status() {
                status if status.is_success() => Outcome::Acknowledged,
                StatusCode::SERVICE_UNAVAILABLE => Outcome::NotApplied,
                StatusCode::GATEWAY_TIMEOUT => Outcome::Unknown,
                status => panic!("a write was refused with {status}: {:?}", response.text().await),
            },
        };
        if outcome == Outcome::Acknowledged {
            self.known().insert(tag);
        }
        outcome
    }

    /// Writes through the nodes in turn until `count` writes are acknowledged.
    pub(crate) async fn write_some(&self, through: &[usize], count: usize) {
        let mut left = count;
        for node in through.iter().cycle() {
            if left == 0 {
                return;
            }
            eventually(&format!("acknowledgement by node {node}"), || async {
                (self.write(*node).await == Outcome::Acknowledged).then_some(())
            })
            .await;
            left -= 1;
        }
    }

    /// Returns the number of acknowledged writes.
    pub(crate) fn count(&self) -> usize {
        self.known().len()
    }

    /// Waits until concurrent writers have `count` more acknowledged writes.
    pub(crate) async fn more(&self, count: usize) {
        let aim = self.count() + count;
        eventually(&format!("{count} more acknowledged writes"), || async {
            (self.count() >= aim).then_some(())
        })
        .await;
    }

    /// Checks that each of these nodes has every acknowledged write exactly once.
    pub(crate) async fn check(&self, dev: &Dev, nodes: &[usize]) {
        let acknowledged = self.known().clone();
        assert!(!acknowledged.is_empty(), "there are acknowledged writes");
        for node in nodes {
            let all = dev
                .client_of(*node)
                .all_sessions(&SessionFilter::default())
                .await
                .unwrap();
            let mut tags: Vec<&String> = all.iter().flat_map(|session| &session.tags).collect();
            let before = tags.len();
            tags.sort_unstable();
            tags.dedup();
            assert_eq!(tags.len(), before, "node {node} has a write twice");
            let missing: Vec<&String> = acknowledged
                .iter()
                .filter(|tag| tags.binary_search(tag).is_err())
                .collect();
            assert!(
                missing.is_empty(),
                "node {node} lacks acknowledged writes: {missing:?}"
            );
        }
    }

    /// Starts one continuous writer per node.
    pub(crate) fn load(&self, nodes: &[usize]) -> Load {
        let stop: Arc<AtomicBool> = Arc::default();
        let writers = nodes
            .iter()
            .map(|node| {
                let (ledger, stop, node) = (self.clone(), Arc::clone(&stop), *node);
                tokio::spawn(async move {
                    while !stop.load(Ordering::Relaxed) {
                        if ledger.write(node).await != Outcome::Acknowledged {
                            tokio::time::sleep(RETRY_BACKOFF).await;
                        }
                    }
                })
            })
            .collect();
        Load { stop, writers }
    }

    fn known(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.acknowledged.lock()
    }
}

/// Continuous writers; stop them with [`Load::end`].
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<()>>,
}

impl Load {
    pub(crate) async fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        for writer in self.writers {
            writer.await.unwrap();
        }
    }
}

/// Waits until a node is ready.
pub(crate) async fn serves(dev: &Dev, node: usize) {
    eventually(&format!("service of node {node}"), || async {
        dev.client_of(node).readyz().await.ok()
    })
    .await;
}

/// Writes past the next checkpoint and waits until all nodes have the same digest there.
pub(crate) async fn same_digest_everywhere(dev: &Dev, ledger: &Ledger) {
    let nodes: Vec<usize> = (0..dev.file.nodes.len()).collect();
    let before = applied(dev, 0).await.unwrap().0;
    ledger.write_some(&nodes, CHECKPOINT_INTERVAL + 1).await;
    eventually("equal digest on all nodes", || async {
        let mut found = Vec::new();
        for node in &nodes {
            let (_, digest) = applied(dev, *node).await?;
            let (index, _) = digest.split_once(':').expect("a digest starts with an index");
            if index.parse::<u64>().unwrap() <= before {
                return None;
            }
            found.push(digest);
        }
        (found.iter().all(|digest| *digest == found[0])).then_some(())
    })
    .await;
}

/// Returns the last applied index of a node and its latest digest.
async fn applied(dev: &Dev, node: usize) -> Option<(u64, String)> {
    let id = dev.file.nodes[node].id;
    let cluster = dev.client_of(node).cluster().await.ok()?;
    let own = cluster.members.into_iter().find(|member| member.id == id)?;
    Some((own.applied_index?.0, own.digest?))
}
