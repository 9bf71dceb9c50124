//! Starts the program so that it dies with the watchdog.
//!
//! The parent-death signal must be set between `fork` and `exec`, which needs `unsafe` code within one process. So the
//! watchdog starts `regent internal launch`, which sets the signal and then replaces itself with the program.
//!
//! With a PID namespace, the launcher stays and starts the init process of the namespace, which starts the program. When
//! that init process dies, the kernel kills all processes in the namespace.
//!
//! Invariant: the program starts only after the watchdog has answered over a connection that was opened after the signal
//! was set. So the watchdog was alive then, and its death cannot be missed.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::Context as _;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SIGKILL, SIGTERM, kill};
use regent_linux::lifeline::poll_for;
use regent_linux::watchdog::LEFTOVER_GRACE_MS;
use rustix::event::{PollFd, PollFlags};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getegid, geteuid, getpgid, getpid,
    set_parent_process_death_signal, wait, waitid,
};
use rustix::thread::{CapabilitySet, capabilities, configure_capability_in_ambient_set, set_capabilities};

use super::{exit_code, signals};
use crate::output;

/// Interval at which a child is checked until it has connected.
const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Flags of `regent internal launch`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct LaunchArgs {
    /// Name of the abstract socket of the watchdog.
    #[arg(long)]
    pub(super) socket: String,
    #[arg(long)]
    pub(super) stage: Stage,
    /// Program to run, with its arguments.
    #[arg(last = true, required = true)]
    pub(super) program: Vec<OsString>,
}

/// Task of a launcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Stage {
    /// Becomes the program.
    Exec,
    /// Creates a PID namespace and starts its init process.
    Unshare,
    /// Runs the program as the init process of the namespace.
    Init,
}

impl LaunchArgs {
    pub(super) fn command(&self) -> Command {
        let stage = match self.stage {
            Stage::Exec => "exec",
            Stage::Unshare => "unshare",
            Stage::Init => "init",
        };
        let mut command = Command::new(super::own_executable());
        command
            .args([
                "internal",
                "launch",
                "--stage",
                stage,
                "--socket",
                &self.socket,
                "--",
            ])
            .args(&self.program);
        command
    }
}

/// Runs the launcher.
pub(super) fn main(args: &LaunchArgs) -> ExitCode {
    ExitCode::from(launch(args).unwrap_or_else(|error| {
        output::error(&error);
        exit_code::HOLD_FAILED
    }))
}

fn launch(args: &LaunchArgs) -> anyhow::Result<u8> {
    if args.stage == Stage::Unshare {
        create_namespaces().context(
            "cannot create a PID namespace: run as root, allow unprivileged user namespaces, or omit --pid-namespace",
        )?;
    }
    set_parent_process_death_signal(Some(Signal::KILL)).context("cannot set the parent-death signal")?;
    let next = |stage| {
        let args = args.clone();
        LaunchArgs { stage, ..args }.command()
    };
    match args.stage {
        Stage::Exec => {
            let watchdog = wait_for_watchdog(&args.socket)?;
            let error = Command::new(&args.program[0]).args(&args.program[1..]).exec();
            Ok(report_failure(watchdog, &error))
        }
        Stage::Unshare => {
            signals::survive_forwarded()?;
            Ok(exit_code::for_status(next(Stage::Init).status()?))
        }
        Stage::Init => {
            // Outside a namespace, `end_leftovers` would kill every process of the user.
            anyhow::ensure!(
                getpid().is_init(),
                "this is not the init process of a PID namespace"
            );
            mount_proc().context("cannot mount /proc in the PID namespace: omit --pid-namespace")?;
            let program = Pid::from_child(&next(Stage::Exec).spawn()?);
            signals::relay_to_group(program)?;
            let code = reap_until_exit(program)?;
            end_leftovers();
            Ok(code)
        }
    }
}

/// Waits for a connection from the process group that a child leads. Returns `None` if the child ends before.
pub(super) fn accept_from(listener: &UnixListener, child: Pid) -> io::Result<Option<UnixStream>> {
    loop {
        let mut fds = [PollFd::new(listener, PollFlags::IN)];
        poll_for(&mut fds, Some(ACCEPT_POLL_INTERVAL))?;
        if !fds[0].revents().is_empty() {
            // Any process on this machine can connect to an abstract socket.
            let (stream, _) = listener.accept()?;
            if getpgid(Some(socket_peercred(&stream)?.pid)) == Ok(child) {
                return Ok(Some(stream));
            }
        }
        let without_reaping = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        if waitid(WaitId::Pid(child), without_reaping)?.is_some() {
            return Ok(None);
        }
    }
}

/// Connects to the watchdog and waits for its permission to start.
fn wait_for_watchdog(socket: &str) -> anyhow::Result<UnixStream> {
    let connect = || {
        let mut stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(socket)?)?;
        stream.read_exact(&mut [0])?;
        io::Result::Ok(stream)
    };
    connect().context("the watchdog has ended, so the program was not started")
}

/// Sends the `errno` of a failed start. After a successful start, the connection is closed without data.
fn report_failure(mut watchdog: UnixStream, error: &io::Error) -> u8 {
    let _ = watchdog.write_all(&error.raw_os_error().unwrap_or_default().to_ne_bytes());
    exit_code::HOLD_FAILED
}

/// Creates a PID namespace for the children of this process, and a mount namespace for their `/proc`. Without root, that
/// needs a user namespace, in which the user keeps its ids.
fn create_namespaces() -> io::Result<()> {
    let user = geteuid();
    let group = getegid();
    if !user.is_root() {
        unshare(CloneFlags::CLONE_NEWUSER)?;
        std::fs::write("/proc/self/setgroups", "deny")?;
        std::fs::write("/proc/self/uid_map", format!("{0} {0} 1", user.as_raw()))?;
        std::fs::write("/proc/self/gid_map", format!("{0} {0} 1", group.as_raw()))?;
        pass_on_mount_capability()?;
    }
    Ok(unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS)?)
}

/// Lets the init process mount `/proc`. Capabilities in a user namespace are otherwise lost at `exec`.
fn pass_on_mount_capability() -> io::Result<()> {
    let mut sets = capabilities(None)?;
    sets.inheritable |= CapabilitySet::SYS_ADMIN;
    set_capabilities(None, sets)?;
    Ok(configure_capability_in_ambient_set(
        CapabilitySet::SYS_ADMIN,
        true,
    )?)
}

fn mount_proc() -> io::Result<()> {
    let none = None::<&str>;
    // Mounts of the machine still appear in the namespace, but not the other way round.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, none)?;
    if !geteuid().is_root() {
        // The program must not inherit the capability.
        let mut sets = capabilities(None)?;
        sets.inheritable -= CapabilitySet::SYS_ADMIN;
        set_capabilities(None, sets)?;
    }
    Ok(())
}

/// Reaps orphans until the program has ended, and returns its exit code.
fn reap_until_exit(program: Pid) -> io::Result<u8> {
    loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid == program => {
                return Ok(exit_code::for_status(ExitStatus::from_raw(status.as_raw())));
            }
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Asks all other processes of the namespace to end, and kills them after the grace period.
fn end_leftovers() {
    let all = nix::unistd::Pid::from_raw(-1);
    let _ = kill(all, SIGTERM);
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(LEFTOVER_GRACE_MS));
        let _ = kill(all, SIGKILL);
    });
    while matches!(wait(WaitOptions::empty()), Ok(_) | Err(rustix::io::Errno::INTR)) {}
}
