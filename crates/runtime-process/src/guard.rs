//! Watchdog of an exclusive session: `regent internal guard PLACE FOLDER TOKEN PERMIT PROGRAM ARGUMENTS`.
//!
//! It runs its child while the deadline of the grant `TOKEN` in `FOLDER` lies ahead, and the file `PERMIT` is
//! [valid](regent_linux::permits). The runtime places it so that its end kills a PID namespace with all processes of the
//! session. [`regent_linux::watchdog`] has the places and the exit codes.
//!
//! Invariant: a kernel timer that kills this process before the deadline is armed before the child starts. Afterwards the main
//! thread uses neither the disk nor the standard streams, because a thread that waits for a disk survives SIGKILL.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, ExitCode};
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, getppid};
use regent_linux::deadlines::{Deadlines, now};
use regent_linux::family::{Family, send_term};
use regent_linux::lifeline::ProcessId;
use regent_linux::permits::HeldPermit;
use regent_linux::watchdog::{
    ABOVE_SANDBOX, Action, CHILD_KILLED, Event, FENCED, IN_CONTAINER, KillSchedule, KillTimer, Plan,
    START_ERROR,
};
use regent_runtime::exec::{CANNOT_EXECUTE, NOT_FOUND};
use regent_types::FencingToken;
use rustix::process::{DumpableBehavior, set_dumpable_behavior, set_parent_process_death_signal};

/// Minimum interval between two reads of the deadline.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum interval between two checks of the permit.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(1);
/// Target of `kill` for all other processes of the PID namespace except its init.
const ALL_PROCESSES: Pid = Pid::from_raw(-1);

/// Main function of `regent internal guard`.
pub(crate) fn main(
    place: &str,
    folder: &Path,
    token: &str,
    permit: &Path,
    program: &OsStr,
    arguments: &[OsString],
) -> ExitCode {
    let refuse = |code, reason: String| {
        // Nothing runs, so this may block.
        let _ = io::stderr().write_all(format!("{START_ERROR}{reason}\n").as_bytes());
        ExitCode::from(code)
    };
    let mut watchdog = match Watchdog::arm(place, folder, token, permit) {
        Ok(watchdog) => watchdog,
        Err(error) => return refuse(FENCED, error.to_string()),
    };
    let mut command = Command::new(program);
    // In its own group, so that `kill 0` in the program does not reach this process.
    command.args(arguments).process_group(0);
    let spawned = if watchdog.is_in_container {
        command.spawn()
    } else {
        spawn_as_init(command)
    };
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => {
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            let code = if is_missing { NOT_FOUND } else { CANNOT_EXECUTE };
            return refuse(code, format!("cannot execute {}: {error}", program.display()));
        }
    };
    let code = watchdog.supervise(&mut child).unwrap_or(FENCED);
    if watchdog.is_in_container {
        // The init of the container may be frozen.
        let _ = kill(ALL_PROCESSES, Signal::SIGKILL);
    }
    // Keeps the timer armed.
    std::process::exit(code.into())
}

/// Starts bwrap as process 1 of a new PID namespace, so that its end kills the sandbox.
///
/// The end of the sandbox's own process 1 would do that too, but a session can delay it: by a lock on its pipe, or by its priority.
fn spawn_as_init(mut command: Command) -> io::Result<Child> {
    let (sender, spawned) = mpsc::sync_channel(1);
    // A thread of its own, because it can create no others after `unshare`.
    thread::Builder::new().spawn(move || {
        let mut spawn = || {
            unshare(CloneFlags::CLONE_NEWPID)?;
            let child = command.spawn()?;
            SigSet::all().thread_block()?;
            Ok(child)
        };
        let _ = sender.send(spawn());
        // The end of this thread kills the child.
        loop {
            thread::park();
        }
    })?;
    spawned.recv().map_err(io::Error::other)?
}

/// Message of another thread to the main thread.
enum Input {
    Signal(Signal),
    ValidUntil(u64),
    Revoked,
}

struct Watchdog {
    is_in_container: bool,
    deadlines: Deadlines,
    token: FencingToken,
    /// Stays locked until this process ends.
    permit: Arc<HeldPermit>,
    schedule: KillSchedule,
    plan: Plan,
    timer: KillTimer,
}

