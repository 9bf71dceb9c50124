//! `regent agent run`: runs one replica of an agent until it receives a shutdown signal. Its sessions continue to run, unless
//! SIGUSR1 says that the machine shuts down.

pub(crate) mod config;
pub(crate) mod credentials;
mod folders;
mod gpus;
pub(crate) mod runtimes;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use regent_agent::{HOST_TIMEOUT, LEASE_TTL, Options, machine_capacity};
use regent_types::agent::Capacity;
use regent_types::duration::HumanDuration;
use regent_types::lease::{MAX_TTL_MS, MIN_TTL_DEV_MS};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::global_options::trust;
use crate::lifeline::Lifeline;
use crate::settings::required;
use crate::shutdown_signals::ShutdownSignals;
use crate::usage_error::UsageError;
use config::{AgentConfig, RuntimeKind};

/// Shortest host timeout. Leaves an agent time to reconnect after a node has failed.
pub(crate) const MIN_HOST_TIMEOUT: HumanDuration = HumanDuration(5_000);
/// Maximum length of the name of a shared storage.
const MAX_SHARED_STORAGE_BYTES: usize = 64;

/// Runs the agent.
pub(crate) async fn run(config: AgentConfig) -> anyhow::Result<ExitCode> {
    crate::server::raise_open_file_limit();
    let mut shutdown = ShutdownSignals::new()?;
    let mut machine_signal = signal(SignalKind::user_defined1())?;
    let lifeline = Lifeline::parse(config.lifeline.as_deref())?;
    // Exchanging a join token waits until the cluster can be reached.
    let options = tokio::select! {
        options = options(&config) => options?,
        () = shutdown.received() => return Ok(ExitCode::SUCCESS),
        () = lifeline.ended() => return Ok(ExitCode::FAILURE),
    };
    let runtime = runtimes::open(&config, &options.agent_id, &options.data, lifeline).await?;
    let stop = CancellationToken::new();
    let machine_shutdown = options.machine_shutdown.clone();
    let mut agent = std::pin::pin!(regent_agent::run(options, runtime, stop.clone()));
    tokio::select! {
        // If both signals are pending, SIGUSR1 wins.
        biased;
        _ = machine_signal.recv() => machine_shutdown.cancel(),
        result = &mut agent => return result.map(|()| ExitCode::SUCCESS).context("the agent stopped"),
        () = shutdown.received() => stop.cancel(),
        () = lifeline.ended() => match config.runtime.unwrap_or_default() {
            // The sessions' shim processes watch the same lifeline and end on their own.
            RuntimeKind::Process => return Ok(ExitCode::FAILURE),
            // Nothing else would stop the containers.
            RuntimeKind::Docker | RuntimeKind::Kubernetes => stop.cancel(),
        },
    }
    agent
        .await
        .map(|()| ExitCode::SUCCESS)
        .context("the agent stopped")
}

async fn options(config: &AgentConfig) -> anyhow::Result<Options> {
    let agent_id = required(config.agent_id.clone(), "agent-id")?;
    let (host_timeout, shared_storage) = host_settings(config)?;
    let trust = trust(
        config.ca_file.as_ref(),
        config.cert_file.as_ref(),
        config.key_file.as_ref(),
    )?;
    let data = required(config.data.clone(), "data")?;
    let labels = labels(&config.labels)?;
    let sources = credentials::Sources {
        agent: &agent_id,
        servers: config.servers.as_deref(),
        trust,
        data: Some(&data),
        token: config.token.as_deref(),
        token_file: config.token_file.as_deref(),
        join_token_file: config.join_token_file.as_deref(),
    };
    let credentials = sources.resolve().await?;
    let (lease_ttl, release_on_disconnect) = lease_settings(config)?;
    let machine = machine_capacity(config.runtime.unwrap_or_default().into());
    Ok(Options {
        agent_id,
        servers: credentials.servers,
        trust: credentials.trust,
        token: credentials.token,
        replica: config.replica.clone(),
        lease_ttl,
        release_on_disconnect,
        data,
        platform: config
            .platform
            .clone()
            .unwrap_or_else(|| config.runtime.unwrap_or_default().as_str().to_owned()),
        region: config.region.clone().unwrap_or_default(),
        labels,
        capacity: Capacity {
            max_sessions: config.max_sessions,
            cpu: config.cpu.or(machine.cpu),
            memory: config.memory.or(machine.memory),
            gpu: gpus::capacity(config)?,
        },
        host_timeout,
        shared_storage,
        folders: folders::offered(config)?,
        allowed_networks: config.allow_network.clone(),
        disk_reserve: config.disk_reserve.map(|size| size.0),
        parallel: config.parallel,
        machine_shutdown: CancellationToken::new(),
        stop_sessions_on_exit: config.lifeline.is_some()
            && config.runtime.unwrap_or_default() != RuntimeKind::Process,
    })
}

