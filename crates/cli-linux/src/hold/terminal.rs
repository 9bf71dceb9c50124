//! Gives the program access to the terminal.
//!
//! The program runs in its own process group, and only the foreground group can read from the terminal. So `hold` makes
//! the program's group the foreground group, if it is in the foreground itself. The watchdog restores `hold` afterwards,
//! since the kernel stops a background process that changes the foreground group.

use std::io::{IsTerminal as _, stdin};
use std::process::ExitCode;

use nix::sys::signal::{SIGTTOU, SigSet};
use rustix::process::{Pid, Signal, getpgrp};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::group::ProcessGroup;

/// Makes a process group the foreground group, if this process is in the foreground. Returns the group to restore.
pub(super) fn pass_to(group: ProcessGroup) -> Option<Pid> {
    let stdin = stdin();
    if !stdin.is_terminal() {
        return None;
    }
    let own = getpgrp();
    if tcgetpgrp(&stdin) != Ok(own) {
        return None;
    }
    tcsetpgrp(&stdin, group.pid()).ok()?;
    // The kernel has stopped the program if it read from the terminal before this.
    let _ = group.signal(Signal::CONT);
    Some(own)
}

/// Runs `regent internal terminal`: passes the foreground from this process's group to another.
pub(crate) fn restore(group: i32) -> ExitCode {
    // The program may have left another group in the foreground. SIGTTOU would then stop this process.
    let _ = SigSet::from(SIGTTOU).thread_block();
    let restored = ProcessGroup::new(group).is_some_and(|group| tcsetpgrp(stdin(), group.pid()).is_ok());
    if restored {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
