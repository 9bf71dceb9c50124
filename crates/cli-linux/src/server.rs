//! `regent server`: runs a node until it receives a shutdown signal or fails.

pub(crate) mod advertise;
pub(crate) mod config;
pub(crate) mod first_start;
mod join;
mod node_id;
mod service_manager;
mod tls;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use regent_server::{
    BackupSchedule, Credentials, Limits, Options, Server, SessionDomain, SnapshotPolicy, TrustedProxies,
    has_log, key_files,
};
use regent_types::NodeId;
use regent_types::duration::HumanDuration;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::lifeline::Lifeline;
use crate::machine::identity::{refuse_copied_node, watch_for_original};
use crate::machine::options::is_own_address;
use crate::secrets;
use crate::settings::required;
use crate::shutdown_signals::ShutdownSignals;
use crate::usage_error::UsageError;
use config::ServerConfig;

/// Minimum length of the cluster secret, so that it cannot be guessed.
const MIN_SECRET_LENGTH: usize = 16;
/// Default of `--heartbeat`.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Default of `--stale-after`.
const STALE_TIMEOUT: Duration = Duration::from_secs(30);
/// Default of `--backup-interval`.
const BACKUP_INTERVAL: Duration = Duration::from_hours(1);
/// Default of `--backup-keep`: the backups of one day.
const BACKUPS_KEPT: u32 = 24;

/// Runs the node.
pub(crate) async fn run(mut config: ServerConfig) -> anyhow::Result<ExitCode> {
    let mut shutdown = ShutdownSignals::new()?;
    // Install this handler early: without it, SIGHUP would kill the process.
    let hangup = signal(SignalKind::hangup())?;
    #[cfg(feature = "testing")]
    seed_fault()?;
    let lifeline = Lifeline::parse(config.lifeline.as_deref())?;
    config.issues_certificate = tls::issues_certificate(&config)?;
    service_manager::limit_the_wait_of_a_boot();
    let join = async {
        if config.issues_certificate {
            join::with_keyring(&config).await.map(|()| None)
        } else {
            join::run(&config).await
        }
    };
    let joined = tokio::select! {
        joined = join => joined?,
        () = shutdown.received() => return Ok(ExitCode::SUCCESS),
        () = lifeline.ended() => return Ok(ExitCode::FAILURE),
    };
    let options = options(&config, joined)?;
    let node = options.node;
    let data = options.data.clone();
    let tls = options.tls.clone();
    if cfg!(debug_assertions) && !config.dev {
        tracing::warn!(
            "this is a debug build, which is several times slower; for installations and measurements, build with `--profile dist --features full`"
        );
    }
    raise_open_file_limit();
    let start = async {
        let copy_check = refuse_copied_node(&data, node).await?;
        anyhow::ensure!(
            is_own_address(options.peer.ip()),
            "node {node} cannot listen on {}, because this machine does not have that address. If it has moved, run `sudo regent \
             init --address ADDRESS`; without `regent init`, correct --http and --peer",
            options.peer
        );
        let server = Server::start(options)
            .await
            .with_context(|| format!("node {node} cannot start"))?;
        anyhow::Ok((server, copy_check))
    };
    let (server, copy_check) = tokio::select! {
        started = start => started?,
        () = shutdown.received() => return Ok(ExitCode::SUCCESS),
        () = lifeline.ended() => return Ok(ExitCode::FAILURE),
    };
    let failure = tokio::select! {
        never = reload_certificates_on_hangup(hangup, tls) => match never {},
        never = notify_when_ready(&server, &data) => match never {},
        never = service_manager::show_status(&server) => match never {},
        // Possible before the node is ready: a node that was removed while it was down fails immediately.
        reason = server.failed() => Some(reason),
        // No graceful shutdown, in which the copy would speak for its original.
        refusal = watch_for_original(&data, node, copy_check) => return Err(refusal),
        () = shutdown.received() => None,
        // `regent dev` was killed. Exit without a graceful shutdown.
        () = lifeline.ended() => return Ok(ExitCode::FAILURE),
    };
    service_manager::notify_stopping();
    server.shutdown().await;
    match failure {
        None => Ok(ExitCode::SUCCESS),
        Some(reason) => Err(anyhow::anyhow!("node {node} stopped: {reason}")),
    }
}

