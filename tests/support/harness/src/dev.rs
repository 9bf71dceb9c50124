//! A cluster for one test: `regent dev` in a temporary folder. It ends with the test. A failing test keeps the folder
//! with all logs and data, and prints its path.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use parking_lot::{Mutex, MutexGuard};
use regent_client::Client;
use regent_types::agent::{Agent, AgentStatus};
use regent_types::session::{CreateSession, Session, SessionState};
use regent_types::{AgentId, NodeId, SessionName, TemplateName};
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::Value;

use crate::process::{end_processes_mentioning, kill_and_wait};
use crate::{eventually, eventually_or, is_alive, regent, regent_command, send, timeouts};

/// Contents of `dev.json`.
#[derive(Debug, Clone, Deserialize)]
pub struct DevFile {
    pub nodes: Vec<NodeEntry>,
    pub agents: Vec<AgentEntry>,
    pub admin_token: String,
    pub admin_password: String,
}

#[derive(Debug, Clone, Deserialize)]
pub struct NodeEntry {
    pub id: NodeId,
    pub http: String,
    pub pid: u32,
    pub data: PathBuf,
    pub command: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct AgentEntry {
    pub id: AgentId,
    pub pid: u32,
    pub command: Vec<String>,
}

/// A running `regent dev`.
pub struct Dev {
    process: Child,
    folder: Option<tempfile::TempDir>,
    pub file: DevFile,
    /// Variables of all processes, in addition to those of the test.
    env: Vec<(String, String)>,
    /// Processes that the test started, with the name as key. The pid of a restarted node or agent is also replaced in `file`.
    started: Mutex<BTreeMap<String, Child>>,
}

impl Dev {
    /// Starts one node and an agent. Enough for tests that neither fail a node nor depend on the traffic between nodes.
    pub fn single() -> Self {
        Self::start_with(&["--nodes", "1"])
    }

    /// Starts three nodes and an agent.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts `regent dev` with these additional flags. Timeouts that they do not set are [long](timeouts), and
    /// sessions have no sandbox unless they ask for it.
    pub fn start_with(flags: &[&str]) -> Self {
        let folder = tempfile::Builder::new().prefix("regent-test-").tempdir().unwrap();
        Self::start_in(folder, flags)
    }

    /// Starts `regent dev` with additional flags and variables.
    pub fn start_with_env(flags: &[&str], env: &[(&str, &str)]) -> Self {
        let folder = tempfile::Builder::new().prefix("regent-test-").tempdir().unwrap();
        Self::launch(folder, flags, env)
    }

    /// Starts a cluster in a folder, or continues the one that the folder contains.
    pub fn start_in(folder: tempfile::TempDir, flags: &[&str]) -> Self {
        Self::launch(folder, flags, &[])
    }

    fn launch(folder: tempfile::TempDir, flags: &[&str], env: &[(&str, &str)]) -> Self {
        // For requests that a test sends without the client.
        regent_tls::install_provider();
        let unset_timeouts = timeouts::LONG.iter().filter(|[flag, _]| !flags.contains(flag));
        // Tests run the same whether or not a sandbox works on this machine.
        let is_chosen = ["--isolation", "--runtime", "--process-share"]
            .iter()
            .any(|flag| flags.contains(flag));
        let isolation = if is_chosen {
            &[][..]
        } else {
            &["--isolation", "none"]
        };
        let mut dev = Command::new(regent())
            .args(["dev", "--http-port", "0", "--data"])
            .arg(folder.path())
            .args(flags)
            .args(isolation)
            .args(unset_timeouts.flatten())
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(folder.path().join("dev.stderr")).unwrap())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
        let ready = lines.find_map(|line| line.ok().filter(|l| l.starts_with("ready ")));
        if ready.is_none() {
            let status = dev.wait();
            let kept = folder.keep();
            let stderr = std::fs::read_to_string(kept.join("dev.stderr")).unwrap_or_default();
            panic!(
                "regent dev did not get ready ({status:?}): {stderr}\nlogs are in {}",
                kept.display()
            );
        }
        let file = read_dev_file(folder.path());
        Self {
            process: dev,
            folder: Some(folder),
            file,
            env: env
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            started: Mutex::default(),
        }
    }

    /// Returns the folder with all data.
    pub fn path(&self) -> &Path {
        self.folder.as_ref().expect("kept until the end").path()
    }

