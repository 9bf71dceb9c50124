//! StreamSpace's tests 3.1 to 3.3: the agent restarts, is down, or is frozen.

use std::time::{Duration, Instant};

use regent_client::CommandFilter;
use regent_harness::{Dev, eventually, session_state};
use regent_types::CommandId;
use regent_types::agent::AgentStatus;
use regent_types::command::{Command, CommandStatus, CreateCommand};
use regent_types::session::{Session, SessionState};
use serde_json::Value;

use super::{Measured, cluster};
use crate::agent_outage::check_order;
use crate::engines::cluster::{Runtime, TestCluster};
use crate::process::Frozen;

/// A custom action, which Regent's agents answer with an error.
const PROBE: &str = "probe";
/// Sessions of the test 3.2. Each gets [`PROBES`] probes, and then a stop or a hibernation.
const SESSIONS: usize = 10;
const PROBES: usize = 4;
const HIBERNATED: usize = 2;

/// The agent is killed and started again. A session survives if the same program runs afterwards.
pub(crate) async fn restart(start: fn() -> Dev, runtime: &impl Runtime, count: usize) -> Measured {
    let mut cluster = TestCluster::on(start(), runtime, &[]).await;
    let mut sessions = cluster.run_sessions(count).await;
    let programs: Vec<_> = sessions.iter().map(|one| runtime.running(&one.name)).collect();
    assert!(programs.iter().all(|running| running.len() == 1), "{programs:?}");

    kill_agent(&mut cluster).await;
    let restarted = Instant::now();
    cluster.dev.restart_agent(cluster.processes[0]);
    cluster.dev.agent_online(&cluster.agent).await;
    let back = restarted.elapsed();
    let new = cluster.run_sessions(1).await;
    let started = restarted.elapsed();

    let mut survivors = 0;
    for (session, before) in sessions.iter().zip(programs) {
        survivors += usize::from(cluster.still_runs(runtime, session, &before).await);
    }
    // The restarted agent must also be able to stop what it has adopted.
    sessions.extend(new);
    cluster.end_sessions(runtime, &sessions).await;
    Measured {
        text: format!(
            "{:.1} s, {survivors} of {count} survived, a new one ran after {:.1} s",
            back.as_secs_f64(),
            started.as_secs_f64()
        ),
        meets_target: back < Duration::from_secs(30) && survivors == count,
    }
}

/// Commands are queued while the agent is down. After half of them, the leader of the nodes is killed.
pub(super) async fn queued_commands(runtime: &impl Runtime) -> Measured {
    let mut cluster = TestCluster::on(cluster(), runtime, &[]).await;
    let sessions = cluster.run_sessions(SESSIONS).await;
    kill_agent(&mut cluster).await;
    let revision = cluster.client.index().await.unwrap().unwrap();

    let mut queued = Vec::new();
    for round in 0..PROBES {
        if round == PROBES / 2 {
            let leader = cluster.dev.leader().await;
            cluster.dev.kill_node(leader);
        }
        for session in &sessions {
            queued.push(probe(&cluster, session).await);
        }
    }
    let (hibernated, stopped) = sessions.split_at(HIBERNATED);
    for session in hibernated {
        let answer = cluster.client.hibernate_session(&session.name).await;
        queued.extend(answer.unwrap().command_id);
    }
    for session in stopped {
        let answer = cluster.client.delete_session(&session.name).await;
        queued.extend(answer.unwrap().command_id);
    }

    cluster.dev.restart_agent(cluster.processes[0]);
    let ended = ended_commands(&cluster, &queued).await;
    let arrived = ended.iter().filter(|command| was_executed(command)).count();
    if arrived < queued.len() {
        return Measured {
            text: format!("{arrived} of {} arrived", queued.len()),
            meets_target: false,
        };
    }
    check_order(&cluster.dev, revision, &queued, &ended).await;
    for session in hibernated {
        cluster.client.wake_session(&session.name).await.unwrap();
        session_state(&cluster.client, &session.name, SessionState::Running).await;
    }
    cluster.end_sessions(runtime, &sessions).await;
    Measured {
        text: format!("{arrived} of {arrived} arrived in order, across a new Raft leader"),
        meets_target: true,
    }
}

/// The agent is stopped by a signal, so its connection stays open, and only its silence shows.
pub(super) async fn freeze(runtime: &impl Runtime) -> Measured {
    let cluster = TestCluster::on(cluster(), runtime, &[]).await;
    let sessions = cluster.run_sessions(1).await;
    let program = runtime.running(&sessions[0].name);

    let frozen = Frozen::new(cluster.dev.file.agents[cluster.processes[0]].pid);
    let since = Instant::now();
    cluster
        .dev
        .agent_status(&cluster.agent, AgentStatus::Offline)
        .await;
    let offline = since.elapsed();
    drop(frozen);
    let since = Instant::now();
    cluster.dev.agent_online(&cluster.agent).await;
    let online = since.elapsed();

    assert!(cluster.still_runs(runtime, &sessions[0], &program).await);
    cluster.end_sessions(runtime, &sessions).await;
    Measured {
        text: format!(
            "offline on each node in {:.0} s, online again in {:.1} s",
            offline.as_secs_f64(),
            online.as_secs_f64()
        ),
        meets_target: offline < Duration::from_mins(1),
    }
}

async fn kill_agent(cluster: &mut TestCluster) {
    cluster.dev.kill_agent(cluster.processes[0]);
    cluster
        .dev
        .agent_status(&cluster.agent, AgentStatus::Offline)
        .await;
}

async fn probe(cluster: &TestCluster, session: &Session) -> CommandId {
    let request = CreateCommand {
        session_id: Some(session.name.clone()),
        ..CreateCommand::new(PROBE, Value::Null)
    };
    let created = cluster.client.create_command(&cluster.agent, &request).await;
    let created = created.unwrap();
    assert_eq!(created.status, CommandStatus::Pending);
    created.command_id
}

async fn ended_commands(cluster: &TestCluster, queued: &[CommandId]) -> Vec<Command> {
    let filter = CommandFilter {
        agent: Some(cluster.agent.clone()),
        ..CommandFilter::default()
    };
    eventually("the end of all commands", async || {
        let mut commands = cluster.client.all_commands(&filter).await.ok()?;
        commands.retain(|command| queued.contains(&command.command_id));
        let have_ended = commands.iter().all(|command| command.status.is_final());
        have_ended.then_some(commands)
    })
    .await
}

fn was_executed(command: &Command) -> bool {
    match command.action.as_str() {
        PROBE => command.error.as_ref().is_some_and(|error| error.contains(PROBE)),
        _ => command.status == CommandStatus::Completed,
    }
}
