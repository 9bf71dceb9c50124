//! `regent debug`: collects a diagnostic bundle for bug reports.
//!
//! It must work on a failing cluster: an item that cannot be fetched is replaced by the error.
//! Invariant: all content of the bundle passes through the [`Redactor`].

mod redactor;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::StreamExt as _;
use regent_client::{Client, Consistency, EventFilter};
use regent_types::cluster::Cluster;
use serde::Serialize;
use serde_json::{Value, json};

use crate::global_options::GlobalOptions;
use crate::usage_error::UsageError;
use crate::{cluster_client, input, output, secrets, settings};
use redactor::Redactor;

/// Timeout of each request, so that a failing cluster does not block the command.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Age of the oldest event in the bundle, in revisions.
const EVENT_REVISIONS: u64 = 2_000;
const MAX_EVENTS: usize = 4_000;
/// After this time without an event, all stored events have arrived.
const EVENT_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of each log. Older lines are left out.
const LOG_TAIL_BYTES: u64 = 16 * 1024 * 1024;
/// Directory in the archive that contains all files.
const FOLDER: &str = "regent-debug";

const HELP: &str = "\
The bundle contains the status, metrics and health of each node, and the agents, open commands,
leases and recent events of the cluster. API tokens, passwords and data of sessions are removed.
Names of users, sessions and hosts are not.

Example:
  regent debug --log /var/log/regent.log --config /etc/regent/node.toml";

/// Flags of `regent debug`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct DebugArgs {
    /// File to create, or `-` for standard output [default: regent-debug-TIME.tar.gz].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Log file to include; repeatable. Only the last 16 MiB are included.
    #[arg(long = "log", value_name = "FILE")]
    logs: Vec<PathBuf>,
}

/// Collects and writes the bundle.
pub(crate) async fn run(args: DebugArgs, global: &GlobalOptions) -> anyhow::Result<()> {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |now| now.as_secs());
    let out = args
        .out
        .unwrap_or_else(|| PathBuf::from(format!("regent-debug-{now}.tar.gz")));
    let client = cluster_client::connect(global)?;
    let configuration = configuration(global.config.as_deref())?;
    let logs = args
        .logs
        .iter()
        .map(|log| tail(log))
        .collect::<Result<Vec<_>, _>>()?;
    anyhow::ensure!(
        input::is_standard(&out) || out.symlink_metadata().is_err(),
        "{} already exists: choose another name, or delete the file",
        out.display()
    );
    let mut bundle = Bundle {
        tar: tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default())),
        redactor: Redactor::new(&configuration),
        now,
    };
    bundle.json(
        "version.json",
        &json!({ "version": env!("CARGO_PKG_VERSION"), "url": client.servers().join(",") }),
    )?;
    bundle.json("configuration.json", &configuration)?;
    for (number, (path, text)) in args.logs.iter().zip(&logs).enumerate() {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        bundle.text(&format!("logs/{number}-{name}"), text)?;
    }
    add_cluster(&mut bundle, &client, global).await?;
    let archive = bundle.tar.into_inner()?.finish()?;
    let warning = "it contains names of users, sessions and hosts: review it before you send it";
    if input::is_standard(&out) {
        output::bytes(&archive)?;
        output::note(warning);
    } else {
        let persisted = secrets::stage(&out, &archive, secrets::PRIVATE)?.persist_noclobber(&out);
        persisted
            .map_err(|error| error.error)
            .with_context(|| format!("cannot write {}", out.display()))?;
        output::line(format!("wrote {}; {warning}", out.display()))?;
    }
    Ok(())
}

/// Adds everything that the cluster and its nodes report.
async fn add_cluster(bundle: &mut Bundle, client: &Client, global: &GlobalOptions) -> anyhow::Result<()> {
    let client = client
        .with_timeout(REQUEST_TIMEOUT)
        .with_consistency(Consistency::Stale);
    let cluster = client.cluster().await;
    if let Err(error) = &cluster {
        output::note(&format!(
            "the bundle lacks the status of the cluster; check --url and the token: {error}"
        ));
    }
    bundle.json("cluster.json", &value_or_error(&cluster))?;
    for (name, url) in nodes(&client, cluster.as_ref().ok()) {
        let node = cluster_client::connect_to(&url, global)?;
        for (file, path) in [
            ("cluster.json", "/api/v1/cluster"),
            ("version.json", "/version"),
            ("readyz.json", "/readyz"),
            ("health.json", "/health"),
            ("metrics.txt", "/metrics"),
        ] {
            let text = match node.get_text(path).await {
                Ok((_, text)) => text,
                Err(error) => not_fetched(&error).to_string(),
            };
            bundle.text(&format!("{name}/{file}"), &text)?;
        }
    }
    bundle.json("agents.json", &value_or_error(&client.all_agents().await))?;
    let commands = client
        .all_commands(&regent_client::CommandFilter::default())
        .await;
    let relevant = commands.map(|commands| {
        let is_relevant = |status: &str| matches!(status, "pending" | "sent" | "acknowledged" | "failed");
        let relevant = commands
            .into_iter()
            .filter(|command| is_relevant(command.status.as_str()));
        relevant.collect::<Vec<_>>()
    });
    bundle.json("commands.json", &value_or_error(&relevant))?;
    bundle.json("leases.json", &value_or_error(&client.all_leases().await))?;
    let lines = events(&client).await;
    bundle.text("events.jsonl", &lines)
}