    /// Returns the pid of `regent dev` itself.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns a client of all nodes with admin rights.
    pub fn client(&self) -> Client {
        let servers = self.file.nodes.iter().map(|n| n.http.clone());
        Client::new(servers, Some(self.file.admin_token.clone())).unwrap()
    }

    /// Returns a client of one node with admin rights. The first node is 0.
    pub fn client_of(&self, node: usize) -> Client {
        Client::new([&self.file.nodes[node].http], Some(self.file.admin_token.clone())).unwrap()
    }

    /// Returns the id of the agent that `regent dev` starts.
    pub fn agent_id(&self) -> AgentId {
        self.file.agents[0].id.clone()
    }

    /// Waits until the first members are in the replicated member table. After that an idle cluster writes nothing.
    pub async fn wait_for_member_table(&self) {
        let client = self.client();
        eventually("the members in the table of members", || async {
            let cluster = client.cluster().await.ok()?;
            cluster
                .members
                .iter()
                .all(|member| member.since.is_some())
                .then_some(())
        })
        .await;
    }

    /// Returns the index of the leader.
    pub async fn leader(&self) -> usize {
        let client = self.client();
        let leader = eventually("a leader", || async { client.cluster().await.ok()?.leader }).await;
        self.file
            .nodes
            .iter()
            .position(|n| n.id == leader)
            .expect("the leader is one of the nodes")
    }

    /// Kills a node with -9.
    pub fn kill_node(&mut self, node: usize) {
        let pid = self.file.nodes[node].pid;
        kill_and_wait(pid);
        self.reap(&format!("node-{node}"));
    }

    /// Starts a node again by the command of `dev.json`.
    pub fn restart_node(&mut self, node: usize) {
        let command = self.file.nodes[node].command.clone();
        self.file.nodes[node].pid = self.spawn(&format!("node-{node}"), &command);
    }

    /// Kills an agent with -9.
    pub fn kill_agent(&mut self, agent: usize) {
        kill_and_wait(self.file.agents[agent].pid);
        self.reap(&format!("agent-{agent}"));
    }

    /// Starts an agent again by the command of `dev.json`.
    pub fn restart_agent(&mut self, agent: usize) {
        let command = self.file.agents[agent].command.clone();
        self.file.agents[agent].pid = self.spawn(&format!("agent-{agent}"), &command);
    }

    /// Registers and starts another agent, and returns its index.
    pub async fn add_agent(&mut self, id: &str, flags: &[&str]) -> usize {
        let command = self.agent_command(id, flags).await;
        self.start_agent(id, command)
    }

    /// Registers an agent and starts replicas of it that share a data folder. Returns their indexes.
    pub async fn add_replicas(&mut self, id: &str, names: &[&str], flags: &[&str]) -> Vec<usize> {
        let command = self.agent_command(id, flags).await;
        let mut indexes = Vec::new();
        for name in names {
            let mut command = command.clone();
            command.extend(["--replica".to_owned(), (*name).to_owned()]);
            indexes.push(self.start_agent(id, command));
        }
        indexes
    }

    /// Returns the log of an agent that the test started.
    pub fn agent_log(&self, agent: usize) -> String {
        std::fs::read_to_string(self.path().join(format!("agent-{agent}.again.log"))).unwrap_or_default()
    }

    fn start_agent(&mut self, id: &str, command: Vec<String>) -> usize {
        let index = self.file.agents.len();
        let pid = self.spawn(&format!("agent-{index}"), &command);
        let id = AgentId::new(id).unwrap();
        self.file.agents.push(AgentEntry { id, pid, command });
        index
    }

    async fn agent_command(&self, id: &str, flags: &[&str]) -> Vec<String> {
        let client = self.client();
        let id = AgentId::new(id).unwrap();
        let register = serde_json::json!({ "agentId": id });
        client
            .register_agent(&serde_json::from_value(register).unwrap())
            .await
            .unwrap();
        let token = client.create_agent_token(&id).await.unwrap().token.unwrap();
        let token_file = self.write_secret(&format!("agent-{id}.token"), &token);
        let mut command = self.file.agents[0].command.clone();
        for (flag, value) in [
            ("--agent-id", id.to_string()),
            ("--token-file", token_file.display().to_string()),
            (
                "--data",
                self.path().join(format!("agent-{id}")).display().to_string(),
            ),
        ] {
            let at = command
                .iter()
                .position(|word| word == flag)
                .expect("the command has this flag");
            command[at + 1] = value;
        }
        for flag in flags.chunks(2) {
            match command.iter().position(|word| word == flag[0]) {
                Some(at) => flag[1].clone_into(&mut command[at + 1]),
                None => command.extend(flag.iter().map(ToString::to_string)),
            }
        }
        command
    }

