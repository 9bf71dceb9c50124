//! Programs crash and machines are lost: their sessions come back.

use regent_harness::{Dev, eventually, send, session_state};
use regent_types::SessionName;
use regent_types::agent::AgentStatus;
use regent_types::session::{Session, SessionState};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::session_programs::create;
use crate::sessions::process_of;

/// Script that appends its generation to a file in the home, and fails when the file `crash` appears.
const WORK: &str =
    "echo $REGENT_GENERATION >> starts; until rm crash 2> /dev/null; do sleep 0.05; done; exit 3";

fn name(text: &str) -> SessionName {
    text.parse().unwrap()
}

fn apply_template(dev: &Dev, spec: &Value) {
    let manifest = json!({ "metadata": { "name": "work" }, "spec": spec });
    let path = dev.write_secret("work.json", &manifest.to_string());
    dev.cli_output(&["template", "apply", "-f", path.to_str().unwrap()]);
}

async fn running_in(dev: &Dev, session: &str, generation: u64) -> Session {
    eventually(&format!("generation {generation} of {session}"), async || {
        let session = dev.client().session(&name(session)).await.ok()?;
        (session.state == SessionState::Running && session.generation == generation).then_some(session)
    })
    .await
}

/// Waits until the home of a session records exactly these starts.
async fn has_starts(dev: &Dev, session: &str, starts: &str) {
    eventually(&format!("starts {starts:?} of {session}"), async || {
        let (_, stdout, _) = dev.cli(&["session", "exec", session, "--", "cat", "starts"]);
        (stdout == starts).then_some(())
    })
    .await;
}

fn crash(dev: &Dev, session: &str) {
    // The program may exit, and end the command, before that has reported its result.
    dev.cli(&["session", "exec", session, "--", "touch", "crash"]);
}

#[tokio::test]
async fn files_outlive_the_program_until_the_session_is_stopped() {
    let dev = Dev::single();
    apply_template(
        &dev,
        &json!({ "command": ["sh", "-c", WORK], "restart": "on-failure", "maxRestarts": 2 }),
    );
    create(&dev, &["work", "--name", "w"]);
    for generation in [2, 3] {
        crash(&dev, "w");
        let session = running_in(&dev, "w", generation).await;
        assert_eq!(
            (session.exit.unwrap().code, u64::from(session.restarts)),
            (Some(3), generation - 1)
        );
    }
    has_starts(&dev, "w", "1\n2\n3\n").await;

    crash(&dev, "w");
    let failed = session_state(&dev.client(), &name("w"), SessionState::Failed).await;
    assert!(
        failed.files_kept_until.is_some() && failed.reason.contains("gave up"),
        "{failed:?}"
    );
    for starts in ["1\n2\n3\n4\n", "1\n2\n3\n4\n5\n"] {
        assert_eq!(dev.cli(&["session", "restart", "w", "--wait"]).0, 0);
        has_starts(&dev, "w", starts).await;
    }

    dev.cli_output(&["session", "delete", "w"]);
    session_state(&dev.client(), &name("w"), SessionState::Terminated).await;
    assert!(
        dev.cli_error(&["session", "restart", "w"])
            .contains("was deleted")
    );
    create(&dev, &["work", "--name", "w", "--restart", "never"]);
    has_starts(&dev, "w", "1\n").await;

    crash(&dev, "w");
    session_state(&dev.client(), &name("w"), SessionState::Failed).await;
    create(&dev, &["work", "--name", "w"]);
    has_starts(&dev, "w", "1\n1\n").await;
}

#[tokio::test]
async fn failed_health_check_restarts_the_program() {
    let dev = Dev::single();
    // The check fails only after it has passed, and a new generation repairs the fault.
    let script = "rm -f sick; exec sleep 100000";
    let check = json!({ "command": ["test", "!", "-e", "sick"], "interval": "100ms", "timeout": "1m", "startPeriod": "0s" });
    apply_template(
        &dev,
        &json!({ "command": ["sh", "-c", script], "restart": "on-failure", "healthCheck": check }),
    );
    create(&dev, &["work", "--name", "w"]);
    let session = eventually("the restart", async || {
        let session = dev.client().session(&name("w")).await.ok()?;
        if session.restarts == 0 {
            dev.cli(&["session", "exec", "w", "--", "touch", "sick"]);
        }
        (session.restarts > 0).then_some(session)
    })
    .await;
    assert!(session.exit.unwrap().unhealthy, "{session:?}");
}