/// Parses the values of `--label`.
pub(crate) fn labels(labels: &[String]) -> Result<BTreeMap<String, String>, UsageError> {
    let pairs = labels.iter().map(|label| {
        regent_cli::pairs::label(label)
            .map_err(|_| UsageError(format!("the label {label:?} is not KEY=VALUE")))
    });
    regent_cli::pairs::unique("--label", pairs.collect::<Result<Vec<_>, _>>()?)
}

/// Returns the host timeout and the name of the shared storage.
fn host_settings(config: &AgentConfig) -> Result<(Duration, Option<String>), UsageError> {
    let timeout = config.host_timeout.map_or(HOST_TIMEOUT, HumanDuration::duration);
    if timeout < MIN_HOST_TIMEOUT.duration() || timeout > Duration::from_millis(MAX_TTL_MS) {
        return Err(UsageError(format!(
            "host-timeout must be at least {MIN_HOST_TIMEOUT} and at most {}",
            HumanDuration(MAX_TTL_MS)
        )));
    }
    let storage = config.shared_storage.clone();
    if storage
        .as_ref()
        .is_some_and(|name| !(1..=MAX_SHARED_STORAGE_BYTES).contains(&name.len()))
    {
        return Err(UsageError(format!(
            "shared-storage must have 1 to {MAX_SHARED_STORAGE_BYTES} bytes"
        )));
    }
    Ok((timeout, storage))
}

/// Returns the TTL of the leader lease, and the delay after which a disconnected leader releases it.
fn lease_settings(config: &AgentConfig) -> Result<(Duration, Option<Duration>), UsageError> {
    let settings = [
        ("lease-ttl", config.lease_ttl),
        ("release-on-disconnect", config.release_on_disconnect),
    ];
    if config.replica.is_none()
        && let Some((key, _)) = settings.iter().find(|(_, value)| value.is_some())
    {
        return Err(UsageError(format!(
            "{key} has an effect on agents with replicas only: add --replica, or remove {key}"
        )));
    }
    let ttl = config.lease_ttl.map_or(LEASE_TTL, HumanDuration::duration);
    let min = HumanDuration(MIN_TTL_DEV_MS);
    let max = HumanDuration(MAX_TTL_MS);
    if ttl < min.duration() || ttl > max.duration() {
        return Err(UsageError(format!("lease-ttl must be between {min} and {max}")));
    }
    let release_delay = config.release_on_disconnect.map(HumanDuration::duration);
    if release_delay.is_some_and(|delay| delay >= ttl) {
        return Err(UsageError(format!(
            "release-on-disconnect must be shorter than lease-ttl ({} ms)",
            ttl.as_millis()
        )));
    }
    Ok((ttl, release_delay))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(replica: bool, ttl: Option<u64>, release: Option<u64>) -> AgentConfig {
        AgentConfig {
            replica: replica.then(|| "r1".parse().unwrap()),
            lease_ttl: ttl.map(HumanDuration),
            release_on_disconnect: release.map(HumanDuration),
            ..AgentConfig::default()
        }
    }

    #[test]
    fn lease_settings_require_a_replica_and_valid_durations() {
        let accepted = |ttl, release| lease_settings(&config(true, ttl, release)).unwrap();
        assert_eq!(accepted(None, None), (Duration::from_secs(4), None));
        assert_eq!(
            accepted(Some(100), Some(50)),
            (Duration::from_millis(100), Some(Duration::from_millis(50)))
        );
        assert!(lease_settings(&config(false, None, None)).is_ok());
        for (config, hint) in [
            (config(false, Some(4_000), None), "add --replica"),
            (config(false, None, Some(500)), "add --replica"),
            (config(true, Some(99), None), "between 100ms and 1h"),
            (config(true, Some(3_600_001), None), "between 100ms and 1h"),
            (config(true, Some(1_000), Some(1_000)), "shorter than lease-ttl"),
            (config(true, None, Some(4_000)), "shorter than lease-ttl"),
        ] {
            let error = lease_settings(&config).unwrap_err().to_string();
            assert!(error.contains(hint), "{error}");
        }
    }
}
