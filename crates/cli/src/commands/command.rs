//! `regent command`: the commands that the cluster sends to agents.

mod show;
mod wait;

use std::path::Path;
use std::time::Duration;

use clap::Subcommand;
use regent_client::{Client, CommandFilter};
use regent_types::command::{Command as Record, CommandStatus, CreateCommand, MAX_JSON_BYTES};
use regent_types::duration::HumanDuration;
use regent_types::json_text::{self, JsonText};
use regent_types::{AgentId, CommandId, SessionName};
use serde::de::IgnoredAny;
use serde_json::Value;

use self::show::{COLUMNS, row};
use crate::input;
use crate::output::{self, Format};

const SEND_HELP: &str = "\
A command waits while its agent is offline or cordoned. It can start again if the agent's leader
fails. You must be an operator, or one of the agent's senders.

With --wait, progress goes to standard error. Ctrl-C ends only the waiting, with exit code 130.

Examples:
  regent command send greeter greet --payload '{\"name\": \"Ada\"}' --wait
  regent command send web deploy --timeout 10m --max-attempts 1 --expires-in 1h";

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
        /// Ask the handler to stop this long after the command was handed out, such as 10m [default: no limit].
        #[arg(long, value_name = "DURATION")]
        timeout: Option<HumanDuration>,
        /// Start the command at most this often if leaders of the agent fail: 1 to 100 [default: 3].
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
        max_attempts: Option<u32>,
        /// Let the command expire unless the agent takes it within this time, such as 1h [default: never].
        #[arg(long, value_name = "DURATION")]
        expires_in: Option<HumanDuration>,
    },
    /// List commands in the order in which they were queued.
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
    /// Show a command with its payload, progress, result and earlier runs.
    Get {
        /// ID of the command.
        id: CommandId,
    },
    /// Cancel a command that waits, or ask the handler of a running one to stop.
    Cancel {
        /// ID of the command.
        id: CommandId,
    },
    /// Retry a failed, cancelled or expired command, at the end of its queue.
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

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    let one = |record: &Record| output::record(format, record, &COLUMNS, row);
    match command {
        Command::Send {
            agent,
            action,
            payload,
            wait,
            timeout,
            max_attempts,
            expires_in,
        } => {
            let request = CreateCommand {
                expires_in,
                timeout,
                max_attempts,
                ..CreateCommand::new(action, JsonText(payload.unwrap_or_default().into()))
            };
            if !wait {
                return one(client
                    .submit_command(&agent, &request, Duration::ZERO)
                    .await?
                    .record());
            }
            let completed = wait::send(client, &agent, &request).await?;
            match format {
                Format::Table => Ok(output::json(completed.result_text())?),
                Format::Json => Ok(output::json(completed.text())?),
                Format::Yaml | Format::Name => one(completed.record()),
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
        Command::Get { id } => {
            let command = client.follow_command(&id).await?;
            match format {
                Format::Table => show::describe(&command),
                Format::Json => Ok(output::json(command.text())?),
                Format::Yaml | Format::Name => one(command.record()),
            }
        }
        Command::Cancel { id } => {
            let command = client.cancel_command(&id).await?;
            if show::is_stopping(&command) {
                output::note(&format!(
                    "command {id} was already handed out, so its handler was only asked to stop, and can still complete; \
                     `regent command get {id}` shows the outcome"
                ));
            }
            one(&command)
        }
        Command::Retry { id } => one(&client.retry_command(&id).await?),
        Command::Delete { ids } => {
            for id in &ids {
                client.delete_command(id).await?;
            }
            Ok(())
        }
    }
}
