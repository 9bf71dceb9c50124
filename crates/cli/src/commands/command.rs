//! `regent command`: the commands that the cluster sends to agents.

use std::path::Path;
use std::time::Duration;

use clap::Subcommand;
use regent_client::{Client, CommandFilter};
use regent_types::command::{Command as Record, CommandStatus, CreateCommand, MAX_JSON_BYTES};
use regent_types::json_text::{self, JsonText};
use regent_types::{AgentId, CommandId, SessionName};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::input;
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
        /// Arguments of the action, up to 512 KiB. @FILE reads them from a file, and @- from standard input.
        #[arg(long, value_name = "JSON", value_parser = payload)]
        payload: Option<String>,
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
    /// Show a command. With -o json, also its payload and result.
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
    /// Delete commands that have ended, with their payloads and results.
    Delete {
        /// IDs of the commands.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<CommandId>,
    },
}

fn payload(argument: &str) -> Result<String, String> {
    let text = match argument.strip_prefix('@') {
        Some(file) => input::read(Path::new(file)).map_err(|error| format!("cannot read {file}: {error}"))?,
        None => argument.to_owned(),
    };
    // Editors on Windows put a byte order mark before the text.
    let text = text.trim_start_matches('\u{feff}').trim_ascii();
    if let Err(error) = serde_json::from_str::<IgnoredAny>(text) {
        return Err(format!(
            r#"not JSON ({error}); write it like '{{"name": "Ada"}}'"#
        ));
    }
    json_text::check(text, MAX_JSON_BYTES).map_err(|why| format!("the payload {why}"))?;
    Ok(text.to_owned())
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
        c.status.as_str().to_owned() + if c.trimmed { " (trimmed)" } else { "" },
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
            let request = CreateCommand::new(action, JsonText(payload.unwrap_or_default().into()));
            let created = client.create_command_from_text(&agent, &request).await?;
            if !wait {
                return one(created);
            }
            let completed = wait_for(client, &created.command_id).await?;
            if matches!(format, Format::Yaml | Format::Name) {
                return one(completed);
            }
            let record = client.command_as_text(&completed.command_id).await?;
            anyhow::ensure!(
                json_text::member(&record, "trimmed") != Some("true"),
                "command {} has completed, but its result was removed",
                completed.command_id
            );
            let result = json_text::member(&record, "result").filter(|_| format == Format::Table);
            Ok(output::json(result.unwrap_or(&record))?)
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
        Command::Get { id } if format == Format::Json => {
            Ok(output::json(&client.command_as_text(&id).await?)?)
        }
        Command::Get { id } => one(client.command(&id).await?),
        Command::Cancel { id } => one(client.cancel_command(&id).await?),
        Command::Retry { id } => one(client.retry_command(&id).await?),
        Command::Delete { ids } => {
            for id in &ids {
                client.delete_command(id).await?;
            }
            Ok(())
        }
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
