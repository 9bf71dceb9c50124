//! An agent with three replicas: exactly one leads, and the next leader takes over its sessions.
//!
//! Prevents StreamSpace's fault 4: with file locks all three replicas became leaders, with Docker Swarm none.

use regent_harness::{Dev, eventually, session_state};
use regent_types::agent::Agent;
use regent_types::session::{CreateSession, Session, SessionState};
use regent_types::{AgentId, FencingToken};
use serde_json::json;

use crate::process::{Frozen, Process, environment};
use crate::sessions::{process_of, running};

const NAMES: [&str; 3] = ["one", "two", "three"];

/// Returns a request for a session on the replicated agent.
fn on_trio() -> CreateSession {
    serde_json::from_value(json!({ "template": "sleep", "placement": { "labels": { "of": "trio" } } }))
        .unwrap()
}

struct Trio {
    dev: Dev,
    id: AgentId,
    /// Indexes of the replicas in `dev`, in the order of `NAMES`.
    replicas: Vec<usize>,
}

impl Trio {
    async fn start() -> Self {
        let mut dev = Dev::start();
        let flags = ["--label", "of=trio", "--lease-ttl", "2s"];
        let replicas = dev.add_replicas("trio", &NAMES, &flags).await;
        Self {
            dev,
            id: AgentId::new("trio").unwrap(),
            replicas,
        }
    }

    /// Waits until this number of replicas is connected and one of them leads.
    async fn settled(&self, connected: usize) -> Agent {
        eventually("a leader among all replicas", || async {
            let agent = self.dev.client().agent(&self.id).await.ok()?;
            (agent.replicas.len() == connected && leaders(&agent).len() == 1).then_some(agent)
        })
        .await
    }

    /// Waits for a leader with a newer fencing token.
    async fn led_after(&self, token: Option<FencingToken>) -> Agent {
        eventually("the next leader", || async {
            let agent = self.dev.client().agent(&self.id).await.ok()?;
            (agent.token > token && agent.token.is_some()).then_some(agent)
        })
        .await
    }

    /// Returns the index of the leader in `dev`.
    fn leader(&self, agent: &Agent) -> usize {
        let name = leaders(agent).pop().expect("the agent has a leader");
        self.replicas[NAMES.iter().position(|one| *one == name).unwrap()]
    }
}

fn leaders(agent: &Agent) -> Vec<String> {
    let leading = agent.replicas.iter().filter(|replica| replica.leader);
    leading.map(|replica| replica.name.to_string()).collect()
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn next_leader_takes_over_all_sessions() {
    let mut trio = Trio::start().await;
    let first = trio.settled(3).await;
    let client = trio.dev.client();
    let sessions = running(&client, &on_trio(), 3).await;
    let processes: Vec<Process> = sessions.iter().map(process_of).collect();
    for (session, process) in sessions.iter().zip(&processes) {
        let fence = environment(process.pid, "REGENT_FENCING_TOKEN");
        assert_eq!(fence, Some(session.id.to_string()));
    }
    let check_uninterrupted = async |sessions: &[Session], processes: &[Process]| {
        for (session, process) in sessions.iter().zip(processes) {
            let now = session_state(&client, &session.name, SessionState::Running).await;
            assert_eq!(process_of(&now), *process, "{} was started again", now.name);
        }
    };

    let killed = trio.leader(&first);
    trio.dev.kill_agent(killed);
    let second = trio.led_after(first.token).await;
    check_uninterrupted(&sessions, &processes).await;
    client.delete_session(&sessions[0].name).await.unwrap();
    session_state(&client, &sessions[0].name, SessionState::Terminated).await;
    let (sessions, processes) = (&sessions[1..], &processes[1..]);
    trio.dev.restart_agent(killed);
    assert_eq!(
        trio.settled(3).await.token,
        second.token,
        "the restarted replica is a standby"
    );

    // A frozen leader receives a command that it must not execute when it continues.
    let frozen = Frozen::new(trio.dev.file.agents[trio.leader(&second)].pid);
    let new = client.create_session(&on_trio()).await.unwrap();
    let third = trio.led_after(second.token).await;
    let new = session_state(&client, &new.name, SessionState::Running).await;
    let new_process = process_of(&new);
    drop(frozen);
    assert_eq!(trio.settled(3).await.token, third.token);
    check_uninterrupted(sessions, processes).await;
    check_uninterrupted(&[new], &[new_process]).await;

    // Each stopped leader hands over, until only one replica is left.
    let mut agent = third;
    for left in [2, 1] {
        let leader = trio.leader(&agent);
        trio.dev.stop_agent(leader);
        trio.led_after(agent.token).await;
        agent = trio.settled(left).await;
    }
    check_uninterrupted(sessions, processes).await;
    running(&client, &on_trio(), 1).await;

    // Replicas without a name or with another data directory are rejected with a reason.
    let nameless = trio.dev.add_agent("trio", &[]).await;
    let elsewhere = trio.dev.path().join("elsewhere").display().to_string();
    let stranger = trio
        .dev
        .add_replicas("trio", &["four"], &["--data", &elsewhere])
        .await[0];
    for (agent, reason) in [(nameless, "replica"), (stranger, "runtime")] {
        eventually("the reason in the log of the agent", || async {
            trio.dev.agent_log(agent).contains(reason).then_some(())
        })
        .await;
        trio.dev.kill_agent(agent);
    }
    assert_eq!(trio.settled(1).await.token, agent.token);
}
