//! One member of a cluster: a process that can be stopped, killed, suspended and restarted.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;

use crate::process::{self, Process};

/// Number of members in a cluster.
pub(crate) const MEMBERS: usize = 3;
/// Timeout for a cluster to start or to recover. Far above the usual time.
const READY_TIMEOUT: Duration = Duration::from_mins(1);
/// Interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A member process that can be restarted.
pub(crate) struct Member {
    /// Address for clients.
    pub(crate) address: SocketAddr,
    pub(crate) pid: u32,
    /// Data folder.
    pub(crate) data: PathBuf,
    command: Vec<String>,
    log: PathBuf,
    /// `None` after the process was killed.
    process: Option<Process>,
}

impl Member {
    /// Starts a member that accepts clients on this loopback port.
    pub(crate) fn new(port: u16, data: PathBuf, command: Vec<String>, log: PathBuf) -> anyhow::Result<Self> {
        let process = Process::start(&command, &log)?;
        Ok(Self {
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            pid: process.pid(),
            data,
            command,
            log,
            process: Some(process),
        })
    }

    pub(super) fn program(&self) -> &str {
        self.command.first().map_or("", String::as_str)
    }

    /// Returns an error with the last line of the log if the member has exited.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        if let Some(process) = &mut self.process
            && let Some(status) = process.ended()?
        {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            bail!(
                "a member exited with {status}: {}",
                log.lines().last().unwrap_or_default()
            );
        }
        Ok(())
    }

    /// Kills the member with SIGKILL and waits until it has exited.
    pub(crate) async fn kill(&mut self) -> anyhow::Result<()> {
        process::send(self.pid, Signal::KILL)?;
        self.process = None;
        let pid = self.pid;
        until("the end of a member", async || Ok(!process::is_alive(pid))).await
    }

    /// Stops the member with SIGTERM and waits until it has exited.
    pub(crate) async fn terminate(&mut self) -> anyhow::Result<()> {
        process::send(self.pid, Signal::TERM)?;
        let pid = self.pid;
        until("the end of a member", async || Ok(!process::is_alive(pid))).await?;
        self.process = None;
        Ok(())
    }

    /// Suspends the member until [`Self::thaw`] is called.
    pub(crate) fn freeze(&self) -> anyhow::Result<()> {
        process::send(self.pid, Signal::STOP)
    }

    pub(crate) fn thaw(&self) -> anyhow::Result<()> {
        process::send(self.pid, Signal::CONT)
    }

    /// Restarts a stopped member with the same command.
    pub(crate) fn start(&mut self) -> anyhow::Result<()> {
        let process = Process::start(&self.command, &self.log)?;
        self.pid = process.pid();
        self.process = Some(process);
        Ok(())
    }
}

/// Polls until a condition is true. Returns an error after a timeout.
pub(crate) async fn until(
    what: &str,
    mut is_so: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    while !is_so()
        .await
        .with_context(|| format!("while waiting for {what}"))?
    {
        ensure!(
            Instant::now() < deadline,
            "timed out after {READY_TIMEOUT:?} waiting for {what}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
