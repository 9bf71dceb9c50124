//! Protocol between `hold` and its watchdog: text lines over a Unix socket.
//!
//! Invariant: the watchdog starts the program only after [`WatchdogCommand::ValidUntil`], and stops it when the socket is
//! closed. An invalid line closes the connection: both ends are the same program, so it cannot be a newer message.

use std::str::FromStr;

/// Maximum length of a line in bytes.
pub(super) const MAX_LINE: usize = 200;

/// Message from `hold` to the watchdog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(crate) enum WatchdogCommand {
    /// The lease is valid until this time, by `clock::boot_ms`.
    #[display("until {_0}")]
    ValidUntil(u64),
    /// The lease is lost: stop the program.
    #[display("lost")]
    LeaseLost,
    /// Forward this signal to the program's process group.
    #[display("signal {_0}")]
    Signal(i32),
    /// Response to [`WatchdogEvent::Started`]: the process group that gave its terminal to the program and gets it back
    /// afterwards, or 0 if there is no terminal.
    #[display("terminal {_0}")]
    TerminalOwner(i32),
}

/// Message from the watchdog to `hold`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(super) enum WatchdogEvent {
    /// The program is about to start with this PID, which is also its process group.
    #[display("started {_0}")]
    Started(i32),
    /// The program could not be started, with this `errno`; 0 if the launcher has printed the reason.
    #[display("failed {_0}")]
    StartFailed(i32),
    /// The remaining validity of the lease was too short to start the program.
    #[display("late")]
    TooLate,
    /// A signal was sent to the program, which had not ended.
    #[display("signalled")]
    Signalled,
    /// The program and all its descendants have ended.
    #[display("exited {code} {lease_ended}")]
    Exited {
        /// Exit code of the program, or 128 + N for signal N.
        code: u8,
        /// True if the watchdog stopped the program because of the lease.
        lease_ended: bool,
    },
}

impl FromStr for WatchdogCommand {
    type Err = ();
    fn from_str(line: &str) -> Result<Self, ()> {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["until", time] => Ok(Self::ValidUntil(parse(time)?)),
            ["lost"] => Ok(Self::LeaseLost),
            ["signal", signal] => Ok(Self::Signal(parse(signal)?)),
            ["terminal", group] => Ok(Self::TerminalOwner(parse(group)?)),
            _ => Err(()),
        }
    }
}

impl FromStr for WatchdogEvent {
    type Err = ();
    fn from_str(line: &str) -> Result<Self, ()> {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["started", pid] => Ok(Self::Started(parse(pid)?)),
            ["failed", errno] => Ok(Self::StartFailed(parse(errno)?)),
            ["late"] => Ok(Self::TooLate),
            ["signalled"] => Ok(Self::Signalled),
            ["exited", code, lease_ended] => Ok(Self::Exited {
                code: parse(code)?,
                lease_ended: parse(lease_ended)?,
            }),
            _ => Err(()),
        }
    }
}

fn parse<T: FromStr>(word: &str) -> Result<T, ()> {
    word.parse().map_err(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_a_round_trip() {
        for command in [
            WatchdogCommand::ValidUntil(u64::MAX),
            WatchdogCommand::LeaseLost,
            WatchdogCommand::Signal(15),
            WatchdogCommand::TerminalOwner(0),
        ] {
            assert_eq!(command.to_string().parse(), Ok(command));
            assert!(command.to_string().len() < MAX_LINE);
        }
        for event in [
            WatchdogEvent::Started(7),
            WatchdogEvent::StartFailed(2),
            WatchdogEvent::TooLate,
            WatchdogEvent::Signalled,
            WatchdogEvent::Exited {
                code: 143,
                lease_ended: true,
            },
        ] {
            assert_eq!(event.to_string().parse(), Ok(event));
        }
    }

    #[test]
    fn invalid_lines_are_rejected() {
        for invalid in [
            "",
            "until",
            "until x",
            "until 1 2",
            "LOST",
            "signal -",
            "exited 300 true",
        ] {
            assert_eq!(invalid.parse::<WatchdogCommand>(), Err(()), "{invalid:?}");
            assert_eq!(invalid.parse::<WatchdogEvent>(), Err(()), "{invalid:?}");
        }
    }
}