#[tokio::test]
async fn sessions_of_a_lost_machine_move_or_wait_and_say_so() {
    let mut dev = Dev::single();
    apply_template(&dev, &json!({ "command": ["sh", "-c", WORK], "save": false }));
    let spare = dev.agent_id();
    dev.cli_output(&["agent", "cordon", spare.as_str()]);
    let (id, agent) = (
        "far".parse().unwrap(),
        dev.add_agent("far", &["--host-timeout", "5s"]).await,
    );
    dev.agent_online(&id).await;
    create(&dev, &["work", "--name", "moves", "--on-host-lost", "replace"]);
    create(&dev, &["work", "--name", "waits"]);
    let old_copy = process_of(&running_in(&dev, "moves", 1).await);
    dev.cli_output(&["agent", "uncordon", spare.as_str()]);

    dev.kill_agent(agent);
    dev.agent_status(&id, AgentStatus::Offline).await;
    let moved = running_in(&dev, "moves", 2).await;
    assert_eq!(moved.agent_id.as_ref(), Some(&spare));
    assert!(moved.reason.contains("with an empty home"), "{}", moved.reason);
    has_starts(&dev, "moves", "2\n").await;
    let (_, details, next_action) = dev.cli(&["session", "get", "waits"]);
    assert!(details.contains("unreachable"), "{details}");
    assert!(next_action.contains("It waits for its machine"), "{next_action}");
    let (_, _, refusal) = dev.cli(&["session", "exec", "waits", "true"]);
    assert!(refusal.ends_with(&next_action), "{refusal}");
    eventually("the problem", async || {
        let problems = dev.client().cluster().await.ok()?.problems;
        (problems
            .iter()
            .any(|one| one.message.contains("(waits)") && one.action.contains("agent lost far")))
        .then_some(())
    })
    .await;

    dev.restart_agent(agent);
    eventually("the end of the old copy", async || {
        (!old_copy.is_alive()).then_some(())
    })
    .await;
    has_starts(&dev, "waits", "1\n").await;

    // Back on its first agent, the session does not get the outdated home that it left there.
    let drained_copy = process_of(&moved);
    let (code, _, warning) = dev.cli(&["agent", "drain", spare.as_str()]);
    assert!(code == 0 && warning.contains("not saved"), "{warning}");
    let moved_back = running_in(&dev, "moves", 3).await;
    assert_eq!(moved_back.agent_id.as_ref(), Some(&id));
    assert!(!drained_copy.is_alive());
    has_starts(&dev, "moves", "3\n").await;

    dev.kill_agent(agent);
    dev.agent_status(&id, AgentStatus::Offline).await;
    dev.cli_output(&["agent", "uncordon", spare.as_str()]);
    dev.cli_output(&["agent", "lost", "far"]);
    running_in(&dev, "moves", 4).await;
    session_state(&dev.client(), &name("waits"), SessionState::Lost).await;
    assert!(
        dev.cli_error(&["session", "restart", "waits"])
            .contains("--empty-home")
    );
    assert_eq!(
        dev.cli(&["session", "restart", "waits", "--empty-home", "--wait"])
            .0,
        0
    );
    has_starts(&dev, "waits", "2\n").await;
}

/// Regression: the programs of a deleted agent ran on beside their replacements.
#[tokio::test]
async fn deleted_agent_ends_its_programs() {
    let mut dev = Dev::single();
    apply_template(&dev, &json!({ "command": ["sh", "-c", WORK] }));
    dev.cli_output(&["agent", "cordon", dev.agent_id().as_str()]);
    for (id, is_away) in [("near", false), ("far", true)] {
        let agent = dev.add_agent(id, &[]).await;
        dev.agent_online(&id.parse().unwrap()).await;
        create(&dev, &["work", "--name", id]);
        let program = process_of(&running_in(&dev, id, 1).await);
        if is_away {
            dev.kill_agent(agent);
        }
        dev.cli_output(&["agent", "delete", "--force", id]);
        if is_away {
            dev.restart_agent(agent);
        }
        eventually("the end of the program and of its agent", async || {
            (!program.is_alive() && dev.agent_log(agent).contains("has ended its programs")).then_some(())
        })
        .await;
    }
}

/// Regression: only the last leader could end the programs, and only until the id was registered again.
#[tokio::test]
#[ignore = "variation"]
async fn standby_or_replaced_agent_ends_its_programs() {
    let mut dev = Dev::single();
    apply_template(&dev, &json!({ "command": ["sh", "-c", WORK] }));
    dev.cli_output(&["agent", "cordon", dev.agent_id().as_str()]);
    let names = ["a", "b", "c"];
    let replicas = dev.add_replicas("three", &names, &["--lease-ttl", "10s"]).await;
    let leader = async |dev: &Dev, except: Option<usize>| {
        eventually("a leader and all standbys", async || {
            let agent = dev.client().agent(&"three".parse().unwrap()).await.ok()?;
            let leader = agent.replicas.iter().find(|replica| replica.leader)?;
            let index = names.iter().position(|name| *name == leader.name.as_str())?;
            (Some(index) != except && (except.is_some() || agent.replicas.len() == 3)).then_some(index)
        })
        .await
    };
    let first = leader(&dev, None).await;
    create(&dev, &["work", "--name", "shared"]);
    let program = process_of(&running_in(&dev, "shared", 1).await);
    dev.kill_agent(replicas[first]);
    let second = leader(&dev, Some(first)).await;
    dev.kill_agent(replicas[second]);
    dev.cli_output(&["agent", "delete", "--force", "three"]);
    eventually("the end of the program", async || {
        (!program.is_alive()).then_some(())
    })
    .await;

    let agent = dev.add_agent("replaced", &[]).await;
    dev.agent_online(&"replaced".parse().unwrap()).await;
    create(&dev, &["work", "--name", "old"]);
    let program = process_of(&running_in(&dev, "old", 1).await);
    let pid = dev.file.agents[agent].pid;
    send(pid, Signal::STOP);
    dev.cli_output(&["agent", "delete", "--force", "replaced"]);
    dev.cli_output(&["agent", "register", "replaced"]);
    send(pid, Signal::CONT);
    eventually("the end of the program", async || {
        (!program.is_alive()).then_some(())
    })
    .await;
}
