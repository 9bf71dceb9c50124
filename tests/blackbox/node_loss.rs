//! Nodes are killed while clients write through all of them.
//!
//! No acknowledged write may be lost, a write with an idempotency key must happen exactly once, and writes must continue.
//! Also prevents StreamSpace's fault 18: the reported health of a cluster never changed.

use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use regent_client::SessionFilter;
use regent_harness::{Dev, WAIT_TIMEOUT, eventually, send, session_state};
use regent_types::SessionName;
use regent_types::command::CommandStatus;
use regent_types::session::{Session, SessionState};
use reqwest::{Method, StatusCode};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::process::Process;
use crate::sessions::{process_of, running_sessions};

/// Acknowledged writes of each writer before a node is killed, and again afterwards.
const WRITES: usize = 20;
/// Timeout of one request, after which its outcome is unknown. Longer than an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

#[tokio::test]
async fn acknowledged_writes_survive_killed_nodes() {
    let mut dev = Dev::start();
    let leader = dev.leader().await;
    kill_the_leader(&mut dev, leader).await;
    kill_all_nodes(&mut dev).await;
}

async fn kill_the_leader(dev: &mut Dev, leader: usize) {
    let client = dev.client();
    let sessions = running_sessions(&client, "sleep", 5).await;
    let processes: Vec<Process> = sessions.iter().map(process_of).collect();
    let (tagged, stopped) = sessions.split_at(3);
    let writers = Writer::start_all(dev, "leader", tagged).await;

    // Some of these commands have reached the agent when the leader is killed, others have not.
    let stops = stopped.iter().map(|session| client.delete_session(&session.name));
    let stops = futures::future::try_join_all(stops).await.unwrap();
    dev.kill_node(leader);
    for writer in &writers {
        writer.acknowledged(writer.count() + WRITES).await;
    }
    let other = dev.api((leader + 1) % 3);
    eventually("degraded health", || async {
        let health = other.get("/health").await;
        (health.status == 200 && health.body["status"] == "degraded").then_some(())
    })
    .await;
    for (session, stop) in stopped.iter().zip(stops) {
        session_state(&client, &session.name, SessionState::Terminated).await;
        let command = client.command(&stop.command_id.unwrap()).await.unwrap();
        assert_eq!(command.status, CommandStatus::Completed, "{command:?}");
    }
    running_sessions(&client, "sleep", 1).await;
    for (writer, session) in writers.into_iter().zip(tagged) {
        writer.end().await.check(dev, session).await;
    }
    for (session, process) in tagged.iter().zip(processes) {
        let now = client.session(&session.name).await.unwrap();
        assert_eq!((now.state, process_of(&now)), (SessionState::Running, process));
    }
    dev.restart_node(leader);
    eventually("the restarted node", || async {
        dev.client_of(leader).readyz().await.ok()
    })
    .await;
    check_nodes_agree(dev).await;
}

/// Simulates a power failure. Acknowledged writes must be on disk.
async fn kill_all_nodes(dev: &mut Dev) {
    let client = dev.client();
    let sessions = running_sessions(&client, "sleep", 3).await;
    let processes: Vec<Process> = sessions.iter().map(process_of).collect();
    let templates = client.all_templates().await.unwrap();
    let cluster = client.cluster().await.unwrap().cluster_id;
    let writers = Writer::start_all(dev, "all", &sessions).await;
    for node in 0..3 {
        dev.kill_node(node);
    }
    let before: Vec<usize> = writers.iter().map(Writer::count).collect();
    let manager = start_without_quorum(dev).await;
    for node in 1..3 {
        dev.restart_node(node);
    }
    notifications_until(&manager, "READY=1").await;
    for (writer, before) in writers.iter().zip(before) {
        writer.acknowledged(before + WRITES).await;
    }
    for (writer, session) in writers.into_iter().zip(&sessions) {
        writer.end().await.check(dev, session).await;
    }
    dev.agent_online(&dev.agent_id()).await;
    assert_eq!(client.cluster().await.unwrap().cluster_id, cluster);
    assert_eq!(client.all_templates().await.unwrap(), templates);
    for (session, process) in sessions.iter().zip(processes) {
        let now = session_state(&client, &session.name, SessionState::Running).await;
        assert_eq!(process_of(&now), process, "{} was started again", now.name);
    }
    running_sessions(&client, "sleep", 1).await;
    check_nodes_agree(dev).await;
    send(dev.file.nodes[0].pid, Signal::TERM);
    notifications_until(&manager, "STOPPING=1").await;
}

