//! Starts and stops the shipped units. With `--dir`, tells the operator how to do that instead.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use regent_types::agent::AgentStatus;

use super::layout::Layout;
use crate::server::first_start;
use crate::{cluster_client, output};

pub(super) const NODE: &str = "regent.service";
pub(super) const AGENT: &str = "regent-agent@one.service";
const ALL_AGENTS: &str = "regent-agent@*.service";
/// Stands for all replicas in `systemctl disable`, which takes no pattern.
const AGENT_TEMPLATE: &str = "regent-agent@.service";
/// Lets the agent use the socket of Docker.
const DOCKER_DROP_IN: &str = "/etc/systemd/system/regent-agent@.service.d/regent-docker.conf";

/// Time for the first start, in which a new node copies the whole state.
const START_TIMEOUT: Duration = Duration::from_mins(3);
/// Time for the sessions to end, and for their last saves. The files stay on the machine in any case.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Runs `systemctl`, and returns its output.
pub(super) fn control(arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
    let output = Command::new("systemctl")
        .args(arguments)
        .output()
        .context("cannot run systemctl")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`systemctl {}` failed: {}",
        arguments.join(" "),
        errors.trim()
    );
    Ok(output.stdout)
}

/// Adds the agent to the group `docker`.
pub(super) fn allow_docker(layout: &Layout) -> anyhow::Result<()> {
    if layout.dir.is_some() {
        return Ok(());
    }
    std::fs::create_dir_all(Path::new(DOCKER_DROP_IN).with_file_name(""))?;
    std::fs::write(DOCKER_DROP_IN, "[Service]\nSupplementaryGroups=docker\n")?;
    control(&["daemon-reload"]).map(drop)
}

/// Starts the services that have settings, and waits until the node votes and the agent is online.
pub(super) async fn start(layout: &Layout) -> anyhow::Result<()> {
    if layout.dir.is_some() {
        return print_commands(layout);
    }
    let mut accepts_agents = true;
    if let Some(id) = layout.node_id()? {
        accepts_agents = start_unit(NODE, async || {
            let data = &layout.node_data.path;
            let cluster = cluster_client::connect_as_root(data)?.cluster().await?;
            ensure!(
                !first_start::is_pending(data),
                "the node has not completed its first start"
            );
            ensure!(
                cluster
                    .members
                    .iter()
                    .any(|member| member.id == id && member.voter),
                "the node does not vote"
            );
            Ok(cluster.leases_frozen_until.is_none())
        })
        .await?;
    }
    if let Some(id) = layout.agent_id()? {
        let client = layout.connect_as_agent()?;
        start_unit(AGENT, async || {
            // A restored cluster can refuse all agents for an hour.
            ensure!(
                !accepts_agents || client.agent(&id).await?.status == AgentStatus::Online,
                "the agent is offline"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn start_unit<T>(unit: &str, check: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    output::note(&format!("starting {unit}"));
    control(&["enable", "--now", "--no-block", unit])?;
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let result = check().await;
        if result.is_ok() || Instant::now() > deadline {
            return result.with_context(|| {
                format!("{unit} does not work yet; read `journalctl -u {unit}`, and repeat this command")
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_commands(layout: &Layout) -> anyhow::Result<()> {
    output::line("Wrote the settings. Start and keep running:")?;
    for (command, file) in [("server", layout.node_file()), ("agent run", layout.agent_file())] {
        if file.exists() {
            output::line(format!("    regent {command} --config {}", file.display()))?;
        }
    }
    Ok(())
}

/// Stops the sessions, the node and all replicas of the agent, also for the next boot.
pub(super) async fn stop(layout: &Layout) -> anyhow::Result<()> {
    if layout.dir.is_some() {
        return Ok(());
    }
    output::note("stopping the sessions and the services");
    control(&["disable", AGENT_TEMPLATE, NODE])?;
    if !stop_sessions().await? && Path::new(DOCKER_DROP_IN).exists() {
        output::note("warning: containers of sessions may still run; stop those that `docker ps` lists");
    }
    control(&["stop", "--no-block", ALL_AGENTS])?;
    // Ends an agent that waits for a lost cluster, and the sandboxes of one that did not run. Fails if there are no processes.
    let _ = control(&["kill", "--signal", "KILL", ALL_AGENTS]);
    control(&["stop", ALL_AGENTS, NODE])?;
    let _ = control(&["reset-failed", ALL_AGENTS, NODE]);
    // Access to Docker equals root, and the next agent may not need it.
    if std::fs::remove_file(DOCKER_DROP_IN).is_ok() {
        control(&["daemon-reload"])?;
    }
    Ok(())
}

/// Lets the agent stop its sessions and save their homes, as before a reboot. Returns false if it has not finished that.
async fn stop_sessions() -> anyhow::Result<bool> {
    let replicas = main_processes()?;
    if replicas.is_empty() {
        return Ok(false);
    }
    // Fails if one of the units has no process, but still signals the others.
    let _ = control(&["kill", "--kill-who", "main", "--signal", "USR1", ALL_AGENTS]);
    let deadline = Instant::now() + SESSIONS_TIMEOUT;
    while Instant::now() < deadline {
        if main_processes()?.is_disjoint(&replicas) {
            return Ok(true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

/// Returns the process ids of the replicas that run.
fn main_processes() -> anyhow::Result<BTreeSet<NonZeroU32>> {
    let output = control(&["show", "--property", "MainPID", "--value", ALL_AGENTS])?;
    Ok(String::from_utf8_lossy(&output)
        .lines()
        .flat_map(str::parse)
        .collect())
}
