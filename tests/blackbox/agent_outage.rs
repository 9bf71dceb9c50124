//! An agent is frozen, killed and drained: its sessions continue, and its commands wait in a queue.
//!
//! Covers StreamSpace's tests 3.1 to 3.3 and prevents its faults 1, 2, 12 and 13: an agent stayed offline after a restart,
//! and a NULL error message made all pending commands unreadable.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use regent_client::CommandFilter;
use regent_client::EventFilter;
use regent_harness::{Dev, WAIT_TIMEOUT, eventually, session_state, timeouts};
use regent_types::agent::{AgentStatus, DrainAgent};
use regent_types::command::{Command, CommandStatus, CreateCommand};
use regent_types::duration::HumanDuration;
use regent_types::session::{Session, SessionState};
use regent_types::{CommandId, Revision};
use serde_json::json;

use crate::process::{Frozen, Process};
use crate::sessions::{Recorder, process_of, running_sessions};

/// Number of sessions that are stopped while the agent is offline.
const STOPPED: usize = 10;
/// Number of sessions that are hibernated while the agent is offline.
const HIBERNATED: usize = 2;

#[tokio::test]
async fn sessions_and_commands_survive_an_agent_outage() {
    let mut dev = Dev::start();
    let client = dev.client();
    let kept = running_sessions(&client, "sleep", 2).await;
    let kept: Vec<(Session, Process)> = kept
        .into_iter()
        .map(|one| (one.clone(), process_of(&one)))
        .collect();
    kill_agent(&mut dev).await;
    for (session, process) in &kept {
        let now = client.session(&session.name).await.unwrap();
        assert_eq!(now.state, SessionState::Running, "{}: {}", now.name, now.reason);
        assert_eq!((process_of(&now), now.generation), (*process, session.generation));
    }
    drain_agent(&dev, &kept[0].0).await;
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn frozen_agent_is_offline_and_keeps_its_sessions() {
    let dev = Dev::start_with(timeouts::SHORT);
    let kept = running_sessions(&dev.client(), "sleep", 1).await.remove(0);
    let process = process_of(&kept);
    let frozen = Frozen::new(dev.file.agents[0].pid);
    dev.agent_status(&dev.agent_id(), AgentStatus::Offline).await;
    assert!(placement_error(&dev).await.contains("offline"));
    drop(frozen);
    dev.agent_online(&dev.agent_id()).await;
    running_sessions(&dev.client(), "sleep", 1).await;
    let now = dev.client().session(&kept.name).await.unwrap();
    assert_eq!(now.state, SessionState::Running, "{}", now.reason);
    assert_eq!((process_of(&now), now.generation), (process, kept.generation));
}

async fn drain_agent(dev: &Dev, session: &Session) {
    let (client, id) = (dev.client(), dev.agent_id());
    client.drain_agent(&id, &DrainAgent::default()).await.unwrap();
    assert!(placement_error(dev).await.contains("drain"));
    assert_eq!(
        client.session(&session.name).await.unwrap().state,
        SessionState::Running
    );
    let soon = DrainAgent {
        deadline: Some(HumanDuration(100)),
    };
    client.drain_agent(&id, &soon).await.unwrap();
    let waiting = session_state(&client, &session.name, SessionState::Pending).await;
    assert!(waiting.reason.contains("drain"), "{}", waiting.reason);
    client.uncordon_agent(&id).await.unwrap();
    session_state(&client, &session.name, SessionState::Running).await;
    running_sessions(&client, "sleep", 1).await;
}

/// Creates a session, which must fail. Returns the reason for each agent.
async fn placement_error(dev: &Dev) -> String {
    // Without the client, which would retry until its timeout.
    let refused = dev.api(0).post("sessions", json!({ "template": "sleep" })).await;
    refused.problem(503, "no_agents_available");
    refused.body["agents"].to_string()
}

async fn kill_agent(dev: &mut Dev) {
    let client = dev.client();
    let recorder = Recorder::new(dev).await;
    let sessions = running_sessions(&client, Recorder::TEMPLATE, STOPPED + HIBERNATED).await;
    let processes: Vec<Process> = sessions.iter().map(process_of).collect();
    let (stopped, hibernated) = sessions.split_at(STOPPED);

    dev.kill_agent(0);
    dev.agent_status(&dev.agent_id(), AgentStatus::Offline).await;
    let revision = client.index().await.unwrap().unwrap();

    // Queue commands through all nodes: some custom ones, and one per session.
    let mut queued: Vec<CommandId> = Vec::new();
    queued.push(custom(dev, None, 0).await);
    for (n, session) in stopped.iter().enumerate() {
        if n % 5 == 0 {
            queued.push(custom(dev, Some(session), n).await);
        }
        let answer = dev.client_of(n % 3).delete_session(&session.name).await.unwrap();
        queued.push(answer.command_id.expect("a stop has a command"));
    }
    for (n, session) in hibernated.iter().enumerate() {
        let answer = dev
            .client_of(n % 3)
            .hibernate_session(&session.name)
            .await
            .unwrap();
        queued.push(answer.command_id.expect("a hibernation has a command"));
    }
    queued.push(custom(dev, None, 1).await);

    for node in 0..3 {
        for id in &queued {
            let command = command_json(dev, node, id).await;
            assert_eq!(command["status"], "pending", "{command}");
            assert!(
                command.get("error").is_some_and(serde_json::Value::is_null),
                "{command}"
            );
            assert!(command["sentAt"].is_null(), "{command}");
        }
    }
    let commands = client.all_commands(&filter(dev)).await.unwrap();
    let pending = commands.iter().filter(|c| c.status == CommandStatus::Pending);
    let pending: Vec<&CommandId> = pending.map(|c| &c.command_id).collect();
    assert_eq!(
        pending,
        queued.iter().collect::<Vec<_>>(),
        "commands are listed in queue order"
    );

    dev.restart_agent(0);
    dev.agent_online(&dev.agent_id()).await;
    running_sessions(&client, "sleep", 1).await;
    let done = eventually("end of all commands", || async {
        let all = client.all_commands(&filter(dev)).await.ok()?;
        let mine: Vec<Command> = all
            .into_iter()
            .filter(|c| queued.contains(&c.command_id))
            .collect();
        mine.iter().all(|c| c.status.is_final()).then_some(mine)
    })
    .await;
    assert_eq!(done.len(), queued.len());
    for command in &done {
        assert_eq!(command.run, 1, "{command:?}");
        if command.action == ACTION {
            // The process runtime does not support custom actions. A failed command must not block the queue.
            assert_eq!(command.status, CommandStatus::Failed);
            assert!(command.error.as_ref().unwrap().contains(ACTION), "{command:?}");
        } else {
            assert_eq!(
                (command.status, &command.error),
                (CommandStatus::Completed, &None),
                "{command:?}"
            );
        }
    }
    check_order(dev, revision, &queued, &done).await;

    for (session, process) in stopped.iter().zip(&processes) {
        session_state(&client, &session.name, SessionState::Terminated).await;
        assert!(!process.is_alive(), "{} still runs", session.name);
        assert_eq!(
            recorder.count("end", session),
            1,
            "{} received SIGTERM once",
            session.name
        );
    }
    for (session, process) in hibernated.iter().zip(&processes[STOPPED..]) {
        session_state(&client, &session.name, SessionState::Hibernated).await;
        assert!(process.is_alive(), "{} is suspended, not ended", session.name);
        assert_eq!(recorder.count("end", session), 0);
    }
    for session in &sessions {
        assert_eq!(
            recorder.count("start", session),
            1,
            "{} was started once",
            session.name
        );
    }
}

/// Checks the order of execution by the event log.
///
/// Commands are sent in queue order. A command for a session is sent only after the previous command for that session has
/// ended. A command can be sent again after a connection loss, but ends only once.
pub(crate) async fn check_order(dev: &Dev, revision: Revision, queued: &[CommandId], done: &[Command]) {
    let kinds = [
        "command.sent",
        "command.acknowledged",
        "command.completed",
        "command.failed",
    ];
    let events = dev.client().events(EventFilter {
        after: Some(format!("{revision}.0")),
        kinds: kinds.map(str::to_owned).to_vec(),
    });
    let mut ended = 0;
    let mut events = events.map(Result::unwrap).filter(|event| {
        let is_queued = queued.iter().any(|id| id.as_str() == event.subject);
        std::future::ready(is_queued)
    });
    let mut history: Vec<(String, String)> = Vec::new();
    while ended < queued.len() {
        let event = tokio::time::timeout(WAIT_TIMEOUT, events.next())
            .await
            .expect("the stream contains the end of each command")
            .unwrap();
        ended += usize::from(matches!(
            event.kind.as_str(),
            "command.completed" | "command.failed"
        ));
        history.push((event.kind, event.subject));
    }

    let position = |kind: &str, id: &CommandId| {
        let mut positions = history
            .iter()
            .enumerate()
            .filter(|(_, (k, s))| k == kind && s == id.as_str());
        let first = positions
            .next()
            .unwrap_or_else(|| panic!("{id} has no event {kind}"))
            .0;
        assert!(
            kind == "command.sent" || positions.next().is_none(),
            "{id} has several events {kind}"
        );
        first
    };
    let by_id: BTreeMap<&CommandId, &Command> = done.iter().map(|c| (&c.command_id, c)).collect();
    let mut last_of_session = BTreeMap::new();
    let mut last_sent = 0;
    for id in queued {
        let sent = position("command.sent", id);
        let session = by_id[id].session_id.clone();
        if let Some(previous) = session.and_then(|session| last_of_session.insert(session, id)) {
            let previous = by_id[previous];
            let end = format!("command.{}", previous.status.as_str());
            assert!(
                position(&end, &previous.command_id) < sent,
                "{id} was sent before the previous command of its session had ended"
            );
        } else {
            assert!(
                last_sent <= sent,
                "{id} was sent before a command that was queued earlier"
            );
            last_sent = sent;
        }
    }
}

const ACTION: &str = "say_hello";

async fn custom(dev: &Dev, session: Option<&Session>, n: usize) -> CommandId {
    let command = CreateCommand {
        action: ACTION.to_owned(),
        session_id: session.map(|session| session.name.clone()),
        payload: json!({ "n": n }),
        expires_in: None,
        timeout: None,
        max_attempts: None,
    };
    let command = dev
        .client_of(n % 3)
        .create_command(&dev.agent_id(), &command)
        .await
        .unwrap();
    assert_eq!(command.status, CommandStatus::Pending);
    command.command_id
}

fn filter(dev: &Dev) -> CommandFilter {
    CommandFilter {
        agent: Some(dev.agent_id()),
        ..CommandFilter::default()
    }
}

/// Returns the JSON of a command, in which absent fields differ from `null`.
async fn command_json(dev: &Dev, node: usize, id: &CommandId) -> serde_json::Value {
    let url = format!("{}/api/v1/commands/{id}", dev.file.nodes[node].http);
    let request = regent_harness::http_client()
        .get(url)
        .bearer_auth(&dev.file.admin_token);
    request.send().await.unwrap().json().await.unwrap()
}