/// Starts only the first node, with a fake service manager. Without a quorum, the node reports why it is not ready.
async fn start_without_quorum(dev: &mut Dev) -> UnixDatagram {
    let socket = dev.path().join("notify");
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager.set_nonblocking(true).unwrap();
    let mut command = vec!["env".to_owned(), format!("NOTIFY_SOCKET={}", socket.display())];
    command.append(&mut dev.file.nodes[0].command);
    dev.file.nodes[0].command = command;
    dev.restart_node(0);
    eventually("a node that answers", || async {
        regent_harness::http_client()
            .get(format!("{}/livez", dev.file.nodes[0].http))
            .send()
            .await
            .ok()
    })
    .await;
    let api = dev.api(0);
    // The node answers while it replays its log, and does not know the token at first.
    eventually("a stale read", || async {
        (api.get("sessions?consistency=stale").await.status == 200).then_some(())
    })
    .await;
    assert_eq!(api.get("/livez").await.status, 200);
    assert_eq!(api.get("/readyz").await.status, 503);
    assert_eq!(api.get("/health").await.body["status"], "unavailable");
    assert_eq!(api.metric("regent_ready", "").await, 0);
    let refused = api.get("sessions").await;
    refused.problem(503, refused.body["code"].as_str().unwrap());
    let sent = notifications_until(&manager, "STATUS=waiting: ").await;
    assert!(!sent.contains("READY=1"), "{sent}");
    manager
}

/// Returns all notifications that the service manager has received, once one of them contains a text.
async fn notifications_until(manager: &UnixDatagram, expected: &str) -> String {
    let received = std::cell::RefCell::new(String::new());
    eventually(expected, || async {
        let mut text = [0; 1024];
        while let Ok(length) = manager.recv(&mut text) {
            received
                .borrow_mut()
                .push_str(&String::from_utf8_lossy(&text[..length]));
        }
        received.borrow().contains(expected).then_some(())
    })
    .await;
    received.into_inner()
}

/// Checks that all nodes return the same sessions.
async fn check_nodes_agree(dev: &Dev) {
    let mut views = Vec::new();
    for node in 0..3 {
        let filter = SessionFilter::default();
        let all = dev.client_of(node).all_sessions(&filter).await.unwrap();
        views.push(
            all.into_iter()
                .map(|s| (s.name, s.tags, s.created_at, s.generation))
                .collect::<Vec<_>>(),
        );
    }
    assert_eq!(views[0], views[1]);
    assert_eq!(views[0], views[2]);
}

/// Writes continuously: changes the tags of a session, and creates sessions with idempotency keys.
///
/// Prefers one node, and uses the next one if it does not respond. The created sessions are never placed on an agent.
pub(crate) struct Writer {
    acknowledged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Record>,
}

/// Results of a writer.
#[derive(Default)]
pub(crate) struct Record {
    /// Idempotency keys of created sessions, with the names of the sessions.
    keys: Vec<(String, String)>,
    /// Number of acknowledged tag changes.
    changes: usize,
    /// Tag of the last acknowledged change.
    last_tag: Option<String>,
    /// Tags of requests without a response. They may have been applied, even after later requests.
    unknown: Vec<String>,
}

impl Writer {
    /// Starts a writer at each node, and waits until all have written.
    pub(crate) async fn start_all(dev: &Dev, what: &str, sessions: &[Session]) -> Vec<Self> {
        let writers: Vec<Self> = (0..3)
            .map(|node| Self::start(dev, node, what, &sessions[node].name))
            .collect();
        for writer in &writers {
            writer.acknowledged(WRITES).await;
        }
        writers
    }