    /// Stops an agent with SIGTERM and waits until it has ended.
    pub fn stop_agent(&mut self, agent: usize) {
        send(self.file.agents[agent].pid, Signal::TERM);
        self.reap(&format!("agent-{agent}"));
    }

    /// Waits until all nodes report an agent as online.
    pub async fn agent_online(&self, id: &AgentId) -> Agent {
        self.agent_status(id, AgentStatus::Online).await
    }

    /// Waits until all running nodes report this status.
    pub async fn agent_status(&self, id: &AgentId, status: AgentStatus) -> Agent {
        eventually(&format!("agent {id} {status:?} everywhere"), || async {
            let mut last = None;
            for node in 0..self.file.nodes.len() {
                if !is_alive(self.file.nodes[node].pid) {
                    continue;
                }
                last = Some(
                    self.client_of(node)
                        .agent(id)
                        .await
                        .ok()
                        .filter(|a| a.status == status)?,
                );
            }
            last
        })
        .await
    }

    /// Returns a client command as admin that uses only one node.
    pub fn command_at(&self, node: usize, args: &[&str]) -> Command {
        let mut command = regent_command();
        command
            .args(args)
            .env("REGENT_URL", &self.file.nodes[node].http)
            .env("REGENT_TOKEN", &self.file.admin_token)
            .stdin(Stdio::null());
        command
    }

    /// Runs a command as admin, and returns its exit code, stdout and stderr.
    pub fn cli(&self, args: &[&str]) -> (i32, String, String) {
        let urls: Vec<&str> = self.file.nodes.iter().map(|n| n.http.as_str()).collect();
        let output = regent_command()
            .args(args)
            .env("REGENT_URL", urls.join(","))
            .env("REGENT_TOKEN", &self.file.admin_token)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        (
            output.status.code().unwrap_or(-1),
            String::from_utf8(output.stdout).unwrap(),
            String::from_utf8(output.stderr).unwrap(),
        )
    }

    /// Runs a command that must succeed, and returns what it prints.
    #[track_caller]
    pub fn cli_output(&self, args: &[&str]) -> String {
        let (code, out, err) = self.cli(args);
        assert_eq!(code, 0, "{args:?}: {err}");
        assert_eq!(err, "", "{args:?}");
        out
    }

    /// Runs a command that must succeed, and returns its JSON.
    #[track_caller]
    pub fn json(&self, args: &[&str]) -> Value {
        let out = self.cli_output(&[args, &["--output", "json"]].concat());
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{args:?}: {error}: {out}"))
    }

    /// Runs a command that must be refused, and returns the problem.
    #[track_caller]
    pub fn cli_error(&self, args: &[&str]) -> String {
        let (code, out, err) = self.cli(args);
        assert_eq!((code, out.as_str()), (1, ""), "{args:?}: {err}");
        assert!(err.starts_with("regent: "), "{err}");
        err
    }

    /// Checks that a command prints a table with these columns, and a line with these words.
    #[track_caller]
    pub fn assert_table(&self, args: &[&str], columns: &[&str], words: &[&str]) {
        let out = self.cli_output(args);
        let head = out.lines().next().unwrap_or_default();
        for column in columns {
            assert!(head.contains(column), "{args:?}: no {column} in {head}");
        }
        assert!(
            out.lines()
                .skip(1)
                .any(|line| words.iter().all(|word| line.contains(word))),
            "{args:?}: no {words:?} in\n{out}"
        );
    }

    /// Kills only `regent dev` itself with SIGKILL.
    pub fn kill_dev(&mut self) {
        send(self.process.id(), Signal::KILL);
        let _ = self.process.wait();
    }

    /// Ends `regent dev` with a signal, and returns the folder for another start.
    pub fn end(mut self, signal: Signal) -> tempfile::TempDir {
        send(self.process.id(), signal);
        let _ = self.process.wait();
        self.reap_all();
        self.folder.take().expect("kept until the end")
    }

