//! The rollouts of `regent command`: follows one on stderr, and shows it with a row for each agent.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use regent_client::{Client, Page};
use regent_types::RolloutName;
use regent_types::json_text::{self, JsonText};
use regent_types::rollout::{
    CreateRollout, Rollout, RolloutAgent, RolloutAgentStatus, RolloutCounts, RolloutStatus,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::wait::{FIRST_WAIT, until_interrupted};
use crate::Interrupted;
use crate::output::{self, Format, or_dash};

/// Minimum time between two changes of the bar on a terminal.
const BAR_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time between two lines of progress in a log.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const BAR_WIDTH: u32 = 20;
/// Agents that a message names.
const MAX_NAMED: u32 = 10;
/// Characters of a result in a table.
const MAX_RESULT_CHARS: usize = 100;

pub(super) const COLUMNS: [&str; 10] = [
    "NAME",
    "ACTION",
    "STATUS",
    "COMPLETED",
    "RUNNING",
    "WAITING",
    "FAILED",
    "SKIPPED",
    "AGE",
    "REASON",
];
const AGENT_COLUMNS: [&str; 4] = ["AGENT", "STATUS", "COMMAND", "OUTCOME"];

#[derive(Serialize, Deserialize)]
struct WithAgents {
    #[serde(flatten)]
    rollout: Rollout,
    agents: Vec<RolloutAgent>,
}

pub(super) fn row(rollout: &Rollout) -> Vec<String> {
    let counts = rollout.counts;
    vec![
        rollout.name.to_string(),
        rollout.action.clone(),
        rollout.status.as_str().to_owned(),
        format!("{}/{}", counts.completed, counts.total),
        counts.running.to_string(),
        counts.waiting.to_string(),
        counts.failed.to_string(),
        counts.skipped.to_string(),
        output::age(rollout.created_at),
        or_dash(rollout.reason.as_ref()),
    ]
}

fn agent_row(text: &str) -> serde_json::Result<Vec<String>> {
    let agent: RolloutAgent<IgnoredAny> = serde_json::from_str(text)?;
    let result = json_text::member(text, "result").filter(|result| *result != "null");
    let outcome = if agent.trimmed {
        Some("(trimmed)".to_owned())
    } else if let Some(result) = result {
        // Line breaks in JSON can only be white space.
        let words: Vec<&str> = result.lines().map(str::trim).collect();
        Some(shortened(&words.join(" ")))
    } else {
        agent.error.or(agent.reason).map(|text| text.replace('\n', " | "))
    };
    Ok(vec![
        agent.agent_id.to_string(),
        agent.status.as_str().to_owned(),
        or_dash(agent.command_id.as_ref()),
        or_dash(outcome.as_ref()),
    ])
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_RESULT_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Prints a row for each agent, or one document with the rollout and its agents.
pub(super) async fn show(client: &Client, name: &RolloutName, format: Format) -> anyhow::Result<()> {
    let text = client.rollout_text(name).await?;
    match format {
        Format::Json => Ok(output::json(&text)?),
        Format::Yaml => output::document(format, &serde_json::from_str::<WithAgents>(&text)?),
        Format::Table | Format::Name => {
            let agents = json_text::elements(json_text::member(&text, "agents").unwrap_or_default());
            let rows = agents.map(agent_row).collect::<Result<Vec<_>, _>>()?;
            output::records(format, &rows, &AGENT_COLUMNS, Vec::clone)
        }
    }
}

/// Starts a rollout, and then behaves like [`wait`].
pub(super) async fn send(
    client: &Client,
    request: &CreateRollout<JsonText<'_>>,
    format: Format,
) -> anyhow::Result<()> {
    wait(client, client.start_rollout(request, FIRST_WAIT), format).await
}

/// Follows the rollout that a request returns until it has settled, and shows its agents. Fails unless it has completed.
pub(super) async fn wait(
    client: &Client,
    request: impl Future<Output = Result<Rollout, regent_client::Error>>,
    format: Format,
) -> anyhow::Result<()> {
    let if_unanswered = "the rollout may have started; see `regent command list --rollouts`".to_owned();
    let rollout = until_interrupted(request, if_unanswered, async |rollout| {
        follow(client, rollout).await
    })
    .await?;
    let name = &rollout.name;
    if !rollout.is_settled() {
        let advice = format!(
            "rollout {name} goes on; `regent command get --rollout {name} --wait` follows it, and `cancel` ends it"
        );
        return Err(Interrupted(advice).into());
    }
    show(client, name, format).await?;
    if rollout.status == RolloutStatus::Completed {
        if rollout.counts.skipped > 0 {
            output::note(&summary(&rollout));
        }
        return Ok(());
    }
    anyhow::bail!(
        "{}; `regent command retry --rollout {name}` continues it",
        summary(&rollout)
    )
}

pub(super) fn summary(rollout: &Rollout) -> String {
    let counts = counted(rollout.counts);
    let detail = rollout
        .reason
        .as_ref()
        .map_or_else(|| counts.clone(), |reason| format!("{reason} ({counts})"));
    let verb = match rollout.status {
        RolloutStatus::Completed | RolloutStatus::Failed => "has",
        RolloutStatus::Running
        | RolloutStatus::Halted
        | RolloutStatus::Cancelled
        | RolloutStatus::Unknown => "is",
    };
    format!(
        "rollout {} {verb} {}: {detail}",
        rollout.name,
        rollout.status.as_str()
    )
}

/// Reports the progress of a rollout, and replaces it by its settled record.
async fn follow(client: &Client, rollout: &mut Rollout) -> anyhow::Result<()> {
    if rollout.is_settled() {
        return Ok(());
    }
    // The reports pause, because thousands of agents change the record all the time. The end must not wait for that.
    *rollout = tokio::select! {
        settled = client.wait_for_rollout(&rollout.name) => settled?,
        failed = report(client, rollout.clone()) => failed?,
    };
    Ok(())
}

async fn report(client: &Client, mut rollout: Rollout) -> anyhow::Result<!> {
    output::note(&format!(
        "rollout {} has {} agents",
        rollout.name, rollout.counts.total
    ));
    let mut progress = Progress {
        is_terminal: io::stderr().is_terminal(),
    };
    let mut shown = None;
    let mut named = None;
    loop {
        if shown != Some(rollout.counts) {
            shown = Some(rollout.counts);
            let obstacle = obstacle(client, &rollout).await;
            if let Some(text) = obstacle.as_ref().filter(|text| named.as_ref() != Some(*text)) {
                progress.clear();
                output::note(text);
            }
            named = obstacle;
            progress.show(rollout.counts);
        }
        tokio::time::sleep(if progress.is_terminal {
            BAR_INTERVAL
        } else {
            LINE_INTERVAL
        })
        .await;
        rollout = client.rollout_changed(&rollout).await?;
    }
}

/// Names the agents for which a rollout waits, if no other one is left.
async fn obstacle(client: &Client, rollout: &Rollout) -> Option<String> {
    let counts = rollout.counts;
    let status = if counts.running == 0 || (counts.waiting > 0 && counts.waiting == counts.unavailable) {
        RolloutAgentStatus::Waiting
    } else {
        RolloutAgentStatus::Running
    };
    let page = Page {
        limit: Some(MAX_NAMED),
        cursor: None,
    };
    // Only information, so a failure does not end the wait.
    let list = client
        .rollout_agents(&rollout.name, Some(status), &page)
        .await
        .ok()?;
    let with_reason = |agent: &RolloutAgent| Some(format!("{} ({})", agent.agent_id, agent.reason.as_ref()?));
    let names: Vec<_> = list.agents.iter().filter_map(with_reason).collect();
    if names.is_empty() {
        return None;
    }
    let names = names.join(", ");
    if status == RolloutAgentStatus::Running {
        return Some(format!(
            "waiting for the outcome on {names}; without a replica, it fails after five minutes, or at a cancel"
        ));
    }
    let more = match list.total.saturating_sub(MAX_NAMED.into()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(format!(
        "waiting for {names}{more}; the rollout expires at {}",
        rollout.expires_at
    ))
}

/// A bar on a terminal, which is removed on drop, or lines in a log.
struct Progress {
    is_terminal: bool,
}

impl Progress {
    fn show(&mut self, counts: RolloutCounts) {
        if !self.is_terminal {
            return output::note(&counted(counts));
        }
        let ended = counts.completed + counts.failed + counts.skipped;
        let bar = "#".repeat((ended * BAR_WIDTH / counts.total.max(1)) as usize);
        let width = BAR_WIDTH as usize;
        // There is no other place to report a failed write.
        let _ = write!(io::stderr(), "\r[{bar:-<width$}] {}\x1b[K", counted(counts));
    }

    fn clear(&mut self) {
        if self.is_terminal {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

fn counted(counts: RolloutCounts) -> String {
    let mut parts = vec![format!("{}/{} completed", counts.completed, counts.total)];
    for (count, word) in [
        (counts.running, "running"),
        (counts.failed, "failed"),
        (counts.skipped, "skipped"),
        (counts.unavailable, "unavailable"),
    ] {
        if count > 0 {
            parts.push(format!("{count} {word}"));
        }
    }
    parts.join(", ")
}
