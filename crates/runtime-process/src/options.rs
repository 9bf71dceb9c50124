//! Configuration of the process runtime.

use std::io;
use std::path::PathBuf;

use regent_linux::firewall::ConnectionLimit;
use regent_linux::lifeline::ProcessId;

use crate::cgroup;
use crate::users::UserIds;

/// Default limit of a session's log in bytes, for both files together.
const DEFAULT_LOG_BYTES: u64 = 8 * 1024 * 1024;
/// Default limit of processes and threads. A desktop with a browser has about a thousand.
const DEFAULT_PIDS_LIMIT: u64 = 2048;

/// Configuration of a process runtime.
#[derive(Debug, Clone)]
pub struct ProcessOptions {
    /// Data folder, created if missing. Replicas on the same host share it.
    pub data: PathBuf,
    /// Executable that calls [`run_internal`](crate::run_internal), and that `regent` and `{regent}` in a template's command
    /// refer to. By default, this executable.
    pub regent: PathBuf,
    /// Process with which all sessions must end.
    pub lifeline: Option<ProcessId>,
    /// Limit of a session's log in bytes, for both files together.
    pub log_bytes: u64,
    /// Control groups in which sessions get their own groups. By default, those that are delegated to this process.
    pub cgroups: Vec<PathBuf>,
    /// Settings of the sandbox. `None` runs all sessions as the agent's user, without isolation.
    pub sandbox: Option<SandboxOptions>,
}

/// Configuration of the sandboxes of sessions.
#[derive(Debug, Clone)]
pub struct SandboxOptions {
    /// Absolute paths that sessions can read in addition to the system's folders.
    pub shared: Vec<PathBuf>,
    /// Files and folders that sessions must not read, besides the data folder. The runtime does not open if sandboxes would see one.
    pub secrets: Vec<PathBuf>,
    /// Range of Unix user ids for sessions, one per Regent user. Used only by an agent that runs as root.
    pub users: UserIds,
    /// Maximum number of processes and threads of each user.
    pub pids_limit: u64,
    /// Limit of each session with `network: public`.
    pub connection_limit: ConnectionLimit,
}

impl Default for SandboxOptions {
    fn default() -> Self {
        Self {
            shared: Vec::new(),
            secrets: Vec::new(),
            users: UserIds::default(),
            pids_limit: DEFAULT_PIDS_LIMIT,
            connection_limit: ConnectionLimit::default(),
        }
    }
}

impl ProcessOptions {
    /// Returns the default configuration for a data folder.
    pub fn new(data: impl Into<PathBuf>, sandbox: Option<SandboxOptions>) -> io::Result<Self> {
        Ok(Self {
            data: data.into(),
            regent: own_executable()?,
            lifeline: None,
            log_bytes: DEFAULT_LOG_BYTES,
            cgroups: cgroup::delegated(),
            sandbox,
        })
    }
}

/// Returns the path of the running executable. If the file was replaced, for example by an upgrade, returns
/// the new file. If it was deleted, returns a path in `/proc` that still refers to the old one.
pub fn own_executable() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let Some(original) = path.to_str().and_then(|path| path.strip_suffix(" (deleted)")) else {
        return Ok(path);
    };
    let original = PathBuf::from(original);
    Ok(if original.exists() {
        original
    } else {
        PathBuf::from("/proc/self/exe")
    })
}
