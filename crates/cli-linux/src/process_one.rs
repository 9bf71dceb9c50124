//! Runs long-running commands below an init process if `regent` is process 1 of a container.
//!
//! The kernel makes process 1 the parent of all orphaned processes. If it does not reap them, zombies accumulate until no
//! process can be started. Nodes, agents and `lease hold` wait only for their own children. So as process 1, `regent` runs
//! the command in a child process, forwards signals to it and reaps all other processes.

use std::future::poll_fn;
use std::process::{Command, ExitCode};
use std::task::Poll;

use anyhow::Context as _;
use regent_runtime_process::own_executable;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

use crate::tokio_runtime;

/// Added to the number of the signal that ended the child, as in shells.
const SIGNAL_EXIT_CODE: i32 = 128;

/// Runs this command line in a child process and returns its exit code, or `None` if this is not process 1.
pub(crate) fn run_as_init() -> anyhow::Result<Option<ExitCode>> {
    if std::process::id() != 1 {
        return Ok(None);
    }
    let code = tokio_runtime::single_threaded()?.block_on(supervise());
    code.context("cannot run as process 1").map(Some)
}

async fn supervise() -> anyhow::Result<ExitCode> {
    // Install all handlers before the child starts, so that no signal is lost.
    let mut ended = signal(SignalKind::child())?;
    let mut forwarded = Vec::new();
    for number in [
        Signal::TERM,
        Signal::INT,
        Signal::HUP,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
    ] {
        forwarded.push((number, signal(SignalKind::from_raw(number.as_raw()))?));
    }
    let child = Command::new(own_executable()?)
        .args(std::env::args_os().skip(1))
        .spawn()?;
    let child = Pid::from_child(&child);
    loop {
        let next_signal = poll_fn(|context| {
            let received = forwarded.iter_mut().find_map(|(number, stream)| {
                let received = matches!(stream.poll_recv(context), Poll::Ready(Some(())));
                received.then_some(*number)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        });
        tokio::select! {
            // Can fail only if the child has just ended.
            number = next_signal => drop(kill_process(child, number)),
            _ = ended.recv() => if let Some(status) = reap(child) {
                return Ok(exit_code(status));
            },
        }
    }
}

/// Reaps all processes that have ended; returns the status of `child` if it is one of them.
fn reap(child: Pid) -> Option<WaitStatus> {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid == child {
            return Some(status);
        }
    }
    None
}

fn exit_code(status: WaitStatus) -> ExitCode {
    let signalled = || {
        status
            .terminating_signal()
            .map(|number| SIGNAL_EXIT_CODE + number)
    };
    let code = status.exit_status().or_else(signalled);
    code.and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from)
}
