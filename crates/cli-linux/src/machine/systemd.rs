//! Adapts, starts and stops the shipped units. With `--dir`, tells the operator how to start the services instead.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::num::NonZeroU32;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail, ensure};
use regent_linux::files;
use regent_types::agent::AgentStatus;

use super::layout::{Folder, Layout, Owner};
use super::options::AgentRuntime;
use crate::server::first_start;
use crate::{cluster_client, output};

const NODE: &str = "regent.service";
const AGENT: &str = "regent-agent@one.service";
const ALL_AGENTS: &str = "regent-agent@*.service";
/// Stands for all replicas in `systemctl disable`, which takes no pattern.
const AGENT_TEMPLATE: &str = "regent-agent@.service";
/// Setting that lets the agent use the socket of Docker.
const DOCKER_GROUP: &str = "SupplementaryGroups=docker";

/// Time after which a wait names its reason.
const PROGRESS_DELAY: Duration = Duration::from_secs(8);
/// Number of lines of the journal that an error shows.
const JOURNAL_LINES: usize = 8;
/// Time for the first start, in which a new node copies the whole state.
const START_TIMEOUT: Duration = Duration::from_mins(3);
/// Time for the sessions to end, and for their last saves. The files stay on the machine in any case.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// One of the two services of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Node,
    Agent,
}

/// Folders that systemd creates for a unit.
struct ManagedFolders {
    setting: &'static str,
    mode: &'static str,
    parent: &'static str,
    names: &'static [&'static str],
}

impl Unit {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Node => NODE,
            Self::Agent => AGENT,
        }
    }

    /// Returns the folders to which the service writes.
    pub(super) fn folders(self) -> impl Iterator<Item = PathBuf> {
        let paths_of = |managed: &'static ManagedFolders| {
            managed
                .names
                .iter()
                .map(|name| Path::new(managed.parent).join(name))
        };
        self.managed_folders().iter().flat_map(paths_of)
    }

    /// Repeats the settings of the shipped unit.
    fn managed_folders(self) -> &'static [ManagedFolders] {
        match self {
            Self::Node => &[
                ManagedFolders {
                    setting: "StateDirectory",
                    mode: "0700",
                    parent: "/var/lib",
                    names: &["regent", "regent-homes", "regent-backups"],
                },
                ManagedFolders {
                    setting: "LogsDirectory",
                    mode: "0750",
                    parent: "/var/log",
                    names: &["regent"],
                },
            ],
            Self::Agent => &[ManagedFolders {
                setting: "StateDirectory",
                mode: "0700",
                parent: "/var/lib",
                names: &["regent-agent"],
            }],
        }
    }

    fn user(self) -> &'static str {
        match self {
            Self::Node => "regent",
            Self::Agent => "regent-agent",
        }
    }

    /// Returns the drop-in that [`adapt`] writes. That of the agent applies to all replicas.
    fn drop_in(self) -> PathBuf {
        let unit = match self {
            Self::Node => NODE,
            Self::Agent => AGENT_TEMPLATE,
        };
        format!("/etc/systemd/system/{unit}.d/regent-machine.conf").into()
    }
}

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

/// Returns a property of a unit.
pub(super) fn property(unit: &str, name: &str) -> anyhow::Result<String> {
    let output = control(&["show", "--value", "--property", name, unit])?;
    Ok(String::from_utf8_lossy(&output).trim().to_owned())
}

/// Returns the end of a unit's journal, indented, and without repeated lines.
pub(super) fn last_lines(unit: &str, since: SystemTime) -> String {
    // Waits until the journal has all earlier lines.
    let _ = Command::new("journalctl").arg("--sync").output();
    let seconds = since
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let output = Command::new("journalctl")
        .args(["--unit", unit, "--output", "cat", "--quiet"])
        .arg(format!("--since=@{seconds}"))
        .output();
    let text = output.map_or_default(|output| output.stdout);
    let text = String::from_utf8_lossy(&text);
    // An older systemd repeats its warnings about the unit at each query.
    let mut seen = BTreeSet::new();
    let distinct = text.lines().filter(|line| seen.insert(*line));
    let lines: Vec<_> = distinct.map(|line| format!("    {line}")).collect();
    lines[lines.len().saturating_sub(JOURNAL_LINES)..].join("\n")
}

/// Writes the drop-ins of the services that have settings. Stops a service if its drop-in changes.
pub(super) fn adapt(layout: &Layout) -> anyhow::Result<()> {
    for unit in units_of(layout) {
        let runtime = match unit {
            Unit::Agent => layout.agent_runtime()?,
            Unit::Node => None,
        };
        write_drop_in(unit, &machine_settings(unit, runtime)?)?;
    }
    Ok(())
}

