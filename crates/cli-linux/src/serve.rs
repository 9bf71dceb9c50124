//! `regent agent serve`: an agent that offers the executable files of a directory as actions.
//!
//! It is a [`CustomAgent`] with one handler. `directory` finds the file of a command, `execution` runs it under the watchdog of
//! `lease hold`, and `capture` turns its output into progress, a result or an error. An idle agent has no helper process.
//!
//! Invariant: all processes of an action have ended before its command is reported, and before the agent's lease is no longer valid.

mod capture;
mod config;
mod directory;
mod execution;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use regent_client::CustomAgent;
use regent_client::custom_agent::Describe;
use regent_types::Code;
use regent_types::duration::HumanDuration;
use regent_types::lease::{MAX_TTL_MS, MIN_TTL_MS};
use serde_json::json;

pub(crate) use self::config::ServeConfig;
use self::directory::Directory;
use self::execution::Executor;
use crate::agent::credentials::Sources;
use crate::global_options::trust;
use crate::settings::required;
use crate::shutdown_signals::ShutdownSignals;
use crate::usage_error::UsageError;

const DEFAULT_TTL: HumanDuration = HumanDuration(5_000);
/// Interval at which the list of actions in the metadata is updated. Commands do not wait for it.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Number of actions in the metadata. Their names then take half of its 64 KiB at most.
const MAX_LISTED_ACTIONS: usize = 500;

/// Runs the agent until a signal stops it.
pub(crate) async fn run(config: ServeConfig) -> anyhow::Result<ExitCode> {
    let id = required(config.agent_id.clone(), "agent-id")?;
    let directory = Directory::open(&required(config.actions.clone(), "actions")?)?;
    let labels = crate::agent::labels(&config.labels)?;
    let ttl = config.lease_ttl.unwrap_or(DEFAULT_TTL);
    if !(MIN_TTL_MS..=MAX_TTL_MS).contains(&ttl.millis()) {
        let min = HumanDuration(MIN_TTL_MS);
        let max = HumanDuration(MAX_TTL_MS);
        return Err(UsageError(format!("lease-ttl must be between {min} and {max}")).into());
    }
    let sources = Sources {
        agent: &id,
        servers: config.servers.as_deref(),
        trust: trust(
            config.ca_file.as_ref(),
            config.cert_file.as_ref(),
            config.key_file.as_ref(),
        )?,
        data: config.data.as_deref(),
        token: config.token.as_deref(),
        token_file: config.token_file.as_deref(),
        join_token_file: config.join_token_file.as_deref(),
    };
    let mut shutdown = ShutdownSignals::new()?;
    let credentials = tokio::select! {
        biased;
        () = shutdown.received() => return Ok(ExitCode::SUCCESS),
        credentials = sources.resolve() => credentials?,
    };

    let executor = Arc::new(Executor {
        agent: id.clone(),
        directory: directory.clone(),
        ttl,
    });
    let agent = CustomAgent::new(credentials.client()?, id)
        .ttl(ttl.duration())
        .labels(labels)
        .fallback(move |command| executor.clone().execute(command));
    // A signal may have arrived before the agent has its own handlers.
    let early_signal = async {
        shutdown.received().await;
        agent.stop();
        std::future::pending::<!>().await
    };
    tokio::select! {
        biased;
        never = describe_actions(&agent, &directory) => match never {},
        ended = agent.run_until_signal() => ended.map_err(with_hint)?,
        never = early_signal => match never {},
    }
    Ok(ExitCode::SUCCESS)
}

/// Keeps the version and the actions in the agent's metadata.
async fn describe_actions(agent: &CustomAgent, directory: &Directory) -> ! {
    loop {
        // Each command reports a directory that cannot be read.
        let mut actions = directory.actions().unwrap_or_default();
        actions.truncate(MAX_LISTED_ACTIONS);
        agent.describe(Describe {
            labels: None,
            metadata: Some(json!({ "version": env!("CARGO_PKG_VERSION"), "actions": actions })),
        });
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

fn with_hint(error: regent_client::Error) -> anyhow::Error {
    let is_refused = matches!(error.code(), Some(Code::Unauthenticated | Code::Forbidden));
    let error = anyhow::Error::new(error);
    if !is_refused {
        return error;
    }
    error.context(
        "the cluster does not accept the token for this agent: get one with `regent agent token ID`, or use --join-token-file \
         and a --data directory without a token",
    )
}
