//! Session workload: users with a quota create, hibernate, wake and stop sessions. Each session appends a line to a
//! file when it starts.
//!
//! Calls that create a session carry an idempotency key. They are repeated through other nodes, even after a
//! response. All responses to one key must be the same.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use regent_harness::{eventually, processes_mentioning};
use regent_history::effects::{ProcessRun, SessionStart};
use regent_types::SessionName;
use regent_types::session::SessionState;
use reqwest::Method;
use serde_json::json;
use tokio::task::JoinSet;

use super::{CallResult, Run, send};

const TEMPLATE: &str = "effects";
/// Users who create sessions, and the quota of each.
const USERS: [&str; 2] = ["olga", "pavel"];
pub(crate) const QUOTA: usize = 3;
/// User with a single session that runs all the time.
const RESIDENT: &str = "rita";
/// Line in the effects file that marks a power loss of the host.
pub(crate) const HOST_LOST: &str = "the host lost its power";
/// Clients of each user. More than the quota, so that some calls exceed it.
const CLIENTS: usize = 4;
/// Maximum number of attempts until the result of a call is known.
const MAX_ATTEMPTS: usize = 40;
/// Timeout of a client that waits for a session. The final check waits longer.
const SESSION_TIMEOUT: Duration = Duration::from_secs(20);

/// Recorded history.
#[derive(Default)]
pub(crate) struct Record {
    /// Ids of accepted commands.
    pub(crate) commands: BTreeSet<String>,
    /// Responses by idempotency key.
    pub(crate) answers: BTreeMap<String, Vec<String>>,
    /// First and last time at which a process group was seen, by session and group.
    ran: BTreeMap<(String, u32), (u64, u64)>,
    /// Names of accepted sessions.
    pub(crate) sessions: BTreeSet<String>,
    /// Sessions that the API reported as running.
    pub(crate) running: BTreeSet<String>,
}

pub(crate) struct Sessions {
    record: Mutex<Record>,
    file: PathBuf,
    /// Name of the session that runs from the beginning to the end.
    resident: String,
}

/// Returns the path of the file to which sessions write when they start.
pub(crate) fn effects_file(folder: &Path) -> PathBuf {
    folder.join("effects")
}

impl Sessions {
    /// Creates the users, the template and the resident session.
    pub(crate) async fn new(run: &Arc<Run>) -> Arc<Self> {
        let file = effects_file(run.cluster.path());
        regent_harness::create_shared_file(&file);
        // Each `echo` writes once to a file opened for appending, so lines do not mix.
        let script = r#"trap 'exit 0' TERM
            echo "$REGENT_SESSION $REGENT_GENERATION" >> "$EFFECTS"
            while :; do sleep 1000 & wait; done"#;
        let manifest = json!({
            "metadata": { "name": TEMPLATE },
            "spec": {
                "command": ["sh", "-c"], "args": [script],
                "env": [{ "name": "EFFECTS", "value": file }],
                "defaultResources": { "cpu": "10m", "memory": "16Mi" }
            }
        });
        let manifest = serde_json::from_value(manifest).unwrap();
        let client = run.cluster.client(0);
        eventually("the template", || async {
            client.apply_template(&manifest).await.ok()
        })
        .await;
        for user in Self::users() {
            let body = json!({ "username": user, "password": "a long one, and never used", "role": "user",
                "quota": { "sessions": QUOTA } });
            eventually("a user", || async {
                match send(run.request(0, Method::POST, "users").json(&body)).await {
                    CallResult::Done { .. } | CallResult::Rejected(409, _) => Some(()),
                    CallResult::Rejected(400, problem) => panic!("{problem}"),
                    CallResult::Rejected(..) | CallResult::Unknown => None,
                }
            })
            .await;
        }
        let body = json!({ "template": TEMPLATE, "user": RESIDENT });
        let resident = eventually("the session that stays", || async {
            match send(run.request(0, Method::POST, "sessions").json(&body)).await {
                CallResult::Done { body, .. } => Some(body["name"].as_str()?.to_owned()),
                CallResult::Rejected(..) | CallResult::Unknown => None,
            }
        })
        .await;
        let name = SessionName::new(&resident).unwrap();
        regent_harness::session_state(&client, &name, SessionState::Running).await;
        Arc::new(Self {
            record: Mutex::default(),
            file,
            resident,
        })
    }

