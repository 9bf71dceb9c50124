//! The `hold` process after it has acquired the lease: gives renewals and signals to the [`Supervisor`], and chooses the exit code.
//!
//! Invariant: the lease is released only after all descendants of this process have ended.

use std::ffi::OsString;
use std::future::poll_fn;
use std::io;
use std::task::Poll;

use regent_client::{Leadership, LeadershipStatus};
use regent_types::duration::HumanDuration;
use tokio::signal::unix::{Signal as Stream, signal};
use tokio::sync::watch;

use super::exit_code::{HOLD_FAILED, LEASE_LOST, NOT_EXECUTABLE, NOT_FOUND};
use super::messages::WatchdogCommand;
use super::supervisor::{Ending, Holder, Program, Supervisor};
use super::{HoldArgs, signals};
use crate::output;

/// Receives the signals that are forwarded to the program.
pub(super) struct ForwardedSignals(Vec<(i32, Stream)>);

impl ForwardedSignals {
    pub(super) fn new() -> io::Result<Self> {
        signals::forwarded()?
            .into_iter()
            .map(|kind| Ok((kind.as_raw_value(), signal(kind)?)))
            .collect::<io::Result<_>>()
            .map(Self)
    }

    /// Waits for the next signal and returns its number.
    pub(super) async fn next(&mut self) -> i32 {
        poll_fn(|context| {
            for (number, stream) in &mut self.0 {
                if let Poll::Ready(Some(())) = stream.poll_recv(context) {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

struct Hold<'a> {
    leadership: &'a Leadership,
    changes: watch::Receiver<LeadershipStatus>,
    signals: &'a mut ForwardedSignals,
    has_reported_loss: bool,
}

/// Runs the program while holding the lease. Returns the exit code for `hold`.
pub(super) async fn run(
    leadership: &Leadership,
    args: &HoldArgs,
    signals: &mut ForwardedSignals,
) -> anyhow::Result<u8> {
    let at_least = args.at_least.map_or_default(HumanDuration::duration);
    let release_at = tokio::time::Instant::now() + at_least;
    let program = Program {
        words: args.program.clone(),
        lease: leadership.lease().clone(),
        token: leadership.token(),
        ttl_ms: args.ttl.millis(),
        pid_namespace: args.pid_namespace,
        gets_terminal: true,
    };
    let mut supervisor = Supervisor::start(program, |_| {}).await?;
    let mut changes = leadership.changes();
    changes.mark_changed();
    let mut hold = Hold {
        leadership,
        changes,
        signals,
        has_reported_loss: false,
    };
    let code = match supervisor.run(&mut hold).await? {
        Ending::Exited(_) if hold.has_reported_loss => LEASE_LOST,
        Ending::Exited(code) => code,
        Ending::StartFailed(errno) => report_start_failure(&args.program, errno),
        Ending::TooLate => {
            anyhow::bail!("the lease expires too soon to start the program: use a longer --ttl")
        }
        Ending::LeaseLost => LEASE_LOST,
        Ending::NotRenewed => {
            output::note("the lease was not renewed in time, so the program was stopped");
            LEASE_LOST
        }
    };
    // If the program could not be started, release the lease immediately: another machine may be able to start it.
    if supervisor.has_started() {
        tokio::select! {
            () = tokio::time::sleep_until(release_at) => {}
            _ = leadership.lost() => {}
            _ = signals.next() => {}
        }
    }
    Ok(code)
}

impl Holder for Hold<'_> {
    fn valid_until(&self) -> u64 {
        self.leadership.valid_until()
    }

    async fn next_command(&mut self) -> WatchdogCommand {
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.changes.changed() => {}
                signal = self.signals.next() => return WatchdogCommand::Signal(signal),
            }
            let status = self.changes.borrow_and_update().clone();
            match status {
                LeadershipStatus::Valid { until } => return WatchdogCommand::ValidUntil(until),
                // The watchdog knows the end of the validity and has stopped the program before it.
                LeadershipStatus::Lapsed => {}
                LeadershipStatus::Lost(loss) => {
                    output::note(&format!("lost the lease: {loss}; stopping the program"));
                    self.has_reported_loss = true;
                    return WatchdogCommand::LeaseLost;
                }
            }
        }
    }
}

/// Prints why the program could not be started, and returns the exit code.
fn report_start_failure(program: &[OsString], errno: i32) -> u8 {
    if errno == 0 {
        return HOLD_FAILED;
    }
    let error = io::Error::from_raw_os_error(errno);
    let code = match error.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        // The machine lacks memory or processes; the program may be fine.
        io::ErrorKind::OutOfMemory | io::ErrorKind::WouldBlock => HOLD_FAILED,
        _ => NOT_EXECUTABLE,
    };
    let name = program[0].display().to_string();
    output::error(&anyhow::Error::new(error).context(name));
    code
}
