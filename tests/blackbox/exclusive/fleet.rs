//! A cluster whose agents each have a network namespace, and sessions that record when they run.
//!
//! Cases run side by side, each on a [`Pair`] of agents. At most half of the agents then fail, so replacements do not pause.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use regent_client::Client;
use regent_harness::copies::Copies;
use regent_harness::network::{Cut, Network};
use regent_harness::{
    Dev, WAIT_TIMEOUT, eventually, eventually_or, lifeline, processes_mentioning, regent, send, timeouts,
};
use regent_types::agent::AgentStatus;
use regent_types::session::{CreateSession, Session, SessionState};
use regent_types::{AgentId, LeaseName};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

/// Host of the nodes and of the test.
const CONTROL_HOST: usize = 0;
/// Flags for the shortest host timeout. A busy machine can then cause additional restarts, but never an overlap.
pub(crate) const SHORT: &[&str] = &["--host-timeout", "5s"];

/// Pause between two requests for a state. Many cases poll at the same time.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Nodes of a cluster. One suffices unless nodes fail, and leaves more processor time for the agents.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Nodes {
    One,
    /// An agent is offline after 4 s of silence instead of 30 s.
    OneWithShortHeartbeats,
    Three,
}

pub(crate) struct Fleet {
    pub(crate) dev: Dev,
    pub(crate) client: Client,
    pub(crate) copies: Copies,
    network: Network,
    used_hosts: Cell<usize>,
}

impl Fleet {
    /// Starts the nodes, with room for this number of agents. Moves the thread into the nodes' network namespace.
    pub(crate) async fn start(agents: usize, nodes: Nodes) -> Self {
        crate::isolation::require_sandbox_for_regent();
        let network = Network::new(agents + 1);
        network.inside(CONTROL_HOST).enter();
        let count = if nodes == Nodes::Three { 3 } else { 1 };
        let mut dev = Dev::start_with(&[&["--nodes", &count.to_string()], timeouts::SHORT].concat());
        dev.kill_agent(0);
        for index in 0..count {
            dev.kill_node(index);
            let node = &mut dev.file.nodes[index];
            node.http = node.http.replace("127.0.0.1", &network.address(CONTROL_HOST));
            remove_flag(&mut node.command, "--http");
            if nodes != Nodes::OneWithShortHeartbeats {
                remove_flag(&mut node.command, "--heartbeat");
                remove_flag(&mut node.command, "--stale-after");
            }
            let address = node.http.trim_start_matches("http://");
            node.command
                .extend(["--plaintext", "--http", address].map(str::to_owned));
        }
        (0..count).for_each(|index| dev.restart_node(index));
        dev.leader().await;
        let client = dev.client().with_timeout(WAIT_TIMEOUT);
        // A retry finds the agent deleted.
        let deleted = client.delete_agent(&dev.agent_id(), true).await;
        assert!(client.all_agents().await.unwrap().is_empty(), "{deleted:?}");
        let copies = Copies::record(&dev.path().join("copies"));
        apply_template(&client, json!({ "command": copies.command("bash") })).await;
        Self {
            dev,
            client,
            copies,
            network,
            used_hosts: Cell::new(1),
        }
    }

