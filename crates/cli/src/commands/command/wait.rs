//! `regent command send --wait`: reports the way of a command on stderr until it has ended.
//!
//! Ctrl-C ends only this program. The command goes on, so the last message names it.

use std::pin::pin;
use std::time::Duration;

use regent_client::{Client, FollowedCommand};
use regent_types::AgentId;
use regent_types::agent::{AgentStatus, SchedulingState};
use regent_types::command::{Command, CommandStatus, CreateCommand};
use regent_types::json_text::JsonText;

use super::show;
use crate::{Interrupted, output};

/// Time that the first request waits. A shorter command needs no other request.
pub(super) const FIRST_WAIT: Duration = Duration::from_secs(1);
/// Time that the first request has after Ctrl-C. Its response contains the id.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of the request that finds out why a command waits.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a command, and returns it once it has completed.
pub(super) async fn send(
    client: &Client,
    agent: &AgentId,
    request: &CreateCommand<JsonText<'_>>,
) -> anyhow::Result<FollowedCommand> {
    let submitted = client.submit_command(agent, request, FIRST_WAIT);
    let if_unanswered = format!("the command may have been sent; see `regent command list --agent {agent}`");
    let mut command = until_interrupted(submitted, if_unanswered, async |command| {
        follow(client, command).await
    })
    .await?;
    if !command.record().status.is_final() {
        let id = &command.record().command_id;
        let advice = format!("command {id} goes on; `regent command cancel {id}` cancels it");
        return Err(Interrupted(advice).into());
    }
    command.completed().await?;
    Ok(command)
}

/// Sends a request, and follows the record of its response until Ctrl-C. Returns the record, which may not have ended.
pub(super) async fn until_interrupted<R>(
    request: impl Future<Output = Result<R, regent_client::Error>>,
    if_unanswered: String,
    follow: impl AsyncFnOnce(&mut R) -> anyhow::Result<()>,
) -> anyhow::Result<R> {
    let mut interrupted = pin!(async {
        // Without a handler, Ctrl-C ends the process as usual.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
    });
    let mut request = pin!(request);
    tokio::select! {
        // Installs the handler before the request leaves.
        biased;
        () = &mut interrupted => {
            Ok(tokio::time::timeout(RESPONSE_TIMEOUT, request).await.map_err(|_| Interrupted(if_unanswered))??)
        }
        record = &mut request => {
            let mut record = record?;
            tokio::select! {
                () = interrupted => {}
                followed = follow(&mut record) => followed?,
            }
            Ok(record)
        }
    }
}

/// Prints each new fact about a command until it has ended.
async fn follow(client: &Client, command: &mut FollowedCommand) -> anyhow::Result<()> {
    let mut shown = Vec::new();
    loop {
        let lines = facts(client, command.record()).await;
        for line in lines.iter().filter(|line| !shown.contains(*line)) {
            output::note(line);
        }
        if command.record().status.is_final() {
            return Ok(());
        }
        shown = lines;
        command.changed().await?;
    }
}

async fn facts(client: &Client, command: &Command) -> Vec<String> {
    let id = &command.command_id;
    if command.status == CommandStatus::Pending {
        return vec![format!("command {id} waits {}", obstacle(client, command).await)];
    }
    if command.status.is_final() {
        // The last progress can arrive with the outcome, and tells where a handler has failed.
        return command.progress.iter().map(show::progress).collect();
    }
    let mut lines = Vec::new();
    if command.attempts > 1 {
        let attempt = output::used_of(&command.attempts, command.max_attempts.as_ref());
        lines.push(format!("command {id} was handed out again: attempt {attempt}"));
    }
    lines.extend(command.progress.as_ref().map(show::progress));
    if let Some(stop) = command.stop_requested {
        lines.push(format!(
            "command {id} was asked to stop ({}); waiting for its handler",
            stop.cause.as_str()
        ));
    }
    lines
}

/// Returns why a command is not handed out, as the end of a sentence.
async fn obstacle(client: &Client, command: &Command) -> String {
    let id = &command.agent_id;
    let unknown = || format!("for agent {id}, or for earlier commands");
    let Ok(agent) = client.with_timeout(AGENT_TIMEOUT).agent(id).await else {
        return unknown();
    };
    if matches!(
        agent.scheduling,
        SchedulingState::Cordoned | SchedulingState::Draining
    ) {
        return format!("because agent {id} is cordoned; `regent agent uncordon {id}` lets it run");
    }
    if agent.status == AgentStatus::Offline {
        return format!("for agent {id}, which is offline");
    }
    let running = agent.queue.and_then(|queue| queue.running);
    match running.filter(|running| *running != command.command_id) {
        Some(running) => format!("behind command {running}"),
        None => unknown(),
    }
}