/// Reads a secret that only the first start needs. Its file may be missing on later starts.
fn read_bootstrap_secret(file: Option<&Path>, config: &ServerConfig) -> anyhow::Result<Option<String>> {
    let has_started_before = config.data.as_deref().is_some_and(has_log);
    match file {
        Some(file) if has_started_before && !file.exists() => Ok(None),
        file => file.map(secrets::read).transpose(),
    }
}

/// Notifies the service manager once the node serves requests.
async fn notify_when_ready(server: &Server, data: &Path) -> ! {
    server.ready().await;
    first_start::complete(server, data).await;
    service_manager::notify_ready();
    std::future::pending().await
}

/// Checks for renewed certificates on each SIGHUP, without waiting for the next periodic check.
async fn reload_certificates_on_hangup(mut hangup: Signal, tls: Option<Arc<Credentials>>) -> ! {
    while hangup.recv().await.is_some() {
        if let Some(credentials) = &tls {
            credentials.reload_now();
        } else {
            tracing::info!("received SIGHUP, but this node runs without TLS; nothing to reload");
        }
    }
    std::future::pending().await
}

/// Enables the fault that `REGENT_TEST_FAULT` names, to prove that a test detects it. `REGENT_TEST_NEXT_VERSION` makes
/// this process behave like the next version of Regent, for upgrade tests. `REGENT_TEST_TIME_LAPSE` lets weeks pass.
#[cfg(feature = "testing")]
fn seed_fault() -> anyhow::Result<()> {
    if let Ok(name) = std::env::var("REGENT_TEST_FAULT") {
        regent_server::faults::seed(name.parse().map_err(UsageError)?);
        tracing::warn!(fault = name, "test fault enabled");
    }
    if std::env::var_os("REGENT_TEST_TIME_LAPSE").is_some() {
        regent_server::faults::start_time_lapse();
    }
    if std::env::var_os("REGENT_TEST_NEXT_VERSION").is_some() {
        regent_server::be_next_version();
    }
    Ok(())
}

/// Raises the soft limit on open files to the hard limit. A node opens a file for each connection, up to 50,000, and the
/// usual soft limit is 1,024. The node accepts fewer connections if the hard limit is low.
pub(crate) fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::warn!(%error, "failed to raise the limit on open files; accepting fewer connections");
    }
}