/// Returns the name and URL of each member, or of each node in `--url` if the members are unknown.
fn nodes(client: &Client, cluster: Option<&Cluster>) -> Vec<(String, String)> {
    match cluster {
        Some(cluster) => cluster
            .members
            .iter()
            .map(|member| (format!("node-{}", member.id), member.http.clone()))
            .collect(),
        None => (0..)
            .zip(client.servers())
            .map(|(number, url): (u32, String)| (format!("server-{number}"), url))
            .collect(),
    }
}

/// Returns recent events as JSON lines.
async fn events(client: &Client) -> String {
    let Ok(Some(last)) = client.index().await else {
        return not_fetched(&"no node returned its current revision").to_string();
    };
    let after = format!("{}.0", last.0.saturating_sub(EVENT_REVISIONS));
    let mut stream = client.events(EventFilter {
        after: Some(after),
        kinds: Vec::new(),
    });
    let mut lines = String::new();
    for _ in 0..MAX_EVENTS {
        // The first event includes the time to connect.
        let timeout = if lines.is_empty() {
            REQUEST_TIMEOUT
        } else {
            EVENT_IDLE_TIMEOUT
        };
        let event = match tokio::time::timeout(timeout, stream.next()).await {
            Ok(Some(Ok(event))) => event,
            Ok(Some(Err(error))) => {
                lines.push_str(&not_fetched(&error).to_string());
                lines.push('\n');
                break;
            }
            Ok(None) | Err(_) => break,
        };
        let mut event = serde_json::to_value(event).unwrap_or_default();
        Redactor::redact_fields(&mut event);
        lines.push_str(&event.to_string());
        lines.push('\n');
    }
    if lines.is_empty() {
        not_fetched(&"no events received").to_string()
    } else {
        lines
    }
}

/// The archive that is being written. Redacts all content.
struct Bundle {
    tar: tar::Builder<GzEncoder<Vec<u8>>>,
    redactor: Redactor,
    /// Modification time of all files, in seconds since 1970.
    now: u64,
}

impl Bundle {
    fn json(&mut self, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
        let mut value = serde_json::to_value(value)?;
        Redactor::redact_fields(&mut value);
        self.text(name, &format!("{value:#}\n"))
    }

    fn text(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        let text = self.redactor.redact_text(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.now);
        self.tar
            .append_data(&mut header, format!("{FOLDER}/{name}"), text.as_bytes())?;
        Ok(())
    }
}

fn value_or_error<T: Serialize>(result: &Result<T, regent_client::Error>) -> Value {
    match result {
        Ok(value) => serde_json::to_value(value).unwrap_or_default(),
        Err(error) => not_fetched(error),
    }
}

/// Returns the JSON that replaces an item that could not be fetched.
fn not_fetched(error: &impl std::fmt::Display) -> Value {
    json!({ "notFetched": error.to_string() })
}

/// Returns the content of the configuration file and all `REGENT_*` environment variables.
fn configuration(file: Option<&Path>) -> anyhow::Result<Value> {
    let settings: Value = match file {
        None => Value::Null,
        Some(file) => settings::read_unchecked(file)?,
    };
    let variables: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("REGENT_"))
        .map(|(name, value)| {
            (
                name["REGENT_".len()..].to_ascii_lowercase().replace('_', "-"),
                value,
            )
        })
        .collect();
    Ok(json!({ "file": settings, "variables": variables }))
}

/// Returns the end of a log file, [`LOG_TAIL_BYTES`] at most.
fn tail(path: &Path) -> anyhow::Result<String> {
    let read = || -> std::io::Result<Vec<u8>> {
        if !path.is_file() {
            let mut all = Vec::new();
            input::open(path)?.read_to_end(&mut all)?;
            let limit = usize::try_from(LOG_TAIL_BYTES).unwrap_or(usize::MAX);
            return Ok(all.split_off(all.len().saturating_sub(limit)));
        }
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut tail = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
        Ok(tail)
    };
    let tail = read().map_err(|error| UsageError(format!("cannot read log {}: {error}", path.display())))?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}