impl Watchdog {
    /// Protects this process and arms its timer. Fails without a valid deadline and permit.
    fn arm(place: &str, folder: &Path, token: &str, permit: &Path) -> io::Result<Self> {
        let is_in_container = match place {
            IN_CONTAINER if getppid() == Pid::from_raw(1) => true,
            ABOVE_SANDBOX => false,
            _ => {
                return Err(io::Error::other(
                    "the parent of the watchdog is not the init of a container",
                ));
            }
        };
        // In a container, the program has the same user and could otherwise trace this process.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        let token = FencingToken(token.parse().map_err(io::Error::other)?);
        regent_linux::deadlines::require_machine_clock()?;
        let deadlines = Deadlines::open(folder.to_owned())?;
        let invalid = || {
            io::Error::other(format!(
                "the host lease with token {token} is not valid on this machine"
            ))
        };
        let deadline = deadlines.read(token)?.ok_or_else(invalid)?;
        let schedule = KillSchedule::new(deadline.validity_ms);
        let mut plan = Plan::new(schedule, deadline.valid_until);
        if plan.next_action(now()).is_some() {
            return Err(invalid());
        }
        let mut timer = KillTimer::new()?;
        timer.set(plan.last_resort())?;
        Ok(Self {
            is_in_container,
            deadlines,
            token,
            permit: Arc::new(HeldPermit::take(permit)?),
            schedule,
            plan,
            timer,
        })
    }

    /// Forwards signals and follows the plan, until the child has ended or SIGKILL is due. Returns the exit code.
    fn supervise(&mut self, child: &mut Child) -> io::Result<u8> {
        // Only now, because the child would inherit the mask. The threads do inherit it.
        SigSet::all().thread_block()?;
        let signals: SigSet = Signal::iterator().collect();
        let (sender, inputs) = mpsc::sync_channel(1);
        self.read_deadlines(sender.clone())?;
        thread::Builder::new().spawn(move || {
            while signals
                .wait()
                .is_ok_and(|signal| sender.send(Input::Signal(signal)).is_ok())
            {}
        })?;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(match (status.code(), status.signal()) {
                    _ if self.plan.lease_ended() => FENCED,
                    (_, Some(signal)) if signal == Signal::SIGKILL as i32 => CHILD_KILLED,
                    // A shell exits with 137 after SIGKILL has ended its last command.
                    (Some(137), _) => CHILD_KILLED,
                    (Some(code), _) if code == i32::from(FENCED) || code == i32::from(CHILD_KILLED) => {
                        u8::MAX
                    }
                    (code, signal) => {
                        let code = code.or(signal.map(|signal| 128 + signal));
                        code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
                    }
                });
            }
            let timeout = self.plan.next_deadline().unwrap_or(0).saturating_sub(now());
            match inputs.recv_timeout(Duration::from_millis(timeout)) {
                Ok(Input::ValidUntil(time)) => {
                    self.plan.handle(now(), Event::Renewed(time));
                    self.timer.set(self.plan.last_resort())?;
                }
                Ok(Input::Revoked) => self.plan.handle(now(), Event::LeaseLost),
                Ok(Input::Signal(Signal::SIGCHLD)) | Err(_) => {}
                // Fails if the program has become another user.
                Ok(Input::Signal(signal)) => drop(kill(Pid::from_raw(child.id().cast_signed()), signal)),
            }
            match self.plan.next_action(now()) {
                Some(Action::Terminate) => self.terminate(child)?,
                Some(Action::Kill) => return Ok(FENCED),
                None => {}
            }
        }
    }

    /// Starts a thread that reads the permit and the deadline, at the latest after half of the time until SIGTERM.
    fn read_deadlines(&self, sender: SyncSender<Input>) -> io::Result<()> {
        let deadlines = self.deadlines.clone();
        let token = self.token;
        let term_ms = self.schedule.term_ms;
        let mut terminate_at = self.plan.next_deadline().unwrap_or(0);
        let permit = self.permit.clone();
        let read = move || {
            loop {
                let left = Duration::from_millis(terminate_at.saturating_sub(now()));
                thread::sleep((left / 2).clamp(MIN_READ_INTERVAL, MAX_READ_INTERVAL));
                if !permit.is_valid() {
                    return drop(sender.send(Input::Revoked));
                }
                // A missing or damaged file leaves the last deadline in force.
                if let Ok(Some(deadline)) = deadlines.read(token) {
                    terminate_at = terminate_at.max(deadline.valid_until.saturating_sub(term_ms));
                    let _ = sender.send(Input::ValidUntil(deadline.valid_until));
                }
            }
        };
        thread::Builder::new().spawn(read).map(drop)
    }

    /// Sends SIGTERM to all processes of the session.
    fn terminate(&self, child: &Child) -> io::Result<()> {
        if self.is_in_container {
            // Fails if all processes have ended.
            let _ = kill(ALL_PROCESSES, Signal::SIGTERM);
        } else {
            // Spares bwrap, whose end would kill the sandbox at once.
            let members = Family::of(ProcessId::of(child.id())?).members()?;
            send_term(&members);
        }
        Ok(())
    }
}