/// Converts the configuration. `joined` is the file with the cluster secret on a node that joined its cluster.
fn options(config: &ServerConfig, joined: Option<PathBuf>) -> anyhow::Result<Options> {
    let node = required(config.node_id, "node-id")?;
    let data = required(config.data.clone(), "data")?;
    secrets::check_folder(&data)?;
    let http = required(config.http, "http")?;
    let peer = required(config.peer, "peer")?;
    let members = if joined.is_some() || config.issues_certificate {
        config.members.clone().unwrap_or_default()
    } else {
        let hint = "if `regent init` or `regent join` has set this node up, its data is lost: see `regent join --help`";
        required(config.members.clone(), "members").map_err(|error| UsageError(format!("{error}; {hint}")))?
    };
    if !members.0.is_empty() && !members.0.contains_key(&node.0) {
        return Err(UsageError(format!(
            "node {node} is missing in the list of members {:?}: add it, or correct --node-id",
            members.0
        ))
        .into());
    }
    let secret = cluster_secret(config, joined)?;
    let heartbeat = config
        .heartbeat
        .map_or(HEARTBEAT_INTERVAL, HumanDuration::duration);
    let stale_after = config.stale_after.map_or(STALE_TIMEOUT, HumanDuration::duration);
    if heartbeat.is_zero() || stale_after < heartbeat * 3 {
        return Err(UsageError(format!(
            "stale-after ({stale_after:?}) must be at least three times heartbeat ({heartbeat:?}), so that an agent stays \
             online when a heartbeat is lost"
        ))
        .into());
    }
    let tls = if config.issues_certificate {
        Some(tls::issue(config, node)?)
    } else {
        tls::load(config, node)?
    };
    Ok(Options {
        node,
        data,
        http,
        peer,
        advertise_http: config.advertised_http(http)?,
        advertise_peer: config.advertised_peer(peer)?,
        members: members
            .0
            .into_iter()
            .map(|(id, address)| (NodeId(id), address))
            .collect(),
        secret: secret.into_bytes(),
        election_timeout: config
            .election_timeout
            .map_or(regent_server::DEFAULT_ELECTION_TIMEOUT, HumanDuration::duration),
        heartbeat,
        stale_after,
        bootstrap_token: read_bootstrap_secret(config.bootstrap_token_file.as_deref(), config)?,
        admin_password: read_bootstrap_secret(config.bootstrap_password_file.as_deref(), config)?,
        dev: config.dev,
        snapshots: config
            .raft_snapshot_every
            .map_or_else(SnapshotPolicy::default, |entries| {
                SnapshotPolicy::every(entries.get())
            }),
        home_store: config.home_store.clone(),
        audit_log: config.audit_log.clone(),
        backups: backup_schedule(config)?,
        limits: Limits {
            connections_per_address: config.connections_per_address,
            requests_per_second: config
                .requests_per_second
                .unwrap_or(Limits::default().requests_per_second),
            ..Limits::default()
        },
        trusted_proxies: trusted_proxies(config)?,
        session_domain: session_domain(config)?,
        console_url: config.console_url.clone(),
        browser_address: config.browser_address,
        dns_hook: config.dns_hook.clone(),
        console: regent_console::FILES,
        memory: None,
        sockets: None,
        tls,
        http_listener: None,
        peer_listener: None,
    })
}

fn cluster_secret(config: &ServerConfig, joined: Option<PathBuf>) -> anyhow::Result<String> {
    if config.issues_certificate {
        return Ok(key_files::NO_CLUSTER_SECRET.to_owned());
    }
    let secret_path = required(
        config.cluster_secret_file.clone().or(joined),
        "cluster-secret-file",
    )?;
    let secret = secrets::read(&secret_path)?;
    if secret.len() < MIN_SECRET_LENGTH {
        return Err(UsageError(format!(
            "the cluster secret in {} has {} characters: use at least {MIN_SECRET_LENGTH}",
            secret_path.display(),
            secret.len()
        ))
        .into());
    }
    Ok(secret)
}

fn trusted_proxies(config: &ServerConfig) -> Result<TrustedProxies, UsageError> {
    let networks = config.trusted_proxies.as_deref().unwrap_or_default();
    networks
        .parse()
        .map_err(|error| UsageError(format!("trusted-proxies: {error}")))
}

fn session_domain(config: &ServerConfig) -> Result<Option<SessionDomain>, UsageError> {
    let domain = config.session_domain.as_deref().map(str::parse).transpose();
    domain.map_err(|error| UsageError(format!("session-domain: {error}")))
}

/// Returns the schedule of automatic backups. Rejects settings that have no effect without `backup-dir`.
fn backup_schedule(config: &ServerConfig) -> anyhow::Result<Option<BackupSchedule>> {
    let Some(folder) = config.backup_dir.clone() else {
        return match (config.backup_interval, config.backup_keep) {
            (None, None) => Ok(None),
            _ => Err(UsageError(
                "backup-interval and backup-keep have no effect without backup-dir: add --backup-dir"
                    .to_owned(),
            )
            .into()),
        };
    };
    let keep = config.backup_keep.map_or(BACKUPS_KEPT, std::num::NonZeroU32::get);
    Ok(Some(BackupSchedule {
        folder,
        every: config
            .backup_interval
            .map_or(BACKUP_INTERVAL, HumanDuration::duration),
        keep: usize::try_from(keep).unwrap_or(usize::MAX),
    }))
}
