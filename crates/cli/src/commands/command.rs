//! `regent command`: the commands that the cluster sends to agents.

use std::time::Duration;

use clap::Subcommand;
use regent_client::{Client, CommandFilter};
use regent_types::command::{Command as Record, CommandStatus, CreateCommand};
use regent_types::{AgentId, CommandId, SessionName};
use serde_json::Value;

use crate::output::{self, Format, or_dash};

/// Time after which `send --wait` says what it waits for.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

const SEND_HELP: &str = "\
A command waits while its agent is offline. It runs at least once, and can run again if the
agent's leader fails. You must be an operator, or one of the agent's senders.

Examples:
  regent command send greeter greet --payload '{\"name\": \"Ada\"}' --wait";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Send a custom action to an agent.
    #[command(after_help = SEND_HELP)]
    Send {
        /// ID of the agent.
        agent: AgentId,
        /// Name of the action.
        action: String,
        /// Arguments of the action, up to 64 KiB.
        #[arg(long, value_name = "JSON", value_parser = payload)]
        payload: Option<Value>,
        /// Wait for the end of the command and print its result as JSON, or fail with its error.
        #[arg(long)]
        wait: bool,
    },
    /// List commands, oldest first.
    List {
        /// Show only commands for this agent.
        #[arg(long, value_name = "ID")]
        agent: Option<AgentId>,
        /// Show only commands about this session.
        #[arg(long, value_name = "NAME")]
        session: Option<SessionName>,
        /// Show only commands with this status, such as pending or failed.
        #[arg(long, value_parser = status)]
        status: Option<CommandStatus>,
    },
    /// Show a command.
    Get {
        /// ID of the command.
        id: CommandId,
    },
    /// Cancel a command that its agent has not acknowledged yet.
    Cancel {
        /// ID of the command.
        id: CommandId,
    },
    /// Retry a failed, cancelled or expired command.
    Retry {
        /// ID of the command.
        id: CommandId,
    },
    /// Delete a command that has ended, with its payload and result.
    Delete {
        /// ID of the command.
        id: CommandId,
    },
}

fn payload(text: &str) -> Result<Value, String> {
    serde_json::from_str(text)
        .map_err(|error| format!(r#"not JSON ({error}); write it like '{{"name": "Ada"}}'"#))
}

fn status(text: &str) -> Result<CommandStatus, String> {
    serde_json::from_value(Value::from(text)).map_err(|_| {
        "unknown status: use pending, sent, acknowledged, completed, failed, cancelled or expired".to_owned()
    })
}

const COLUMNS: [&str; 9] = [
    "ID", "AGENT", "SESSION", "ACTION", "STATUS", "RUN", "ATTEMPTS", "AGE", "ERROR",
];

fn row(c: &Record) -> Vec<String> {
    vec![
        c.command_id.to_string(),
        c.agent_id.to_string(),
        or_dash(c.session_id.as_ref()),
        c.action.clone(),
        c.status.as_str().to_owned(),
        c.run.to_string(),
        c.attempts.to_string(),
        output::age(c.created_at),
        or_dash(c.error.as_ref()),
    ]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    let one = |record: Record| output::record(format, &record, &COLUMNS, row);
    match command {
        Command::Send {
            agent,
            action,
            payload,
            wait,
        } => {
            let request = CreateCommand::new(action, payload.unwrap_or_default());
            let created = client.create_command(&agent, &request).await?;
            if !wait {
                return one(created);
            }
            let completed = wait_for(client, &created.command_id).await?;
            match format {
                Format::Table => output::document(format, &completed.result),
                Format::Json | Format::Yaml | Format::Name => one(completed),
            }
        }
        Command::List {
            agent,
            session,
            status,
        } => {
            let filter = CommandFilter {
                agent,
                session,
                status,
            };
            output::records(format, &client.all_commands(&filter).await?, &COLUMNS, row)
        }
        Command::Get { id } => one(client.command(&id).await?),
        Command::Cancel { id } => one(client.cancel_command(&id).await?),
        Command::Retry { id } => one(client.retry_command(&id).await?),
        Command::Delete { id } => Ok(client.delete_command(&id).await?),
    }
}

/// Waits until a command has completed. Names it if that takes long, because Ctrl-C does not cancel it.
async fn wait_for(client: &Client, id: &CommandId) -> anyhow::Result<Record> {
    if let Ok(ended) = tokio::time::timeout(NOTICE_DELAY, client.wait_for_command(id)).await {
        return Ok(ended?);
    }
    if client
        .command(id)
        .await
        .is_ok_and(|command| command.status == CommandStatus::Pending)
    {
        output::note(&format!(
            "command {id} waits for its agent, or for earlier commands; `regent command cancel {id}` removes it from the queue"
        ));
    }
    Ok(client.wait_for_command(id).await?)
}
