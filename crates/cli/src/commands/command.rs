//! `regent command`: the commands that the cluster sends to agents.

use clap::Subcommand;
use regent_client::{Client, CommandFilter};
use regent_types::command::{Command as Record, CommandStatus};
use regent_types::{AgentId, CommandId, SessionName};

use crate::output::{self, Format, or_dash};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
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
}

fn status(text: &str) -> Result<CommandStatus, String> {
    serde_json::from_value(serde_json::Value::from(text)).map_err(|_| {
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
    }
}