    /// Starts the agents of a case. The spare one is cordoned until [`Pair::allow_move`].
    pub(crate) async fn pair(&self, case: &str, flags: &[&str]) -> Pair<'_> {
        self.pair_with_prefix(case, flags, Vec::new()).await
    }

    /// Like [`Fleet::pair`], with words before the command of the first agent.
    pub(crate) async fn pair_with_prefix(&self, case: &str, flags: &[&str], prefix: Vec<String>) -> Pair<'_> {
        let label = format!("case={case}");
        let flags = [flags, &["--label", &label]].concat();
        let (first, spare) = (format!("{case}-first"), format!("{case}-spare"));
        let (first, spare) = tokio::join!(
            self.machine(&first, &flags, prefix),
            self.machine(&spare, &flags, Vec::new())
        );
        self.client.cordon_agent(&spare.id).await.unwrap();
        Pair {
            fleet: self,
            case: case.to_owned(),
            first,
            spare,
        }
    }

    /// Starts an agent on a host of its own, and waits until it is online.
    pub(crate) async fn machine(&self, id: &str, flags: &[&str], mut command: Vec<String>) -> Machine<'_> {
        let host = self.used_hosts.replace(self.used_hosts.get() + 1);
        let register = serde_json::from_value(json!({ "agentId": id, "platform": "process" })).unwrap();
        let id = self.client.register_agent(&register).await.unwrap().agent_id;
        // The response to a retry lacks the secret.
        let token = eventually("a token", async || {
            self.client.create_agent_token(&id).await.unwrap().token
        })
        .await;
        let data = self.folder_of(id.as_str()).join("data");
        let servers: Vec<&str> = self
            .dev
            .file
            .nodes
            .iter()
            .map(|node| node.http.as_str())
            .collect();
        let mut agent = Command::new(regent());
        agent.args([
            "agent",
            "run",
            "--agent-id",
            id.as_str(),
            "--servers",
            &servers.join(","),
        ]);
        agent.args(["--process-share", self.copies.folder(), "--lifeline", &lifeline()]);
        agent
            .arg("--token-file")
            .arg(self.dev.write_secret(&format!("{id}.token"), &token));
        agent.arg("--data").arg(&data).args(flags);
        let agent = self.network.on(host, &agent);
        let words = std::iter::once(agent.get_program()).chain(agent.get_args());
        command.extend(words.map(|word| word.to_str().unwrap().to_owned()));
        let machine = Machine {
            fleet: self,
            id,
            host,
            data,
            command,
        };
        machine.start_agent();
        machine.becomes(AgentStatus::Online).await;
        machine
    }

    /// Returns the folder that contains the data folder of an agent.
    pub(crate) fn folder_of(&self, agent: &str) -> PathBuf {
        self.dev.path().join(agent)
    }
}

/// Agents of one case. Its sessions start on the first, and can move only to the spare one.
pub(crate) struct Pair<'a> {
    pub(crate) fleet: &'a Fleet,
    /// Name of the case and of its exclusive session.
    pub(crate) case: String,
    pub(crate) first: Machine<'a>,
    pub(crate) spare: Machine<'a>,
}

impl Pair<'_> {
    /// Returns the request for a session on this pair.
    pub(crate) fn request(&self, name: &str, mut settings: Value) -> CreateSession {
        settings["placement"] = json!({ "labels": { "case": self.case } });
        request(name, settings)
    }

    /// Creates a session, and waits until it runs.
    pub(crate) async fn create(&self, name: &str, settings: Value) -> Session {
        self.fleet
            .client
            .create_session(&self.request(name, settings))
            .await
            .unwrap();
        runs(&self.fleet.client, &self.fleet.copies, name, |_| true).await
    }

    /// Creates the exclusive session, and waits until it runs.
    pub(crate) async fn create_exclusive(&self) -> Session {
        self.create(&self.case, json!({ "exclusive": true })).await
    }

    pub(crate) async fn allow_move(&self) {
        self.fleet.client.uncordon_agent(&self.spare.id).await.unwrap();
    }

    /// Waits until the exclusive session runs and matches, and checks all of its copies.
    pub(crate) async fn runs(&self, matches: impl Fn(&Session) -> bool) -> Session {
        runs(&self.fleet.client, &self.fleet.copies, &self.case, matches).await
    }

    /// Lets the exclusive session move, and waits until it has.
    pub(crate) async fn moves(&self) -> Session {
        self.allow_move().await;
        self.runs(|session| session.agent_id.as_ref() == Some(&self.spare.id))
            .await
    }

    /// Waits until the first agent is back and has no program of the moved session, and checks all copies again.
    pub(crate) async fn first_returns(&self) {
        self.first.becomes(AgentStatus::Online).await;
        eventually(&format!("the old shim of {} to end", self.case), async || {
            let is_back = self.runs(|_| true).await.agent_id.as_ref() == Some(&self.first.id);
            (is_back || self.first.shim().is_none()).then_some(())
        })
        .await;
    }
}

