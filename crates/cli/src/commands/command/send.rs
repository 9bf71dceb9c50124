//! `regent command send`: a command for one agent, or a rollout for all that match.

use std::path::Path;
use std::time::Duration;

use regent_client::Client;
use regent_types::command::{Command, CreateCommand, MAX_JSON_BYTES};
use regent_types::duration::HumanDuration;
use regent_types::json_text::{self, JsonText};
use regent_types::rollout::CreateRollout;
use regent_types::{AgentId, RolloutName};
use serde::de::IgnoredAny;

use super::{rollout, show, wait};
use crate::output::{self, Format};
use crate::usage_error::UsageError;
use crate::{input, pairs};

const HELP: &str = "\
A command waits while its agent is offline or cordoned. It can start again if the agent's leader
fails. You must be an operator, or one of the agent's senders.

With --label or --region in place of an agent, it starts a rollout: each agent that matches and
that you may send to gets the command and its payload. Agents can give themselves labels.

With --wait, progress goes to standard error. Ctrl-C ends only the waiting, with exit code 130.

Examples:
  regent command send greeter greet --payload '{\"name\": \"Ada\"}' --wait
  regent command send web deploy --timeout 10m --max-attempts 1 --expires-in 1h
  regent command send --label role=web deploy --rollout v2.1 --max-parallel 5 --wait";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP, allow_missing_positional = true)]
pub(crate) struct Send {
    /// ID of the agent; not with --label or --region.
    #[arg(conflicts_with_all = ["labels", "region", "rollout", "max_parallel", "max_failures"])]
    agent: Option<AgentId>,
    /// Name of the action.
    action: String,
    /// Arguments of the action, up to 512 KiB. @FILE reads them from a file, and @- from standard input.
    #[arg(long, value_name = "JSON", value_parser = payload)]
    payload: Option<String>,
    /// Wait for the end, and print the result as JSON, or a row for each agent of a rollout. Fail unless all have completed.
    #[arg(long)]
    wait: bool,
    /// Ask the handler to stop this long after the command was handed out, such as 10m [default: no limit].
    #[arg(long, value_name = "DURATION")]
    timeout: Option<HumanDuration>,
    /// Start the command at most this often if leaders of the agent fail: 1 to 100 [default: 3].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    max_attempts: Option<u32>,
    /// Stop waiting for the agent after this time, such as 1h [default: never; 24h for a rollout].
    #[arg(long, value_name = "DURATION")]
    expires_in: Option<HumanDuration>,
    /// Send it to the agents with this label; repeatable, and they must have all.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pairs::label, help_heading = "Rollouts")]
    labels: Vec<(String, String)>,
    /// Send it to the agents of this region.
    #[arg(long, value_name = "NAME", help_heading = "Rollouts")]
    region: Option<String>,
    /// Name of the rollout. Sending the same again attaches to it [default: a random one].
    #[arg(long, value_name = "NAME", help_heading = "Rollouts")]
    rollout: Option<RolloutName>,
    /// Run it on at most this many agents at the same time [default: all].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = "Rollouts")]
    max_parallel: Option<u32>,
    /// Halt when more agents than this have failed [default: 0 with --max-parallel, otherwise no limit].
    #[arg(long, value_name = "N", help_heading = "Rollouts")]
    max_failures: Option<u32>,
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

impl Send {
    pub(super) async fn run(mut self, client: &Client, format: Format) -> anyhow::Result<()> {
        match self.agent.take() {
            Some(agent) => self.send_command(client, &agent, format).await,
            None => self.start_rollout(client, format).await,
        }
    }

    async fn send_command(self, client: &Client, agent: &AgentId, format: Format) -> anyhow::Result<()> {
        let one = |record: &Command| output::record(format, record, &show::COLUMNS, show::row);
        let request = CreateCommand {
            expires_in: self.expires_in,
            timeout: self.timeout,
            max_attempts: self.max_attempts,
            ..CreateCommand::new(self.action, JsonText(self.payload.unwrap_or_default().into()))
        };
        if !self.wait {
            let submitted = client.submit_command(agent, &request, Duration::ZERO).await?;
            return one(submitted.record());
        }
        let completed = wait::send(client, agent, &request).await?;
        match format {
            Format::Table => Ok(output::json(completed.result_text())?),
            Format::Json => Ok(output::json(completed.text())?),
            Format::Yaml | Format::Name => one(completed.record()),
        }
    }

    async fn start_rollout(self, client: &Client, format: Format) -> anyhow::Result<()> {
        if self.labels.is_empty() && self.region.is_none() {
            let advice = "name an agent and an action, or select agents with --label or --region";
            return Err(UsageError(advice.to_owned()).into());
        }
        let request = CreateRollout {
            name: self.rollout,
            labels: pairs::unique("--label", self.labels)?,
            region: self.region,
            action: self.action,
            payload: JsonText(self.payload.unwrap_or_default().into()),
            max_parallel: self.max_parallel,
            max_failures: self.max_failures,
            expires_in: self.expires_in,
            timeout: self.timeout,
            max_attempts: self.max_attempts,
        };
        if self.wait {
            return rollout::send(client, &request, format).await;
        }
        let started = client.start_rollout(&request, Duration::ZERO).await?;
        output::record(format, &started, &rollout::COLUMNS, rollout::row)
    }
}
