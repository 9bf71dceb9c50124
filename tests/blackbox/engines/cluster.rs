//! A control plane with one agent that runs sessions on a [`Runtime`].

use std::process::Command;

use regent_client::Client;
use regent_harness::{Dev, eventually, session_state};
use regent_types::agent::Agent;
use regent_types::frame::HomeReport;
use regent_types::session::{CreateSession, Session, SessionState};
use regent_types::template::Manifest;
use regent_types::{AgentId, FencingToken, SessionName};
use serde_json::{Value, json};

/// Id of the agent.
const AGENT: &str = "box";
/// Names of the agent's replicas.
const REPLICAS: [&str; 3] = ["one", "two", "three"];

/// Where sessions run.
pub(crate) trait Runtime {
    /// Returns the flags with which `agent run` uses this runtime.
    fn agent_flags(&self) -> Vec<String>;

    /// Returns the manifest `spec` of a session that runs until SIGTERM.
    fn sleeper(&self) -> Value;

    /// Returns the processes, containers or pods of a session: their ids, and how often the program was started in each.
    fn running(&self, session: &SessionName) -> Vec<(String, u32)>;
}

/// A container engine or Kubernetes namespace. It must have the test images.
pub(crate) trait Target: Runtime {
    /// Returns the manifest `spec` of a session that does not finish starting during a test.
    fn endless_start(&self) -> Value;

    /// Returns a part of the reason that users see during an endless start.
    fn endless_start_reason(&self) -> &'static str;

    /// Returns a command that runs `true` in a session with the client of the engine.
    fn engine_exec(&self, session: &SessionName) -> Command;

    /// Lists the objects of a session that still exist, except for its home.
    fn leftovers(&self, session: &SessionName) -> Vec<String>;

    /// Lists the names of the sessions that created the existing volumes or claims of homes.
    fn homes(&self) -> Vec<SessionName>;
}

pub(crate) struct TestCluster {
    pub(crate) dev: Dev,
    pub(crate) client: Client,
    pub(crate) agent: AgentId,
    /// Indexes of the agent's processes in `dev`, in the order of `REPLICAS`.
    pub(crate) processes: Vec<usize>,
}

impl TestCluster {
    /// Starts one node and a single agent process.
    pub(crate) async fn with_single_agent(target: &impl Runtime, flags: &[&str]) -> Self {
        Self::on(Dev::single(), target, flags).await
    }

    /// Adds a single agent process to a cluster.
    pub(crate) async fn on(mut dev: Dev, target: &impl Runtime, flags: &[&str]) -> Self {
        let all = all_flags(target, flags);
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let index = dev.add_agent(AGENT, &all).await;
        Self::ready(target, dev, vec![index]).await
    }

    /// Starts one node and three replicas of the agent.
    pub(crate) async fn with_replicas(target: &impl Runtime) -> Self {
        // Containers that start together can keep the node from running for seconds.
        Self::with_replicas_on(Dev::single(), target, &["--lease-ttl", "15s"]).await
    }

    /// Adds three replicas of the agent to a cluster.
    pub(crate) async fn with_replicas_on(mut dev: Dev, target: &impl Runtime, flags: &[&str]) -> Self {
        let all = all_flags(target, flags);
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let processes = dev.add_replicas(AGENT, &REPLICAS, &all).await;
        let cluster = Self::ready(target, dev, processes).await;
        cluster.leader_elected(None, 3).await;
        cluster
    }

    async fn ready(target: &impl Runtime, dev: Dev, processes: Vec<usize>) -> Self {
        let cluster = Self {
            client: dev.client(),
            agent: AgentId::new(AGENT).unwrap(),
            dev,
            processes,
        };
        cluster.create_template("sleeper", target.sleeper()).await;
        cluster.dev.agent_online(&cluster.agent).await;
        cluster
    }

    pub(crate) async fn create_template(&self, name: &str, spec: Value) {
        let manifest: Manifest =
            serde_json::from_value(json!({ "metadata": { "name": name }, "spec": spec })).unwrap();
        self.client.create_template(&manifest).await.unwrap();
    }

    /// Creates `count` sessions in parallel.
    pub(crate) async fn create_sessions(&self, template: &str, count: usize) -> Vec<Session> {
        let request = session_request(template);
        let created = (0..count).map(|_| self.client.create_session(&request));
        futures::future::try_join_all(created).await.unwrap()
    }

    /// Creates `count` sessions of the template `sleeper` and waits until they run.
    pub(crate) async fn run_sessions(&self, count: usize) -> Vec<Session> {
        let mut sessions = Vec::new();
        for session in self.create_sessions("sleeper", count).await {
            sessions.push(session_state(&self.client, &session.name, SessionState::Running).await);
        }
        sessions
    }

    /// Returns whether a session still runs as the program that [`Runtime::running`] has returned earlier.
    pub(crate) async fn still_runs(
        &self,
        target: &impl Runtime,
        session: &Session,
        before: &[(String, u32)],
    ) -> bool {
        let now = self.client.session(&session.name).await.unwrap();
        // Docker forgets old starts, so their number can fall.
        let is_same = matches!(
            (&target.running(&session.name)[..], before),
            ([(id, starts)], [(former_id, _)]) if id == former_id && *starts <= 1
        );
        is_same && (now.state, now.generation) == (SessionState::Running, session.generation)
    }

    /// Deletes the sessions that have not ended, and checks that no program is left.
    pub(crate) async fn end_sessions(&self, target: &impl Runtime, sessions: &[Session]) {
        for session in sessions {
            if !self.client.session(&session.name).await.unwrap().deleted {
                self.client.delete_session(&session.name).await.unwrap();
            }
        }
        for session in sessions {
            session_state(&self.client, &session.name, SessionState::Terminated).await;
            assert_eq!(target.running(&session.name), [], "{}", session.name);
        }
    }

    /// Waits until `connected` replicas are connected and one of them leads with a newer token than `token`.
    pub(crate) async fn leader_elected(&self, token: Option<FencingToken>, connected: usize) -> Agent {
        eventually("a leader among the replicas", || async {
            let agent = self.client.agent(&self.agent).await.ok()?;
            let is_newer = agent.token.is_some() && agent.token > token;
            (is_newer && agent.replicas.len() == connected && leaders(&agent).len() == 1).then_some(agent)
        })
        .await
    }

    /// Returns the index of the leading replica's process in `dev`.
    pub(crate) fn leader(&self, agent: &Agent) -> usize {
        let name = leaders(agent).pop().expect("the agent has a leader");
        self.processes[REPLICAS.iter().position(|replica| *replica == name).unwrap()]
    }
}

/// Returns a request for a session on the agent of these tests.
pub(crate) fn session_request(template: &str) -> CreateSession {
    serde_json::from_value(json!({ "template": template, "placement": { "labels": { "of": AGENT } } }))
        .unwrap()
}

/// Returns the session in the note that a runtime stores with a home.
pub(crate) fn creator_of_home(note: &str) -> SessionName {
    serde_json::from_str::<HomeReport>(note).unwrap().session_id
}

/// Returns the names of the replicas that lead.
pub(crate) fn leaders(agent: &Agent) -> Vec<String> {
    let leading = agent.replicas.iter().filter(|replica| replica.leader);
    leading.map(|replica| replica.name.to_string()).collect()
}

fn all_flags(target: &impl Runtime, flags: &[&str]) -> Vec<String> {
    let label = ["--label".to_owned(), format!("of={AGENT}")];
    let given = flags.iter().map(|flag| (*flag).to_owned());
    label
        .into_iter()
        .chain(target.agent_flags())
        .chain(given)
        .collect()
}
