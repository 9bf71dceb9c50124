//! Selects the signals that `hold` forwards to its program.
//!
//! Signals that were ignored when `hold` was started, for example by `nohup`, are left out: a handler would stop ignoring
//! them, for the program too.

use std::io;

use nix::sys::signal::{SIGCHLD, SigSet};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use procfs::process::Process;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};

/// Returns the signals to forward.
pub(super) fn forwarded() -> io::Result<Vec<SignalKind>> {
    let status = Process::myself().and_then(|process| process.status());
    let ignored = status.map_err(io::Error::other)?.sigign;
    Ok(without_ignored(ignored))
}

/// Installs empty handlers for all signals that `hold` forwards. The parents of the program must outlive it even if a
/// service manager sends SIGTERM to all processes. Handlers are used because ignoring a signal requires `unsafe` code, and
/// would be inherited by the program.
pub(super) fn survive_forwarded() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _entered = runtime.enter();
    // If SIGCHLD stayed ignored, the kernel would discard the exit codes of children.
    for kind in forwarded()?.into_iter().chain([SignalKind::child()]) {
        // The handler stays installed after this is dropped.
        drop(signal(kind)?);
    }
    Ok(())
}

/// Returns a descriptor that becomes readable when a child ends or stops. Call it after starting the program, which would
/// inherit the blocked signal.
pub(super) fn child_events() -> io::Result<SignalFd> {
    let signals = SigSet::from(SIGCHLD);
    signals.thread_block()?;
    Ok(SignalFd::with_flags(
        &signals,
        SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK,
    )?)
}

/// Passes the forwarded signals on to the process group that `program` leads, if it has created one, as `timeout` and
/// shells do. Otherwise the program is in the group of this process and gets them directly.
pub(super) fn relay_to_group(program: Pid) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    for kind in forwarded()? {
        let _entered = runtime.enter();
        let mut received = signal(kind)?;
        let relayed = Signal::from_named_raw(kind.as_raw_value()).expect("a standard signal");
        runtime.spawn(async move {
            while received.recv().await.is_some() {
                let _ = kill_process_group(program, relayed);
            }
        });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(())
}

/// Returns all signals that are not in a bit mask of ignored signals.
fn without_ignored(ignored: u64) -> Vec<SignalKind> {
    let all = [
        SignalKind::terminate(),
        SignalKind::interrupt(),
        SignalKind::hangup(),
        SignalKind::quit(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
    ];
    let is_forwarded = |kind: &SignalKind| ignored >> (kind.as_raw_value() - 1) & 1 == 0;
    all.into_iter().filter(is_forwarded).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_not_forwarded() {
        assert_eq!(without_ignored(0).len(), 6);
        let hangup = SignalKind::hangup();
        let others = without_ignored(1 << (hangup.as_raw_value() - 1));
        assert!(!others.contains(&hangup));
        assert_eq!(others.len(), 5);
    }
}
