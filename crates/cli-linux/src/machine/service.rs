//! Checks a machine from inside a service. A service has another user, environment and view of the disks than the admin's shell.
//!
//! [`inspect`] starts a temporary copy of the unit, with all its drop-ins, that runs [`main`] instead of the node or the agent. With
//! `--dir` there is no unit, so the checks run in this process.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use regent_client::Proxies;
use regent_linux::files;
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::options::AgentRuntime;
use super::systemd::{self, Unit};
use crate::output;

const DOCKER_SOCKET: &str = "/var/run/docker.sock";
const CHECK_UNIT: &str = "regent-check.service";
const REPORT_FILE: &str = "/run/regent-check.json";

/// Flags of `regent internal check-service`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServiceNeeds {
    /// Runtime of the agent.
    #[arg(long, value_enum)]
    pub(super) runtime: Option<AgentRuntime>,
    /// Folders to which the service writes.
    pub(super) folders: Vec<PathBuf>,
}

/// Findings from inside a service.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    /// Each says what is wrong, and what to do.
    pub(super) failures: Vec<String>,
    /// Variables such as `HTTPS_PROXY`.
    proxy_variables: BTreeMap<String, String>,
}

/// Returns the proxies through which this machine reaches its cluster, if it has only an agent. Nodes connect directly.
pub(super) fn proxies_of_agent(layout: &Layout) -> Proxies {
    let needs = ServiceNeeds {
        runtime: None,
        folders: Vec::new(),
    };
    // The checks of the machine report a unit that cannot start.
    let variables = inspect(layout, Unit::Agent, &needs).map(|report| report.proxy_variables);
    let variables = variables.unwrap_or_default();
    Proxies::new(|name| variables.get(name).cloned())
}

/// Runs the checks as a service. Fails with the last lines of its journal if the unit cannot start.
pub(super) fn inspect(layout: &Layout, unit: Unit, needs: &ServiceNeeds) -> anyhow::Result<Report> {
    if layout.dir.is_some() {
        return Ok(check(needs));
    }
    let file = Path::new("/run/systemd/system").join(CHECK_UNIT);
    std::fs::write(&file, copy_of_unit(unit, needs)?)?;
    let _ = std::fs::remove_file(REPORT_FILE);
    systemd::control(&["daemon-reload"])?;
    let since = std::time::SystemTime::now();
    let started = systemd::control(&["start", CHECK_UNIT]);

    let report = std::fs::read(REPORT_FILE);
    let _ = std::fs::remove_file(REPORT_FILE);
    let _ = std::fs::remove_file(&file);
    let _ = systemd::control(&["reset-failed", CHECK_UNIT]);
    anyhow::ensure!(
        started.is_ok(),
        "{} cannot start:\n{}",
        unit.name(),
        systemd::last_lines(CHECK_UNIT, since)
    );
    serde_json::from_slice(&report?).context("the checks of the service have given no result")
}

fn copy_of_unit(unit: Unit, needs: &ServiceNeeds) -> anyhow::Result<String> {
    let original = systemd::adapted_text(unit, needs.runtime)?;
    // The copy must neither wait for a node that has no quorum, nor raise an alarm.
    let lines = original
        .lines()
        .filter(|line| !line.starts_with("After=") && !line.starts_with("OnFailure="));

    // systemd prints the command as `{ path=/usr/bin/regent ; ... }`.
    let command = systemd::property(unit.name(), "ExecStart")?;
    let program = command
        .split_whitespace()
        .find_map(|word| word.strip_prefix("path="));
    let program = program.with_context(|| format!("{} has no ExecStart", unit.name()))?;
    let mut arguments: Vec<_> = needs
        .folders
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    arguments.extend(
        needs
            .runtime
            .map(|runtime| format!("--runtime={}", runtime.name())),
    );
    Ok(format!(
        "{}
[Service]
Type=oneshot
Restart=no
ExecStart=
ExecStart={program} internal check-service {}
ExecStop=
TimeoutStartSec=1min
StandardOutput=file:{REPORT_FILE}
StandardError=journal
",
        lines.collect::<Vec<_>>().join("\n"),
        arguments.join(" ")
    ))
}

/// Runs `regent internal check-service`.
pub(crate) fn main(needs: &ServiceNeeds) -> std::io::Result<()> {
    output::line(serde_json::to_string(&check(needs))?).map_err(std::io::Error::other)
}

fn check(needs: &ServiceNeeds) -> Report {
    let mut failures = Vec::new();
    for folder in &needs.folders {
        if let Err(error) = files::check_writable(folder) {
            failures.push(format!(
                "the service {error}: free some space, or let its user enter the folders above. A service cannot use /home or /tmp"
            ));
        } else if needs.runtime == Some(AgentRuntime::Process)
            && let Err(error) = files::check_executable(folder)
        {
            failures.push(error.to_string());
        }
    }
    failures.extend(match needs.runtime {
        Some(AgentRuntime::Process) => check_sandbox().err(),
        Some(AgentRuntime::Docker) => UnixStream::connect(DOCKER_SOCKET)
            .err()
            .map(|error| format!("cannot connect to {DOCKER_SOCKET} ({error}): install and start Docker")),
        None => None,
    });

    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Report {
        failures,
        proxy_variables: variables
            .filter(|(name, _)| name.to_ascii_uppercase().ends_with("_PROXY"))
            .collect(),
    }
}

fn check_sandbox() -> Result<(), String> {
    const OTHERWISE: &str = "or use --runtime docker or --no-agent";
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |program| std::env::split_paths(&path).any(|folder| folder.join(program).exists());
    if !is_installed("bwrap") || !is_installed("slirp4netns") {
        return Err(format!(
            "the sandbox needs the packages bubblewrap and slirp4netns: install them, {OTHERWISE}"
        ));
    }
    // In another process, because the runtime moves itself into a control group.
    let mut probe = Command::new("/proc/self/exe");
    probe.args(["internal", "check-sandbox"]).current_dir("/");
    let output = probe
        .output()
        .map_err(|error| format!("cannot try a sandbox: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    Err(format!(
        "{}; {OTHERWISE}",
        error.trim().trim_start_matches("regent: ")
    ))
}
