//! Register workload: reads and writes the tags of sessions that no other workload uses. Some writes are
//! conditional (`If-Match`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use regent_harness::eventually;
use regent_history::register::{Call, INITIAL, Op};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{CallResult, RETRY_DELAY, Run, random_element, send};

/// Number of registers, and number of clients of each node. Few registers make the calls overlap.
const REGISTERS: usize = 4;
const CLIENTS: usize = 2;

/// Registers, with the recorded calls of each.
#[derive(Default)]
pub(crate) struct Registers {
    names: Vec<String>,
    next: AtomicU64,
    calls: Mutex<BTreeMap<String, Vec<Call>>>,
}

impl Registers {
    pub(crate) async fn new(run: &Arc<Run>) -> Arc<Self> {
        let mut names = Vec::new();
        for _ in 0..REGISTERS {
            let body =
                json!({ "template": "sleep", "whenFull": "queue", "placement": { "region": "nowhere" } });
            let name = eventually("a session for a register", || async {
                let request = run.request(0, Method::POST, "sessions").json(&body);
                match send(request).await {
                    CallResult::Done { body, .. } => Some(body["name"].as_str()?.to_owned()),
                    CallResult::Rejected(..) | CallResult::Unknown => None,
                }
            })
            .await;
            names.push(name);
        }
        Arc::new(Self {
            names,
            next: AtomicU64::new(INITIAL + 1),
            ..Self::default()
        })
    }

    pub(crate) fn spawn(self: &Arc<Self>, run: &Arc<Run>, clients: &mut JoinSet<()>) {
        for node in 0..run.cluster.plan.node_hosts() {
            for number in 0..CLIENTS {
                let id = u32::try_from(node * 10 + number).unwrap();
                clients.spawn(self.clone().client(run.clone(), node, id));
            }
        }
    }

    /// Returns the recorded calls by register.
    pub(crate) fn calls(&self) -> BTreeMap<String, Vec<Call>> {
        self.calls.lock().clone()
    }

    /// Writes and reads a register through one node. Returns whether both succeeded.
    pub(crate) async fn probe(&self, run: &Run, node: usize) -> bool {
        let value = self.next.fetch_add(1, Ordering::Relaxed);
        self.write(run, node, 100, &self.names[0], value, None)
            .await
            .is_some()
            && self.read(run, node, 100, &self.names[0]).await.is_some()
    }

    async fn client(self: Arc<Self>, run: Arc<Run>, node: usize, id: u32) {
        let mut random = run.random(u64::from(id));
        let mut known: BTreeMap<String, (u64, String)> = BTreeMap::new();
        while run.node_on(node).await {
            let name = random_element(&mut random, &self.names).clone();
            let kind: u8 = random.random_range(0..10);
            let seen = if kind < 5 {
                self.read(&run, node, id, &name).await
            } else {
                let value = self.next.fetch_add(1, Ordering::Relaxed);
                // Expects the value that this client saw last. Other clients have often replaced it.
                let expected = known.remove(&name).filter(|_| kind < 8);
                self.write(&run, node, id, &name, value, expected).await
            };
            match seen {
                Some(seen) => drop(known.insert(name, seen)),
                None => run.pause(RETRY_DELAY).await,
            }
            run.pause(Duration::from_millis(random.random_range(0..20))).await;
        }
    }

    fn record(&self, name: &str, call: Call) {
        let mut calls = self.calls.lock();
        calls.entry(name.to_owned()).or_default().push(call);
    }

    /// Reads a register. Returns its value and `ETag`.
    async fn read(&self, run: &Run, node: usize, client: u32, name: &str) -> Option<(u64, String)> {
        let invoked = run.now();
        let answer = send(run.request(node, Method::GET, &format!("sessions/{name}"))).await;
        let CallResult::Done { etag, body } = answer else {
            return None;
        };
        let seen = value(&body);
        let call = Call {
            client,
            invoked,
            returned: Some(run.now()),
            op: Op::Read,
            seen: Some(seen),
        };
        self.record(name, call);
        Some((seen, etag))
    }

    async fn write(
        &self,
        run: &Run,
        node: usize,
        client: u32,
        name: &str,
        value: u64,
        expected: Option<(u64, String)>,
    ) -> Option<(u64, String)> {
        let mut request = run.request(node, Method::PATCH, &format!("sessions/{name}"));
        if let Some((_, etag)) = &expected {
            request = request.header("if-match", etag);
        }
        let invoked = run.now();
        let answer = send(request.json(&json!({ "tags": [format!("v{value}")] }))).await;
        let (returned, etag) = match answer {
            CallResult::Done { etag, .. } => (Some(run.now()), Some(etag)),
            CallResult::Unknown => (None, None),
            CallResult::Rejected(..) => return None,
        };
        let op = match expected {
            Some((expected, _)) => Op::Cas { expected, new: value },
            None => Op::Write(value),
        };
        let call = Call {
            client,
            invoked,
            returned,
            op,
            seen: None,
        };
        self.record(name, call);
        etag.map(|etag| (value, etag))
    }
}

/// Returns the value of a register, which is the session's only tag.
fn value(session: &Value) -> u64 {
    let tag = session["tags"][0].as_str().unwrap_or("v0");
    tag.trim_start_matches('v')
        .parse()
        .expect("only this workload writes the tags")
}
