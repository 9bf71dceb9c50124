//! A Docker engine as the target of the scenarios. The suite `engines` runs most of them.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use regent_harness::docker::Engine;
use regent_harness::{Dev, new_session, session_state};
use regent_types::SessionName;
use regent_types::session::{Session, SessionState};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::acceptance::agent_outages;
use crate::engines::cluster::{Runtime, Target, creator_of_home};

/// Shell script that runs until SIGTERM and then exits immediately.
const SLEEP: &str = "trap 'exit 0' TERM; sleep 100000 & wait";

impl Runtime for Engine {
    fn agent_flags(&self) -> Vec<String> {
        ["--runtime", "docker", "--docker-host", &self.host]
            .map(str::to_owned)
            .to_vec()
    }

    fn sleeper(&self) -> Value {
        json!({
            "baseImage": "regent-test:1", "command": ["sh", "-c"], "args": [SLEEP],
            "defaultResources": { "cpu": "10m", "memory": "16Mi" }
        })
    }

    fn running(&self, session: &SessionName) -> Vec<(String, u32)> {
        let label = format!("label=regent.session={session}");
        let running = self.docker(&["ps", "-q", "--no-trunc", "--filter", &label]);
        // With a fraction: whole seconds would exclude the events of the current second.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let now = format!("{}.{:09}", now.as_secs(), now.subsec_nanos());
        let until = ["events", "--since", "1", "--until", &now, "--filter", &label];
        let events = self.docker(&[&until[..], &["--filter", "event=start", "--format", "{{.ID}}"]].concat());
        let starts = |id: &str| u32::try_from(events.lines().filter(|line| *line == id).count()).unwrap();
        running.lines().map(|id| (id.to_owned(), starts(id))).collect()
    }
}

impl Target for Engine {
    fn endless_start(&self) -> Value {
        // A registry that never responds: connections stay in the listener's queue because they are not accepted.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        // Keeps the listener open until the test process ends.
        std::mem::forget(listener);
        json!({ "baseImage": format!("{address}/slow:1"), "defaultResources": { "cpu": "10m", "memory": "16Mi" } })
    }

    fn endless_start_reason(&self) -> &'static str {
        "pulling"
    }

    fn engine_exec(&self, session: &SessionName) -> Command {
        let container = self.running(session).remove(0).0;
        let mut command = Command::new("docker");
        command.args(["--host", &self.host, "exec", &container, "true"]);
        command
    }

    fn leftovers(&self, session: &SessionName) -> Vec<String> {
        let label = format!("label=regent.session={session}");
        let containers = self.docker(&["ps", "-aq", "--filter", &label]);
        let volumes = self.docker(&["volume", "ls", "-q", "--filter", &label]);
        containers
            .lines()
            .chain(volumes.lines())
            .map(str::to_owned)
            .collect()
    }

    fn homes(&self) -> Vec<SessionName> {
        let format = "--format={{.Label \"regent.home\"}}";
        let notes = self.docker(&["volume", "ls", "--filter=label=regent.volume=home", format]);
        notes.lines().map(creator_of_home).collect()
    }
}

#[tokio::test]
#[ignore = "needs root and Docker"]
async fn docker_agent_restart_keeps_sessions() {
    let engine = Engine::start();
    let measured = agent_outages::restart(Dev::single, &engine, 5).await;
    assert!(measured.text.contains("5 of 5 survived"), "{measured:?}");
}

/// `regent dev --runtime docker` runs, hibernates and wakes the demo. `dev` removes all containers, volumes and networks
/// when it ends, even if the agent was killed before.
#[tokio::test]
#[ignore = "needs root and Docker"]
async fn dev_runs_the_demo_in_docker_and_removes_it() {
    let engine = Engine::start();
    for kill_the_agent in [false, true] {
        let mut dev = Dev::start_with_env(
            &["--nodes", "1", "--runtime", "docker"],
            &[("DOCKER_HOST", &engine.host)],
        );
        let client = dev.client();
        let session = client.create_session(&new_session("demo")).await.unwrap();
        let running = session_state(&client, &session.name, SessionState::Running).await;
        let check_page = async |running: &Session| {
            let address = running.metadata.get("address").expect("the demo has an address");
            let page = regent_harness::http_client()
                .get(address.as_str().unwrap())
                .send()
                .await
                .unwrap();
            let page = page.text().await.unwrap();
            assert!(page.contains(session.name.as_str()), "{page}");
        };
        check_page(&running).await;
        client.hibernate_session(&session.name).await.unwrap();
        session_state(&client, &session.name, SessionState::Hibernated).await;
        client.wake_session(&session.name).await.unwrap();
        let awake = session_state(&client, &session.name, SessionState::Running).await;
        check_page(&awake).await;
        // A template with a command and no image is rejected, and the error says why.
        let rejected = client.create_session(&new_session("sleep")).await.unwrap_err();
        let reasons = format!("{:?}", rejected.problem().expect("a problem").extra);
        assert!(
            reasons.contains("it runs container images"),
            "{rejected}: {reasons}"
        );
        if kill_the_agent {
            dev.kill_agent(0);
        }
        drop(dev.end(Signal::TERM));
        for list in [
            &["ps", "--all"][..],
            &["volume", "ls"],
            &["network", "ls", "--filter", "type=custom"],
        ] {
            let left = engine.docker(&[list, &["--quiet"]].concat());
            // A data folder that is kept also keeps the homes.
            assert!(
                left.lines().all(|name| name.starts_with("regent-home-")),
                "{list:?}: {left}"
            );
        }
    }
}