    fn start(dev: &Dev, node: usize, what: &str, session: &SessionName) -> Self {
        let (acknowledged, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let http = Http {
            nodes: (0..3)
                .map(|n| dev.file.nodes[(node + n) % 3].http.clone())
                .collect(),
            token: dev.file.admin_token.clone(),
            client: regent_harness::http_client(),
        };
        let name = format!("{what}-{node}");
        let task = write(
            http,
            name,
            session.to_string(),
            Arc::clone(&acknowledged),
            Arc::clone(&stop),
        );
        Self {
            acknowledged,
            stop,
            task: tokio::spawn(task),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.acknowledged.load(Ordering::Relaxed)
    }

    async fn acknowledged(&self, count: usize) {
        eventually(&format!("{count} acknowledged writes"), || async {
            assert!(!self.task.is_finished(), "the writer failed");
            (self.count() >= count).then_some(())
        })
        .await;
    }

    pub(crate) async fn end(self) -> Record {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

async fn write(
    http: Http,
    name: String,
    session: String,
    acknowledged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> Record {
    let mut record = Record::default();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        if n % 4 == 0 {
            let key = format!("{name}-{n}");
            let body = json!({
                "template": "sleep", "tags": [key], "whenFull": "queue", "placement": { "region": "nowhere" }
            });
            let created = http.until_done(&key, &body).await;
            record
                .keys
                .push((key, created["name"].as_str().unwrap().to_owned()));
        } else {
            let tag = format!("{name}-{n}");
            match http.change_tags(&session, &tag).await {
                Attempt::Done(_) => {
                    record.last_tag = Some(tag);
                    record.changes += 1;
                }
                Attempt::NotDone => continue,
                Attempt::Unknown => {
                    record.unknown.push(tag);
                    continue;
                }
            }
        }
        acknowledged.fetch_add(1, Ordering::Relaxed);
    }
    record
}

impl Record {
    /// Checks that every node has each acknowledged write exactly once.
    pub(crate) async fn check(&self, dev: &Dev, session: &Session) {
        assert!(self.changes > 0 && !self.keys.is_empty(), "nothing was written");
        for node in 0..3 {
            if !regent_harness::is_alive(dev.file.nodes[node].pid) {
                continue;
            }
            let client = dev.client_of(node);
            let tags = client.session(&session.name).await.unwrap().tags;
            let possible = |tag: &String| self.last_tag.as_ref() == Some(tag) || self.unknown.contains(tag);
            assert!(
                tags.len() == 1 && possible(&tags[0]),
                "node {node} has {tags:?}; the last acknowledged tag was {:?}, without a response were {:?}",
                self.last_tag,
                self.unknown
            );
            let all = client.all_sessions(&SessionFilter::default()).await.unwrap();
            for (key, name) in &self.keys {
                let made: Vec<&str> = all
                    .iter()
                    .filter(|s| s.tags.contains(key))
                    .map(|s| s.name.as_str())
                    .collect();
                assert_eq!(
                    made,
                    [name.as_str()],
                    "node {node}: the session with key {key} must exist once"
                );
            }
        }
    }
}

/// HTTP client of a writer, without the retries of `regent-client`.
struct Http {
    /// URLs of all nodes, the preferred one first.
    nodes: Vec<String>,
    token: String,
    client: reqwest::Client,
}

/// Outcome of one request.
enum Attempt {
    Done(Value),
    NotDone,
    /// The request may have been applied, or may still be.
    Unknown,
}

impl Http {
    /// Sends a request to create a session, to one node after the other, until it is acknowledged.
    async fn until_done(&self, key: &str, body: &Value) -> Value {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            for node in &self.nodes {
                if let Attempt::Done(answer) =
                    self.once(node, Method::POST, "sessions", Some(key), body).await
                {
                    return answer;
                }
            }
            assert!(Instant::now() < deadline, "no node accepted {key}");
            // No node could accept the request, probably because of an election.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Changes the tags of a session. Tries the next node only if the request was certainly not applied.
    async fn change_tags(&self, session: &str, tag: &str) -> Attempt {
        for node in &self.nodes {
            let body = json!({ "tags": [tag] });
            match self
                .once(node, Method::PATCH, &format!("sessions/{session}"), None, &body)
                .await
            {
                Attempt::NotDone => {}
                outcome => return outcome,
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        Attempt::NotDone
    }

    async fn once(&self, node: &str, method: Method, path: &str, key: Option<&str>, body: &Value) -> Attempt {
        let mut request = self.client.request(method, format!("{node}/api/v1/{path}"));
        request = request
            .bearer_auth(&self.token)
            .timeout(REQUEST_TIMEOUT)
            .json(body);
        if let Some(key) = key {
            request = request.header("Idempotency-Key", key);
        }
        let response = match request.send().await {
            Ok(response) => response,
            Err(error) if error.is_connect() => return Attempt::NotDone,
            Err(_) => return Attempt::Unknown,
        };
        let status = response.status();
        match (status, response.json().await) {
            (_, Err(_)) | (StatusCode::GATEWAY_TIMEOUT, _) => Attempt::Unknown,
            (StatusCode::SERVICE_UNAVAILABLE, _) => Attempt::NotDone,
            (status, Ok(answer)) if status.is_success() => Attempt::Done(answer),
            (status, Ok(answer)) => panic!("{path} failed with {status}: {answer}"),
        }
    }
}
