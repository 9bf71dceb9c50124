//! Limits the terminals and UDP ports of a user, which the kernel counts only for the whole machine.
//!
//! A sandbox can be limited only at its start. Equal limits would be too low for a developer's only sandbox, or too high for a
//! user with hundreds. So each sandbox locks the lowest free slot of its user, and higher slots get less:
//!
//! | slots | terminals | UDP ports |
//! | --- | --- | --- |
//! | the first 8 | 64 | 512 |
//! | the next 32 | 16 | 128 |
//! | the next 128 | 4 | 32 |
//! | all others | 1 | 8 |
//!
//! Invariant: with the kernel's defaults, the most sessions that a user may have leave terminals and ports to others.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use crate::layout::private_folder;

/// Amounts that one sandbox can use.
#[derive(Debug, Clone, Copy)]
pub(super) struct Allowance {
    pub(super) terminals: u16,
    /// Ports of the machine for the programs. The relay of DNS uses up to three more.
    pub(super) udp_ports: u16,
}

impl Allowance {
    pub(super) fn of(slot: u16) -> Self {
        let (terminals, udp_ports) = match slot {
            0..8 => (64, 512),
            8..40 => (16, 128),
            40..168 => (4, 32),
            168.. => (1, 8),
        };
        Self { terminals, udp_ports }
    }
}

/// Locks the lowest free slot in the folder of a user, until the file is closed.
pub(super) fn lock_slot(folder: &Path) -> io::Result<(u16, File)> {
    private_folder(folder)?;
    for slot in 0..u16::MAX {
        let file = File::options()
            .append(true)
            .create(true)
            .open(folder.join(slot.to_string()))?;
        match file.try_lock() {
            Ok(()) => return Ok((slot, file)),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::ErrorKind::QuotaExceeded.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousand_sandboxes_leave_a_fifth_to_others() {
        let sum = |amount: fn(Allowance) -> u16| (0..1_000).map(Allowance::of).map(amount).sum::<u16>();
        // `kernel.pty.max` less `kernel.pty.reserve`, and the size of `net.ipv4.ip_local_port_range`.
        assert!(sum(|one| one.terminals) < 3_072 / 5 * 4);
        assert!(sum(|one| one.udp_ports + 3) < 28_232 / 5 * 4);
    }
}