/// Returns the services that have settings.
pub(super) fn units_of(layout: &Layout) -> impl Iterator<Item = Unit> {
    let files = [
        (Unit::Node, layout.node_file()),
        (Unit::Agent, layout.agent_file()),
    ];
    files
        .into_iter()
        .filter_map(|(unit, file)| file.exists().then_some(unit))
}

/// Returns the text of a unit with all drop-ins, as it will be after [`adapt`].
pub(super) fn adapted_text(unit: Unit, runtime: Option<AgentRuntime>) -> anyhow::Result<String> {
    let current = String::from_utf8(control(&["cat", unit.name()])?)?;
    // A comment with its path precedes each file.
    let own_header = format!("# {}", unit.drop_in().display());
    let mut is_own = false;
    let mut text = String::new();
    for line in current.lines() {
        if line.starts_with("# /") {
            is_own = line == own_header;
        }
        if !is_own {
            writeln!(text, "{line}")?;
        }
    }
    Ok(text + &machine_settings(unit, runtime)?)
}

/// Returns the settings that a unit needs for Docker, and for folders that are links to another disk. Prepares those folders.
fn machine_settings(unit: Unit, runtime: Option<AgentRuntime>) -> anyhow::Result<String> {
    let mut settings = String::new();
    // systemd refuses to start a unit with an unknown group. Without the group, the checks report that Docker is missing.
    if runtime == Some(AgentRuntime::Docker) && has_group("docker") {
        writeln!(settings, "[Service]\n{DOCKER_GROUP}")?;
    }
    for ManagedFolders {
        setting,
        mode,
        parent,
        names,
    } in unit.managed_folders()
    {
        // systemd refuses a link in these settings, so this function takes over its work for such a folder.
        let (links, plain): (Vec<&str>, Vec<&str>) = names
            .iter()
            .partition(|name| Path::new(parent).join(name).is_symlink());
        if !links.is_empty() {
            // The empty assignment also resets the mode.
            let plain = plain.join(" ");
            writeln!(
                settings,
                "[Service]\n{setting}=\n{setting}={plain}\n{setting}Mode={mode}"
            )?;
        }
        for name in links {
            let target = prepare_link_target(&Path::new(parent).join(name), unit)?;
            writeln!(
                settings,
                "[Unit]\nRequiresMountsFor={target}\n[Service]\nReadWritePaths={target}"
            )?;
        }
    }
    Ok(settings)
}

fn has_group(name: &str) -> bool {
    let lookup = Command::new("getent").args(["group", name]).output();
    lookup.is_ok_and(|output| output.status.success())
}

/// Gives the folder behind a link to the service. Returns its path.
fn prepare_link_target(link: &Path, unit: Unit) -> anyhow::Result<String> {
    let target = link.canonicalize().with_context(|| {
        format!(
            "{} is a link to a missing folder: mount its disk, or create that folder",
            link.display()
        )
    })?;
    // Otherwise the user of the service could put a link in the place of its folder, and get any empty one from this command.
    let named = link.with_file_name("").join(fs::read_link(link)?);
    ensure!(
        !named.is_symlink(),
        "{} leads to another link: link it to {} directly",
        link.display(),
        target.display()
    );
    for parent in named.ancestors().skip(1).chain(target.ancestors().skip(1)) {
        let stat = fs::metadata(parent)?;
        let writers = if stat.gid() == 0 { 0o002 } else { 0o022 };
        ensure!(
            stat.uid() == 0 && stat.mode() & writers == 0,
            "other users than root can change {}, and so redirect {}: correct its owner or mode, or use another folder",
            parent.display(),
            link.display()
        );
    }

    let path = target.display().to_string();
    ensure!(
        path.chars()
            .all(|c| c.is_ascii_alphanumeric() || "/._-+:@".contains(c)),
        "a unit cannot name {path:?}: link {} to a path without spaces and special characters",
        link.display()
    );
    let folder = Folder {
        path: target,
        owner: Some(Owner::named(unit.user())?),
    };
    folder.adopt()?;
    Ok(path)
}

/// Replaces the drop-in of a unit, or removes it if there are no settings.
fn write_drop_in(unit: Unit, settings: &str) -> anyhow::Result<()> {
    let file = unit.drop_in();
    if fs::read_to_string(&file).unwrap_or_default() == settings {
        return Ok(());
    }
    // Stop first, so that a repeat after an interruption cannot leave the service running with old settings.
    stop_unit(unit)?;
    if settings.is_empty() {
        fs::remove_file(&file)?;
    } else {
        fs::create_dir_all(file.with_file_name(""))?;
        files::write_synced(&file, settings.as_bytes())?;
        fs::set_permissions(&file, Permissions::from_mode(0o644))?;
    }
    control(&["daemon-reload"]).map(drop)
}

