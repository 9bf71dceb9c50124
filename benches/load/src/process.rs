//! Starts processes and measures their resource usage.
//!
//! No process outlives the benchmark. Dropping a [`Process`] stops it. If the benchmark itself is killed, the
//! kernel kills its processes: each one starts as this program (`guarded`), which requests this from the kernel and
//! then replaces itself with the actual program. The pid stays the same.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::{
    Pid, Resource, Signal, getppid, getrlimit, kill_process, set_parent_process_death_signal, setrlimit,
};

/// First argument that makes this program replace itself with another one.
const GUARDED: &str = "guarded";
/// Timeout of a stop with SIGTERM. SIGKILL follows.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Clock ticks per second in /proc, on every current Linux (`getconf CLK_TCK`).
pub(crate) const TICKS: f64 = 100.0;
/// Interval at which a stopping process is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A child process.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
}

impl Process {
    /// Starts a command and appends its output to `log`.
    pub(crate) fn start(argv: &[String], log: &Path) -> anyhow::Result<Self> {
        let program = argv.first().context("the command is empty")?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(log)
            .context("cannot open the log of a process")?;
        let mut command =
            Command::new(std::env::current_exe().context("cannot find the path of this program")?);
        // Variables of the environment must not change the settings of the measured systems.
        for (name, _) in std::env::vars_os() {
            if name
                .to_str()
                .is_some_and(|name| name.starts_with("REGENT_") || name.starts_with("ETCD_"))
            {
                command.env_remove(name);
            }
        }
        let child = command
            .arg(GUARDED)
            .arg(std::process::id().to_string())
            .args(argv)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C must only reach the benchmark, which then stops all processes in order.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {program}"))?;
        Ok(Self { child })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status if the process has exited.
    pub(crate) fn ended(&mut self) -> anyhow::Result<Option<std::process::ExitStatus>> {
        Ok(self.child.try_wait()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.child.try_wait().ok().flatten().is_some() {
            return;
        }
        // A suspended process handles SIGTERM only after it was resumed.
        let _ = send(self.pid(), Signal::TERM);
        let _ = send(self.pid(), Signal::CONT);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.child.try_wait().ok().flatten().is_none() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Replaces this program with the actual one, if it was started for this purpose. Returns otherwise.
pub(crate) fn guarded() -> anyhow::Result<()> {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_none_or(|first| first != GUARDED) {
        return Ok(());
    }
    let parent: Option<i32> = args.next().and_then(|pid| pid.to_str()?.parse().ok());
    let argv: Vec<OsString> = args.collect();
    let program = argv.first().context("the command is empty")?;
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // The parent may have exited before the signal was set.
    ensure!(getppid().map(Pid::as_raw_pid) == parent, "the bench has ended");
    Err(Command::new(program).args(&argv[1..]).exec()).with_context(|| program.display().to_string())
}

/// Returns the path of an installed program.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|folder| folder.join(program))
        .find(|program| program.is_file())
}

/// Sends a signal to one process.
pub(crate) fn send(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .context("not a pid")?;
    kill_process(pid, signal).context("cannot send a signal")
}

/// Returns whether a process is running. Zombies are not.
pub(crate) fn is_alive(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads.flatten().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        let state = stat.rsplit(')').next().unwrap_or("").trim_start().chars().next();
        !matches!(state, None | Some('Z' | 'X'))
    })
}

/// Resource usage of one or more processes.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Usage {
    /// CPU time in user space and in the kernel, in seconds.
    pub(crate) cpu: f64,
    /// Resident memory in MB (10^6 bytes).
    pub(crate) resident_mb: f64,
}

impl Usage {
    /// Returns the usage of a process since its start.
    pub(crate) fn of(pid: u32) -> anyhow::Result<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .with_context(|| format!("process {pid} has exited"))?;
        parse_stat(&stat).with_context(|| format!("/proc/{pid}/stat"))
    }

    /// Returns the total usage of a process and its children.
    pub(crate) fn of_family(pid: u32) -> anyhow::Result<Self> {
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))
            .with_context(|| format!("cannot read the children of process {pid}"))?;
        let mut family = vec![pid];
        family.extend(
            children
                .split_whitespace()
                .filter_map(|pid| pid.parse::<u32>().ok()),
        );
        Ok(Self::of_all(&family))
    }

    /// Returns the total usage of several processes. Ignores those that have exited.
    pub(crate) fn of_all(pids: &[u32]) -> Self {
        let each = pids.iter().filter_map(|pid| Self::of(*pid).ok());
        each.fold(Self::default(), |sum, one| Self {
            cpu: sum.cpu + one.cpu,
            resident_mb: sum.resident_mb + one.resident_mb,
        })
    }
}

/// Raises the limit of open files to the maximum, for this process and its children.
pub(crate) fn many_files() -> anyhow::Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("cannot raise the limit of open files")
}

fn parse_stat(stat: &str) -> anyhow::Result<Usage> {
    // The process name may contain spaces and parentheses. The state follows the last parenthesis.
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .context("no name")?
        .1
        .split_whitespace()
        .collect();
    let field = |n: usize| {
        fields
            .get(n)
            .context("too short")?
            .parse::<f64>()
            .context("not a number")
    };
    let page = rustix::param::page_size() as f64;
    Ok(Usage {
        cpu: (field(11)? + field(12)?) / TICKS,
        resident_mb: field(21)? * page / 1e6,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_spaces_and_parentheses_is_skipped() {
        let mut line = "42 (a b) c) S".to_owned();
        for n in 0..40 {
            line.push_str(&format!(" {n}"));
        }
        // Field `n` after the state has the value `n - 1`, so utime is 10, stime is 11 and rss is 20.
        let usage = parse_stat(&line).unwrap();
        assert!((usage.cpu - 0.21).abs() < 1e-9, "{usage:?}");
        assert!(usage.resident_mb > 0.0);
    }

    #[test]
    fn this_process_uses_memory_and_is_alive() {
        let pid = std::process::id();
        assert!(Usage::of(pid).unwrap().resident_mb > 0.1);
        assert!(is_alive(pid));
        assert!(!is_alive(u32::MAX - 1));
    }
}
