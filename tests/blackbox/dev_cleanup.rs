//! `regent dev` leaves no process behind, whether it is stopped or killed: nodes, agents, shims, sessions and the keeper.

use std::collections::BTreeSet;

use regent_harness::{Dev, eventually, session_state};
use regent_types::session::SessionState;
use rustix::process::Signal;

use crate::process::{Process, all_of, command_line, referring_to};
use crate::sessions::{process_of, running_sessions};

#[tokio::test]
async fn dev_leaves_no_processes_and_resumes_its_sessions() {
    let dev = Dev::start();
    let client = dev.client();
    let session = running_sessions(&client, "sleep", 1).await.remove(0);
    let stopped = running_sessions(&client, "sleep", 1).await.remove(0);
    client.delete_session(&stopped.name).await.unwrap();
    session_state(&client, &stopped.name, SessionState::Terminated).await;
    let cluster = client.cluster().await.unwrap().cluster_id;
    let old_process = process_of(&session);
    let processes = start_sessions(&dev).await;
    let folder = dev.end(Signal::TERM);
    let remaining: Vec<String> = processes
        .iter()
        .filter(|p| p.is_alive())
        .map(|p| command_line(p.pid))
        .collect();
    assert!(remaining.is_empty(), "still running after dev: {remaining:?}");
    assert_eq!(referring_to(folder.path()), Vec::<u32>::new());

    let mut dev = Dev::start_in(folder, &[]);
    let client = dev.client();
    assert_eq!(client.cluster().await.unwrap().cluster_id, cluster);
    let now = eventually("a session that runs again", || async {
        let now = session_state(&client, &session.name, SessionState::Running).await;
        let pid = u32::try_from(now.metadata["pid"].as_u64()?).ok()?;
        (Process::of(pid)? != old_process).then_some(now)
    })
    .await;
    process_of(&now);
    let now = client.session(&stopped.name).await.unwrap();
    assert_eq!(now.state, SessionState::Terminated);

    // Processes that were restarted with the commands in `dev.json` must end with `dev` too.
    dev.kill_node(1);
    dev.restart_node(1);
    dev.kill_agent(0);
    dev.restart_agent(0);
    let pids = [dev.file.nodes[1].pid, dev.file.agents[0].pid];
    eventually("the node that was started by hand", || async {
        dev.client_of(1).readyz().await.ok()
    })
    .await;
    dev.agent_online(&dev.agent_id()).await;
    let processes = start_sessions(&dev).await;
    for pid in pids {
        assert!(
            processes.iter().any(|process| process.pid == pid),
            "{}",
            command_line(pid)
        );
    }
    dev.kill_dev();
    eventually("the end of all processes", || async {
        let has_ended = processes.iter().all(|process| !process.is_alive());
        (has_ended && referring_to(dev.path()).is_empty()).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "variation"]
async fn dev_starts_again_after_its_agent_was_deleted() {
    let dev = Dev::single();
    dev.cli_output(&["agent", "delete", "dev"]);
    let dev = Dev::start_in(dev.end(Signal::TERM), &["--nodes", "1"]);
    running_sessions(&dev.client(), "sleep", 1).await;
}

/// Starts sessions of several templates. Returns all processes of the cluster.
async fn start_sessions(dev: &Dev) -> BTreeSet<Process> {
    let client = dev.client();
    let mut sessions = running_sessions(&client, "demo", 1).await;
    sessions.extend(running_sessions(&client, "shell-loop", 1).await);
    let asleep = running_sessions(&client, "sleep", 1).await.remove(0);
    client.hibernate_session(&asleep.name).await.unwrap();
    sessions.push(session_state(&client, &asleep.name, SessionState::Hibernated).await);
    let processes = all_of(dev);
    for session in &sessions {
        assert!(
            processes.contains(&process_of(session)),
            "the process of {} was not found",
            session.name
        );
    }
    // At least dev, its keeper, three nodes, an agent, and each session.
    assert!(processes.len() >= 6 + sessions.len(), "{processes:?}");
    processes
}
