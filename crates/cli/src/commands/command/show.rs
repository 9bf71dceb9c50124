//! Shows commands: as rows of a table, and in `regent command get`.

use regent_client::FollowedCommand;
use regent_types::Time;
use regent_types::command::{Command, CommandProgress, CommandRun, CommandStatus};

use crate::output::{self, Format, or_dash};

pub(super) const COLUMNS: [&str; 9] = [
    "ID", "AGENT", "SESSION", "ACTION", "STATUS", "RUN", "ATTEMPTS", "AGE", "ERROR",
];
const RUN_COLUMNS: [&str; 6] = ["RUN", "STATUS", "ATTEMPTS", "REPLICA", "ENDED", "ERROR"];

pub(super) fn row(c: &Command) -> Vec<String> {
    vec![
        c.command_id.to_string(),
        c.agent_id.to_string(),
        or_dash(c.session_id.as_ref()),
        c.action.clone(),
        status(c),
        c.run.to_string(),
        c.attempts.to_string(),
        output::age(c.created_at),
        or_dash(c.error.as_ref()),
    ]
}

/// Returns true if a stop was requested, and the agent has not reported yet.
pub(super) fn is_stopping(command: &Command) -> bool {
    command.stop_requested.is_some() && !command.status.is_final()
}

fn status(command: &Command) -> String {
    let status = command.status.as_str();
    if is_stopping(command) {
        format!("{status} (stop requested)")
    } else if command.trimmed {
        format!("{status} (trimmed)")
    } else {
        status.to_owned()
    }
}

pub(super) fn progress(progress: &CommandProgress) -> String {
    let percent = progress.percent.map_or_default(|percent| format!("{percent}% "));
    format!("{percent}{}", progress.message).trim_end().to_owned()
}

/// Prints one field on each line, and then the earlier runs.
pub(super) fn describe(command: &FollowedCommand) -> anyhow::Result<()> {
    let c = command.record();
    let when = |time: Time| format!("{time} ({} ago)", output::age(time));
    let has_result = c.status == CommandStatus::Completed && !c.trimmed;
    let stop = c
        .stop_requested
        .map(|stop| format!("requested by {} at {}", stop.cause.as_str(), when(stop.at)));
    let fields = [
        ("Id", Some(c.command_id.to_string())),
        ("Agent", Some(c.agent_id.to_string())),
        ("Replica", c.replica.as_ref().map(ToString::to_string)),
        ("Session", c.session_id.as_ref().map(ToString::to_string)),
        ("Rollout", c.rollout.as_ref().map(ToString::to_string)),
        ("Action", Some(c.action.clone())),
        ("Sender", c.sender.as_ref().map(ToString::to_string)),
        ("Status", Some(status(c))),
        ("Progress", c.progress.as_ref().map(progress)),
        ("Stop", stop),
        ("Error", c.error.clone()),
        ("Run", Some(c.run.to_string())),
        (
            "Attempts",
            Some(output::used_of(&c.attempts, c.max_attempts.as_ref())),
        ),
        ("Timeout", c.timeout.map(|timeout| timeout.to_string())),
        ("Created", Some(when(c.created_at))),
        ("Sent", c.sent_at.map(when)),
        ("Ended", c.completed_at.map(when)),
        ("Payload", (!c.trimmed).then(|| command.payload_text().to_owned())),
        ("Result", has_result.then(|| command.result_text().to_owned())),
    ];
    for (label, value) in fields {
        if let Some(value) = value {
            output::line(format!("{label:<10}{value}"))?;
        }
    }
    if !c.runs.is_empty() {
        output::text("\nEarlier runs:\n")?;
        output::records(Format::Table, &c.runs, &RUN_COLUMNS, run_row)?;
    }
    Ok(())
}

fn run_row(run: &CommandRun) -> Vec<String> {
    vec![
        run.run.to_string(),
        run.status.as_str().to_owned(),
        run.attempts.to_string(),
        or_dash(run.replica.as_ref()),
        run.completed_at.to_string(),
        or_dash(run.error.as_ref()),
    ]
}
