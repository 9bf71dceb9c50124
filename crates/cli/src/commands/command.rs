//! `regent command`: the commands that the cluster sends to agents, and the rollouts that send one to many.

mod rollout;
mod send;
mod show;
mod wait;

use clap::Subcommand;
use regent_client::{Client, CommandFilter};
use regent_types::command::{Command as Record, CommandStatus};
use regent_types::rollout::{Rollout, RolloutStatus};
use regent_types::{AgentId, CommandId, RolloutName, SessionName};

use self::show::{COLUMNS, row};
use crate::output::{self, Format};
use crate::usage_error::UsageError;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Send a custom action to an agent, or to all that have a label.
    Send(send::Send),
    /// List commands in the order in which they were queued.
    List {
        /// Show only commands for this agent.
        #[arg(long, value_name = "ID")]
        agent: Option<AgentId>,
        /// Show only commands about this session.
        #[arg(long, value_name = "NAME")]
        session: Option<SessionName>,
        /// Show only commands of this rollout. An agent has one from its turn on.
        #[arg(long, value_name = "NAME")]
        rollout: Option<RolloutName>,
        /// Show only those with this status, such as pending or failed.
        #[arg(long)]
        status: Option<String>,
        /// List rollouts, and not commands.
        #[arg(long, conflicts_with_all = ["agent", "session", "rollout"])]
        rollouts: bool,
    },
    /// Show a command with its payload, progress, result and earlier runs, or a rollout with each of its agents.
    Get {
        #[command(flatten)]
        subject: SubjectArgs,
        /// Wait for the end of the rollout, and fail unless it has completed.
        #[arg(long, conflicts_with = "id")]
        wait: bool,
    },
    /// Cancel a command that waits, or ask the handler of a running one to stop. The same for all of a rollout.
    Cancel(SubjectArgs),
    /// Retry a failed, cancelled or expired command at the end of its queue, or continue a rollout.
    Retry {
        #[command(flatten)]
        subject: SubjectArgs,
        /// Wait for the end of the rollout, and fail unless it has completed.
        #[arg(long, conflicts_with = "id")]
        wait: bool,
    },
    /// Delete commands or a rollout that have ended, with their payloads and results.
    Delete {
        /// IDs of the commands.
        #[arg(required_unless_present = "rollout", value_name = "ID")]
        ids: Vec<CommandId>,
        /// Name of a rollout.
        #[arg(long, value_name = "NAME", conflicts_with = "ids")]
        rollout: Option<RolloutName>,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct SubjectArgs {
    /// ID of the command.
    id: Option<CommandId>,
    /// Name of a rollout.
    #[arg(long, value_name = "NAME")]
    rollout: Option<RolloutName>,
}

enum Subject {
    Command(CommandId),
    Rollout(RolloutName),
}

impl SubjectArgs {
    fn parsed(self) -> Subject {
        match self.id {
            Some(id) => Subject::Command(id),
            None => Subject::Rollout(self.rollout.expect("clap requires one of both")),
        }
    }
}

fn parse_status<S: Copy, const N: usize>(
    text: Option<String>,
    all: [S; N],
    name_of: fn(S) -> &'static str,
) -> Result<Option<S>, UsageError> {
    let Some(text) = text else { return Ok(None) };
    let found = all.into_iter().find(|status| name_of(*status) == text);
    let unknown = || {
        UsageError(format!(
            "unknown status {text:?}: use {}",
            all.map(name_of).join(", ")
        ))
    };
    found.map(Some).ok_or_else(unknown)
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    let one = |record: &Record| output::record(format, record, &COLUMNS, row);
    let one_rollout = |record: &Rollout| output::record(format, record, &rollout::COLUMNS, rollout::row);
    match command {
        Command::Send(send) => send.run(client, format).await,
        Command::List {
            rollouts: true,
            status,
            ..
        } => output::records(
            format,
            &client
                .all_rollouts(parse_status(status, RolloutStatus::ALL, RolloutStatus::as_str)?)
                .await?,
            &rollout::COLUMNS,
            rollout::row,
        ),
        Command::List {
            agent,
            session,
            rollout,
            status,
            rollouts: false,
        } => {
            // A mistyped name must not look like a rollout without commands.
            if let Some(name) = &rollout {
                client.rollout(name).await?;
            }
            let filter = CommandFilter {
                agent,
                session,
                rollout,
                status: parse_status(status, CommandStatus::ALL, CommandStatus::as_str)?,
            };
            output::records(format, &client.all_commands(&filter).await?, &COLUMNS, row)
        }
        Command::Get { subject, wait } => match subject.parsed() {
            Subject::Command(id) => {
                let command = client.follow_command(&id).await?;
                match format {
                    Format::Table => show::describe(&command),
                    Format::Json => Ok(output::json(command.text())?),
                    Format::Yaml | Format::Name => one(command.record()),
                }
            }
            Subject::Rollout(name) if wait => rollout::wait(client, client.rollout(&name), format).await,
            Subject::Rollout(name) => {
                let record = client.rollout(&name).await?;
                output::note(&rollout::summary(&record));
                rollout::show(client, &name, format).await
            }
        },
        Command::Cancel(subject) => match subject.parsed() {
            Subject::Command(id) => {
                let command = client.cancel_command(&id).await?;
                if show::is_stopping(&command) {
                    output::note(&format!(
                        "command {id} was already handed out, so its handler was only asked to stop, and can still complete; \
                         `regent command get {id}` shows the outcome"
                    ));
                }
                one(&command)
            }
            Subject::Rollout(name) => {
                let record = client.cancel_rollout(&name).await?;
                if !record.is_settled() {
                    output::note(&format!(
                        "the handlers that run were only asked to stop, and can still complete; \
                         `regent command get --rollout {name}` shows the outcome"
                    ));
                }
                one_rollout(&record)
            }
        },
        Command::Retry { subject, wait } => match subject.parsed() {
            Subject::Command(id) => one(&client.retry_command(&id).await?),
            Subject::Rollout(name) if wait => {
                rollout::wait(client, client.retry_rollout(&name), format).await
            }
            Subject::Rollout(name) => one_rollout(&client.retry_rollout(&name).await?),
        },
        Command::Delete { ids, rollout } => {
            for id in &ids {
                client.delete_command(id).await?;
            }
            if let Some(name) = &rollout {
                client.delete_rollout(name).await?;
            }
            Ok(())
        }
    }
}
