//! Watch workload: one watch per node that resumes at any node. Also records the Raft term and the state digest
//! that each node reports.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use regent_client::EventFilter;
use regent_history::Violation;
use regent_history::watch::{self, Event, Watched};
use tokio::task::JoinSet;

use super::Run;

/// Recorded events, terms and digests.
#[derive(Default)]
pub(crate) struct Watches {
    watched: Mutex<Vec<Watched>>,
    broken: Mutex<Vec<String>>,
    terms: Mutex<Vec<(u64, u64, u64)>>,
    digests: Mutex<Vec<(u64, u64, u64)>>,
}

impl Watches {
    pub(crate) fn spawn(self: &Arc<Self>, run: &Arc<Run>, clients: &mut JoinSet<()>) {
        for node in 0..run.cluster.plan.node_hosts() {
            clients.spawn(self.clone().watch(run.clone(), node));
            clients.spawn(self.clone().observe_node(run.clone(), node));
        }
    }

    pub(crate) fn watched(&self) -> Vec<Watched> {
        self.watched.lock().clone()
    }

    /// Reports watches that could not resume.
    pub(crate) fn broken(&self) -> Result<(), Violation> {
        let broken = self.broken.lock().clone();
        if broken.is_empty() {
            return Ok(());
        }
        Err(Violation::new(watch::CHECKER, "a watch could not resume").with(broken))
    }

    /// Returns node id, time and term of each observation.
    pub(crate) fn terms(&self) -> Vec<(u64, u64, u64)> {
        self.terms.lock().clone()
    }

    /// Returns node id, log index and the node's digest at that index.
    pub(crate) fn digests(&self) -> Vec<(u64, u64, u64)> {
        self.digests.lock().clone()
    }

    async fn watch(self: Arc<Self>, run: Arc<Run>, node: usize) {
        let mut segment = 0;
        while run.node_on(node).await {
            // A watch ends if its position was pruned. A new watch then starts from the present.
            let at = {
                let mut watched = self.watched.lock();
                watched.push(Watched {
                    watcher: format!("watcher {} from node {}", segment, node + 1),
                    events: Vec::new(),
                });
                watched.len() - 1
            };
            segment += 1;
            let mut events = run.cluster.client(node).events(EventFilter::default());
            loop {
                let next = tokio::select! {
                    next = events.next() => next,
                    () = run.pause(Duration::from_hours(1)) => return,
                };
                let event = match next {
                    Some(Ok(event)) => event,
                    // No events are pruned during a run, so a watch that cannot resume has lost events.
                    Some(Err(error)) => {
                        self.broken
                            .lock()
                            .push(format!("watcher {segment} from node {}: {error}", node + 1));
                        break;
                    }
                    None => break,
                };
                let (revision, number) = event.id.split_once('.').expect("an id has two parts");
                let id = (revision.parse().unwrap(), number.parse().unwrap());
                let content = serde_json::to_string(&event).unwrap();
                self.watched.lock()[at].events.push(Event { id, content });
            }
            run.pause(Duration::from_millis(100)).await;
        }
    }

    async fn observe_node(self: Arc<Self>, run: Arc<Run>, node: usize) {
        while run.node_on(node).await {
            if let Some(seen) = run.cluster.seen_by(node).await {
                // The id of the node that answers, because the host may have a new node by now.
                let id = seen.node.0;
                let now = run.now();
                // A node that has just started reports term 0 until it knows the current one.
                if seen.term > 0 {
                    self.terms.lock().push((id, now, seen.term));
                }
                let own = seen.members.into_iter().find(|member| member.id.0 == id);
                if let Some(digest) = own.and_then(|own| own.digest) {
                    let (index, digest) = digest.split_once(':').expect("a digest is of an index");
                    let digest = u64::from_str_radix(digest, 16).expect("a digest is a number");
                    self.digests.lock().push((id, index.parse().unwrap(), digest));
                }
            }
            run.pause(Duration::from_millis(300)).await;
        }
    }
}