    pub fn spawn(&self, name: &str, command: &[String]) -> u32 {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.path().join(format!("{name}.again.log")))
            .unwrap();
        let child = Command::new(&command[0])
            .args(&command[1..])
            .envs(self.env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let pid = child.id();
        self.children().insert(name.to_owned(), child);
        pid
    }

    fn children(&self) -> MutexGuard<'_, BTreeMap<String, Child>> {
        self.started.lock()
    }

    /// Returns the pid of a process that the test started under this name.
    pub fn pid_of(&self, name: &str) -> Option<u32> {
        self.children().get(name).map(Child::id)
    }

    /// Returns whether that process has ended.
    pub fn has_ended(&self, name: &str, pid: u32) -> bool {
        let mut children = self.children();
        let child = children.get_mut(name).filter(|child| child.id() == pid);
        child.is_none_or(|child| child.try_wait().is_ok_and(|status| status.is_some()))
    }

    /// Stops a process that the test started with SIGTERM, and waits until it has ended.
    pub fn stop(&self, name: &str) {
        if let Some(pid) = self.pid_of(name) {
            send(pid, Signal::TERM);
            self.reap(name);
        }
    }

    /// Writes a file that only its owner may read. A process that reads it during the change gets the old or the new text.
    pub fn write_secret(&self, name: &str, text: &str) -> PathBuf {
        let (path, new) = (self.path().join(name), self.path().join(format!("{name}.new")));
        std::fs::write(&new, text).unwrap();
        restrict(&new);
        std::fs::rename(new, &path).unwrap();
        path
    }

    /// Waits until a process that the test started has ended.
    pub fn reap(&self, name: &str) {
        if let Some(mut child) = self.children().remove(name) {
            let _ = child.wait();
        }
    }

    fn reap_all(&self) {
        for (_, mut child) in std::mem::take(&mut *self.children()) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Dev {
    /// Kills all processes that belong to the folder. A graceful end takes seconds; [`Dev::end`] does it.
    fn drop(&mut self) {
        self.reap_all();
        let _ = self.process.kill();
        let _ = self.process.wait();
        let Some(folder) = self.folder.take() else { return };
        end_processes_mentioning(folder.path().to_str().expect("a test folder has a UTF-8 name"));
        if std::thread::panicking() {
            eprintln!("logs and data are kept in {}", folder.keep().display());
        }
    }
}

/// Returns a free port on a random loopback address, where no other test chooses ports.
pub fn free_address() -> String {
    let [a, b, c] = rand::random::<[u8; 3]>();
    let address = IpAddr::V4(Ipv4Addr::new(127, a.max(1), b, c.clamp(1, 254)));
    let listener = TcpListener::bind((address, 0)).unwrap();
    listener.local_addr().unwrap().to_string()
}

/// Waits until a session is in a state.
pub async fn session_state(client: &Client, name: &SessionName, state: SessionState) -> Session {
    let last = RefCell::new(String::from("it was never answered"));
    let what = format!("session {name} {}", state.as_str());
    eventually_or(&what, &|| last.borrow().clone(), || async {
        let session = match client.session(name).await {
            Ok(session) => session,
            Err(error) => {
                *last.borrow_mut() = error.to_string();
                return None;
            }
        };
        assert!(
            session.state == state || !session.state.is_final(),
            "session {name} is {} instead of {}: {}",
            session.state.as_str(),
            state.as_str(),
            session.reason
        );
        if session.state == state {
            return Some(session);
        }
        *last.borrow_mut() = format!("it is {}: {}", session.state.as_str(), session.reason);
        None
    })
    .await
}

/// Returns a session of a template with default settings.
pub fn new_session(template: &str) -> CreateSession {
    serde_json::from_value(serde_json::json!({ "template": TemplateName::new(template).unwrap() })).unwrap()
}

/// Returns the problems of a cluster, except those about free disk space.
pub fn problems(cluster: &regent_types::cluster::Cluster) -> Vec<&regent_types::cluster::ClusterProblem> {
    let all = cluster.problems.iter();
    all.filter(|found| found.code != "disk_low").collect()
}

/// Creates an empty file that the sessions of all users can write to.
pub fn create_shared_file(path: &Path) {
    std::fs::write(path, "").unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)).unwrap();
}

/// Makes a file readable only by its owner.
pub fn restrict(path: &Path) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

fn read_dev_file(folder: &Path) -> DevFile {
    serde_json::from_slice(&std::fs::read(folder.join("dev.json")).unwrap()).unwrap()
}
