//! Configuration of the process runtime.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

use super::limits;
use super::users::UserIds;
use regent_runtime::lifeline::ProcessId;

/// Default limit of a session's log in bytes, for both files together.
const DEFAULT_LOG_BYTES: u64 = 8 * 1024 * 1024;

/// Configuration of a process runtime.
#[derive(Debug, Clone)]
pub struct ProcessOptions {
    /// Data folder, created if missing. Replicas on the same host share it.
    pub data: PathBuf,
    /// Command that runs the shim. The path of a launch file is appended. By default, this executable with
    /// `internal shim --spec`.
    pub shim: Vec<OsString>,
    /// Command that enters a session and becomes another program. The session's folder and the program are appended. By
    /// default, this executable with `internal exec`.
    pub exec: Vec<OsString>,
    /// Executable that `regent` and `{regent}` in a template's command refer to. By default, this executable.
    pub regent: PathBuf,
    /// Process with which all sessions must end.
    pub lifeline: Option<ProcessId>,
    /// Limit of a session's log in bytes, for both files together.
    pub log_bytes: u64,
    /// Control group (v2) in which sessions get their own groups. By default, the group that is delegated to
    /// this process, if any.
    pub cgroup: Option<PathBuf>,
    /// Range of Unix user ids for sessions, one per Regent user. `None` runs all sessions as the agent's
    /// user.
    pub users: Option<UserIds>,
}

impl ProcessOptions {
    /// Returns the default configuration for a data folder.
    pub fn new(data: impl Into<PathBuf>) -> io::Result<Self> {
        let regent = own_executable()?;
        let shim = [
            regent.as_os_str(),
            "internal".as_ref(),
            "shim".as_ref(),
            "--spec".as_ref(),
        ];
        let exec = [regent.as_os_str(), "internal".as_ref(), "exec".as_ref()];
        Ok(Self {
            data: data.into(),
            shim: shim.map(OsString::from).to_vec(),
            exec: exec.map(OsString::from).to_vec(),
            regent,
            lifeline: None,
            log_bytes: DEFAULT_LOG_BYTES,
            cgroup: limits::delegated_cgroup(),
            users: None,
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