/// Starts the services that have settings, and waits until the node votes and the agent is online.
pub(super) async fn start(layout: &Layout) -> anyhow::Result<()> {
    if layout.dir.is_some() {
        return print_commands(layout);
    }
    adapt(layout)?;
    let mut accepts_agents = true;
    if let Some(id) = layout.node_id()? {
        accepts_agents = start_unit(Unit::Node, async || {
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
                    .any(|member| member.id == id && member.voter && member.reachable),
                "the node does not vote yet"
            );
            Ok(cluster.leases_frozen_until.is_none())
        })
        .await?;
    }
    if let Some(id) = layout.agent_id()? {
        let client = layout.connect_as_agent()?;
        start_unit(Unit::Agent, async || {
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

/// Starts a unit, and repeats a check until it passes. Ends at the first failure of the unit.
pub(super) async fn start_unit<T>(
    unit: Unit,
    check: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let name = unit.name();
    let since = SystemTime::now();
    enable(unit)?;
    let failure = async {
        while !has_failed(unit)? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(anyhow!(
            "{name} has failed. Remove the cause, and repeat this command:\n{}",
            last_lines(name, since)
        ))
    };
    let success = async {
        let began = Instant::now();
        let mut shown = String::new();
        loop {
            let reason = match check().await {
                Ok(result) => return Ok(result),
                Err(error) => format!("{error:#}"),
            };
            if began.elapsed() > START_TIMEOUT {
                bail!(
                    "{name} does not work yet ({reason}). Remove the cause, and repeat this command:\n{}",
                    last_lines(name, since)
                );
            }
            if began.elapsed() > PROGRESS_DELAY && reason != shown {
                output::note(&format!("waiting for {name}: {reason}"));
                shown = reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        result = failure => result,
        result = success => result,
    }
}

/// Starts a unit, also at each boot. Does not wait for it.
pub(super) fn enable(unit: Unit) -> anyhow::Result<()> {
    if is_in_service(unit)? {
        return Ok(());
    }
    output::note(&format!("starting {}", unit.name()));
    // An earlier failure must not count as one of this start.
    if has_failed(unit)? {
        stop_unit(unit)?;
        let _ = control(&["reset-failed", unit.name()]);
    }
    control(&["enable", "--now", "--no-block", unit.name()]).map(drop)
}

/// Returns true if a unit is enabled, and runs or is about to. A node can count as starting until it has a quorum.
pub(super) fn is_in_service(unit: Unit) -> anyhow::Result<bool> {
    let name = unit.name();
    let has_process = property(name, "MainPID")? != "0";
    let is_queued = !property(name, "Job")?.is_empty();
    Ok(property(name, "UnitFileState")? == "enabled" && (has_process || is_queued) && !has_failed(unit)?)
}

fn has_failed(unit: Unit) -> anyhow::Result<bool> {
    let state = property(unit.name(), "SubState")?;
    Ok(state == "failed" || state.contains("auto-restart"))
}

/// Stops a unit. The sessions of an agent keep running.
pub(super) fn stop_unit(unit: Unit) -> anyhow::Result<()> {
    control(&["stop", unit.name()]).map(drop)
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
    let has_docker = fs::read_to_string(Unit::Agent.drop_in()).is_ok_and(|text| text.contains(DOCKER_GROUP));
    if !stop_sessions().await? && has_docker {
        output::note("warning: containers of sessions may still run; stop those that `docker ps` lists");
    }
    control(&["stop", "--no-block", ALL_AGENTS])?;
    // Ends an agent that waits for a lost cluster, and the sandboxes of one that did not run. Fails if there are no processes.
    let _ = control(&["kill", "--signal", "KILL", ALL_AGENTS]);
    control(&["stop", ALL_AGENTS, NODE])?;
    let _ = control(&["reset-failed", ALL_AGENTS, NODE]);
    // Access to Docker equals root, and the next agent may not need it.
    write_drop_in(Unit::Agent, "")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_are_those_of_the_shipped_units() {
        for (unit, text) in [
            (
                Unit::Node,
                include_str!("../../../../deploy/systemd/regent.service"),
            ),
            (
                Unit::Agent,
                include_str!("../../../../deploy/systemd/regent-agent@.service"),
            ),
        ] {
            let managed = unit.managed_folders();
            assert_eq!(text.matches("Directory=").count(), managed.len());
            for ManagedFolders {
                setting, mode, names, ..
            } in managed
            {
                let lines = format!("{setting}={}\n{setting}Mode={mode}\n", names.join(" "));
                assert!(text.contains(&lines), "{lines}");
            }
        }
    }
}