    /// Returns all users with running sessions.
    pub(crate) fn users() -> impl Iterator<Item = &'static str> {
        USERS.into_iter().chain([RESIDENT])
    }

    pub(crate) fn spawn(self: &Arc<Self>, run: &Arc<Run>, clients: &mut JoinSet<()>) {
        for (number, user) in USERS.iter().enumerate() {
            for client in 0..CLIENTS {
                let id = u64::try_from(3_000 + number * 10 + client).unwrap();
                clients.spawn(self.clone().client(run.clone(), user, id));
            }
        }
        clients.spawn(self.clone().observe_processes(run.clone()));
    }

    pub(crate) fn record<T>(&self, with: impl FnOnce(&mut Record) -> T) -> T {
        with(&mut self.record.lock())
    }

    /// Returns all session starts in their order, and for each power loss of the host the number of starts before
    /// it.
    pub(crate) fn effects(&self) -> (Vec<SessionStart>, Vec<usize>) {
        let text = std::fs::read_to_string(&self.file).unwrap_or_default();
        let (mut effects, mut losses) = (Vec::new(), Vec::new());
        for line in text.lines() {
            if line == HOST_LOST {
                losses.push(effects.len());
                continue;
            }
            let (session, generation) = line.split_once(' ').expect("sessions write complete lines");
            effects.push(SessionStart {
                session: session.to_owned(),
                generation: generation.parse().expect("sessions write complete lines"),
            });
        }
        (effects, losses)
    }

    /// Returns whether the resident session runs.
    pub(crate) fn resident_runs(&self) -> bool {
        self.processes()
            .iter()
            .any(|(session, _)| *session == self.resident)
    }

    /// Returns the process groups that certainly ran, with the interval of each. Omits groups that were seen only
    /// once: they need not have run at the same time as others in that scan.
    pub(crate) fn ran(&self) -> Vec<ProcessRun> {
        self.record(|record| {
            let all = record.ran.iter().filter(|(_, (from, until))| from < until).map(
                |((session, pid), (from, until))| ProcessRun {
                    session: session.clone(),
                    process: format!("process group {pid}"),
                    from: *from,
                    until: *until,
                },
            );
            all.collect()
        })
    }

    /// Returns the process groups of all running sessions.
    pub(crate) fn processes(&self) -> Vec<(String, u32)> {
        let marker = format!("EFFECTS={}", self.file.display());
        let all = processes_mentioning(&marker).into_iter().filter_map(|pid| {
            let environment = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
            let environment = String::from_utf8_lossy(&environment).into_owned();
            let session = environment
                .split('\0')
                .find_map(|one| one.strip_prefix("REGENT_SESSION="))?;
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            // A process that the shell has just forked has the same command line, but it is in the shell's group.
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            let group = stat.rsplit_once(')')?.1.split_whitespace().nth(2)?.parse().ok()?;
            command
                .starts_with(b"sh\0-c\0")
                .then(|| (session.to_owned(), group))
        });
        let all: BTreeSet<(String, u32)> = all.collect();
        all.into_iter().collect()
    }

    /// Records continuously which sessions run.
    async fn observe_processes(self: Arc<Self>, run: Arc<Run>) {
        while run.is_running() {
            let before = run.now();
            let found = self.processes();
            let after = run.now();
            self.record(|record| {
                for process in found {
                    // The process ran at some moment during the scan. Its interval therefore starts at the end of
                    // the first scan and ends at the beginning of the last one.
                    let seen = record.ran.entry(process).or_insert((after, after));
                    seen.1 = seen.1.max(before);
                }
            });
            run.pause(Duration::from_millis(250)).await;
        }
    }

    async fn client(self: Arc<Self>, run: Arc<Run>, user: &'static str, id: u64) {
        let mut random = run.random(id);
        while run.is_running() {
            let body = json!({ "template": TEMPLATE, "user": user });
            let Some(name) = self.create(&run, &mut random, "sessions", &body, "name").await else {
                run.pause(Duration::from_millis(200)).await;
                continue;
            };
            self.record(|record| record.sessions.insert(name.clone()));
            let mut alive = self.wait(&run, &name, SessionState::Running).await;
            for _ in 0..random.random_range(0..3) {
                for (action, state) in [
                    ("hibernate", SessionState::Hibernated),
                    ("wake", SessionState::Running),
                ] {
                    if alive && run.is_running() {
                        self.call(
                            &run,
                            &mut random,
                            Method::PUT,
                            &format!("sessions/{name}/{action}"),
                        )
                        .await;
                        alive = self.wait(&run, &name, state).await;
                    }
                }
            }
            self.call(&run, &mut random, Method::DELETE, &format!("sessions/{name}"))
                .await;
            self.wait(&run, &name, SessionState::Terminated).await;
        }
    }

    /// Creates an object. Repeats the call until its result is known, and sometimes once more.
    async fn create(
        &self,
        run: &Run,
        random: &mut StdRng,
        path: &str,
        body: &serde_json::Value,
        id: &str,
    ) -> Option<String> {
        let key = format!("{:016x}", random.random::<u64>());
        let mut made = None;
        let answered = |answer: &str| {
            let answer = answer.to_owned();
            self.record(|record| record.answers.entry(key.clone()).or_default().push(answer));
        };
        for _ in 0..MAX_ATTEMPTS {
            let node = run.random_node(random);
            let request = run
                .request(node, Method::POST, path)
                .header("idempotency-key", &key);
            match send(request.json(body)).await {
                CallResult::Done { body, .. } => {
                    let name = body[id].as_str().unwrap_or_default().to_owned();
                    answered(&name);
                    made = Some(name);
                    if random.random_bool(0.7) {
                        break;
                    }
                }
                // A 4xx error, such as an exceeded quota, is final. After a successful attempt it contradicts the
                // first response, unless the node was only busy.
                CallResult::Rejected(400..500, problem) => {
                    if made.is_some() && problem["code"] != "busy" {
                        answered(&format!("refused: {}", problem["detail"]));
                    }
                    break;
                }
                // 503 is not final: an earlier attempt may still be executed.
                CallResult::Rejected(..) | CallResult::Unknown => run.pause(Duration::from_millis(50)).await,
            }
        }
        made
    }

    /// Repeats a call until its result is known. Only for calls that take effect at most once.
    async fn call(&self, run: &Run, random: &mut StdRng, method: Method, path: &str) {
        for _ in 0..MAX_ATTEMPTS {
            let node = run.random_node(random);
            match send(run.request(node, method.clone(), path)).await {
                CallResult::Done { body, .. } => {
                    if let Some(command) = body["commandId"].as_str() {
                        self.record(|record| record.commands.insert(command.to_owned()));
                    }
                    return;
                }
                CallResult::Rejected(400..500, _) => return,
                CallResult::Rejected(..) | CallResult::Unknown => run.pause(Duration::from_millis(50)).await,
            }
        }
    }

    /// Waits until a session reaches a state. Returns false if it ends or takes too long.
    async fn wait(&self, run: &Run, name: &str, state: SessionState) -> bool {
        let client = run.cluster.client(0).with_timeout(Duration::from_secs(2));
        let name = SessionName::new(name).unwrap();
        let deadline = tokio::time::Instant::now() + SESSION_TIMEOUT;
        while run.is_running() && tokio::time::Instant::now() < deadline {
            if let Ok(session) = client.session(&name).await {
                if session.state == SessionState::Running {
                    self.record(|record| record.running.insert(session.name.to_string()));
                }
                if session.state == state {
                    return true;
                }
                if session.state.is_final() {
                    return false;
                }
            }
            run.pause(Duration::from_millis(100)).await;
        }
        false
    }
}
