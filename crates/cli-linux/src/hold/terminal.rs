//! Gives the program access to the terminal.
//!
//! The program runs in its own process group, and only the foreground group can read from the terminal. So `hold` makes
//! the program's group the foreground group, if it is in the foreground itself. The watchdog restores the former group
//! afterwards, also if `hold` was killed.

use std::io::{IsTerminal as _, stdin};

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

/// Makes a process group the foreground group again.
pub(super) fn restore(group: ProcessGroup) {
    // This process is in the background, where SIGTTOU would stop it.
    let _ = SigSet::from(SIGTTOU).thread_block();
    let _ = tcsetpgrp(stdin(), group.pid());
}
