//! Stops the program if the watchdog cannot, because it is frozen or was killed.
//!
//! - [`KillTimer`](regent_linux::watchdog::KillTimer) makes the kernel kill a frozen watchdog before the lease is no longer valid.
//! - The kernel then kills the program, by its parent-death signal (`launcher`).
//! - That signal reaches only one process, so a [`GroupKiller`] kills the rest of the process group.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use super::group::ProcessGroup;

/// Shell that kills a process group when this process ends. It is not a `regent` process, so `pkill regent` spares it.
/// Dropping it cancels it.
pub(super) struct GroupKiller(Child);

impl GroupKiller {
    /// Ignores the signals that a service manager sends to all processes. The second `read` returns when the pipe closes.
    const SCRIPT: &str =
        r#"trap "" TERM INT HUP QUIT USR1 USR2; read -r group || exit; read -r _; kill -s KILL -- "-$group""#;

    /// Returns `None` on a system without a shell, such as a container with only static programs.
    pub(super) fn start() -> io::Result<Option<Self>> {
        let started = Command::new("/bin/sh")
            .args(["-c", Self::SCRIPT])
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn();
        match started {
            Ok(shell) => Ok(Some(Self(shell))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn arm(&mut self, group: ProcessGroup) -> io::Result<()> {
        let input = self.0.stdin.as_mut().expect("the shell was started with a pipe");
        input.write_all(format!("{}\n", group.pid().as_raw_nonzero()).as_bytes())
    }
}

impl Drop for GroupKiller {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