/// An agent and its host.
pub(crate) struct Machine<'a> {
    fleet: &'a Fleet,
    pub(crate) id: AgentId,
    host: usize,
    pub(crate) data: PathBuf,
    pub(crate) command: Vec<String>,
}

impl Machine<'_> {
    pub(crate) fn start_agent(&self) {
        self.fleet.dev.reap(self.id.as_str());
        self.fleet.dev.spawn(self.id.as_str(), &self.command);
    }

    pub(crate) fn agent(&self) -> u32 {
        self.fleet.dev.pid_of(self.id.as_str()).unwrap()
    }

    /// Returns the shim of the machine's only session.
    pub(crate) fn shim(&self) -> Option<u32> {
        processes_mentioning(&format!("\0shim\0{}/", self.data.display())).pop()
    }

    /// Returns the watchdog of the machine's only exclusive session.
    pub(crate) fn watchdog(&self) -> Option<u32> {
        processes_mentioning(&format!("\0guard\0sandbox\0{}/", self.data.display())).pop()
    }

    pub(crate) fn cut(&self, cut: Cut) {
        self.fleet.network.cut(self.host, &[CONTROL_HOST], cut);
    }

    pub(crate) fn heal(&self) {
        self.fleet.network.heal(self.host);
    }

    /// Kills the agent and its sessions. No packet tells the nodes.
    pub(crate) fn power_off(&self) {
        self.cut(Cut::Both);
        send(self.agent(), Signal::KILL);
        regent_harness::end_processes_mentioning(&format!("{}/", self.data.display()));
    }

    pub(crate) async fn becomes(&self, status: AgentStatus) {
        eventually(&format!("agent {} to be {status:?}", self.id), async || {
            sleep(POLL_INTERVAL).await;
            (self.fleet.client.agent(&self.id).await.ok()?.status == status).then_some(())
        })
        .await;
    }

    pub(crate) fn lease(&self) -> LeaseName {
        LeaseName::of_host(&self.id)
    }
}

/// Creates the template `copies` from the `spec` of its manifest.
pub(crate) async fn apply_template(client: &Client, mut spec: Value) {
    spec["defaultResources"] = json!({ "cpu": "200m", "memory": "64Mi" });
    let manifest = json!({ "metadata": { "name": "copies" }, "spec": spec });
    client
        .apply_template(&serde_json::from_value(manifest).unwrap())
        .await
        .unwrap();
}

/// Returns the request for a session of the template `copies`.
pub(crate) fn request(name: &str, mut settings: Value) -> CreateSession {
    settings["template"] = json!("copies");
    settings["name"] = json!(name);
    settings["args"] = json!([name]);
    settings["whenFull"] = json!("queue");
    serde_json::from_value(settings).unwrap()
}

/// Waits until a session is running, matches, and its program writes lines. Checks the copies of an exclusive session.
pub(crate) async fn runs(
    client: &Client,
    copies: &Copies,
    name: &str,
    matches: impl Fn(&Session) -> bool,
) -> Session {
    let (before, last) = (copies.of(name), RefCell::new(None));
    let seen = || format!("{:#?}\n{:#?}", last.borrow(), copies.of(name));
    eventually_or(&format!("session {name} to run"), &seen, async || {
        sleep(POLL_INTERVAL).await;
        let session = client.session(&name.parse().unwrap()).await.ok()?;
        let has_run = copies.has_run_since(name, session.generation, &before);
        if session.exclusive {
            copies.assert_exclusive(name, session.id);
        }
        assert!(!session.state.is_final(), "{session:#?}");
        last.replace(Some(session.clone()));
        (has_run && session.state == SessionState::Running && matches(&session)).then_some(session)
    })
    .await
}

fn remove_flag(command: &mut Vec<String>, flag: &str) {
    let at = command.iter().position(|word| word == flag).unwrap();
    command.drain(at..at + 2);
}
