//! Starts the helper of saves, and freezes sessions for it.
//!
//! With sandboxes, the helper gets one of its own: the system's programs, the home, and the Unix user of that home. A freeze is
//! a process of its own, so that it ends in time even if the agent is killed.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use async_trait::async_trait;
use futures::FutureExt as _;
use regent_linux::family::Family;
use regent_linux::lifeline::stat;
use regent_runtime::saves::{Access, FREEZE_TIMEOUT, HELPER_MEMORY_BYTES, HelperSpec, HomeAccess, Thaw};
use regent_runtime::{RuntimeError, StartId};
use regent_stream::BoxedDuplex;
use regent_types::{HomeId, SessionName};
use rustix::process::{DumpableBehavior, Gid, Resource, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets, configure_capability_in_ambient_set, set_capabilities};
use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStderr;

use crate::engine::{Engine, io_error};
use crate::layout::{Layout, ProcessRecord, SessionLock};
use crate::sandbox::plan::User;
use crate::sandbox::{filter, init, view};
use crate::{ProcessRuntime, signals, users};

/// Niceness that a background helper adds. A weaker helper could not list a frozen home in time on a busy machine.
const BACKGROUND_NICENESS: i32 = 5;
/// Length of a helper's error output that is logged.
const LOGGED_ERROR_BYTES: u64 = 1024;
/// Path of the home in the helper's sandbox.
const HOME: &str = "/.home";

#[async_trait]
impl HomeAccess for ProcessRuntime {
    async fn has_home(&self, home: HomeId) -> Result<bool, RuntimeError> {
        self.state
            .blocking(move |engine| Ok(engine.existing_home(home)?.is_some()))
            .await
    }

    async fn start_helper(&self, spec: HelperSpec) -> Result<BoxedDuplex, RuntimeError> {
        let command = self
            .state
            .blocking(move |engine| helper_command(engine, &spec))
            .await?;
        let (pipe, mut child) = spawn(command).map_err(io_error("cannot start the helper"))?;
        tokio::spawn(async move { child.wait().await });
        Ok(Box::new(pipe))
    }

    async fn freeze(&self, session: &SessionName, start_id: StartId) -> Option<Thaw> {
        let state = self.state.clone();
        let session = session.clone();
        let mut command = Command::new(&state.engine.options.regent);
        command
            .args(["internal", "freeze"])
            .arg(state.engine.layout.data());
        command
            .args([session.to_string(), start_id.to_string()])
            .process_group(0);
        let (mut pipe, mut child) = spawn(command).ok()?;
        let ended = tokio::spawn(async move {
            let code = child.wait().await.ok().and_then(|status| status.code());
            // If a signal has killed the freezing process, the session may still be frozen, so the agent thaws it.
            if code.is_none() {
                let thaw = move |engine: &Engine| {
                    let thawed = lock_awake(&engine.layout, &session, start_id)
                        .and_then(|(_lock, running)| signals::thaw(&running, &BTreeSet::new()));
                    thawed.map_err(io_error("cannot resume the session's processes"))
                };
                let error = state.blocking(thaw).await.err().map(tracing::field::display);
                tracing::warn!(error, "the freeze of a session was killed; resuming the session");
            }
            code == Some(0)
        });

        // `freeze_main` writes a byte when the session is frozen, and thaws the session when the pipe closes.
        pipe.read_u8().await.ok()?;
        let thaw = async move {
            drop(pipe);
            ended.await.unwrap_or(false)
        };
        Some(thaw.boxed())
    }

    async fn activity(&self, session: &SessionName, _: StartId) -> Option<u64> {
        let folder = self.state.engine.layout.session(session);
        regent_runtime::run_blocking(move || activity(&folder.running().ok()??).ok()).await
    }
}

/// Starts a program with a socket as its standard input and output.
fn spawn(mut command: Command) -> io::Result<(tokio::net::UnixStream, tokio::process::Child)> {
    let (own, other) = UnixStream::pair()?;
    command
        .env_clear()
        .env("TZ", "UTC")
        .current_dir("/")
        .stderr(Stdio::piped());
    command
        .stdin(OwnedFd::from(other.try_clone()?))
        .stdout(OwnedFd::from(other));
    own.set_nonblocking(true)?;
    let own = tokio::net::UnixStream::from_std(own)?;
    let mut child = tokio::process::Command::from(command).spawn()?;
    if let Some(stderr) = child.stderr.take() {
        tokio::spawn(log_errors(stderr));
    }
    Ok((own, child))
}

/// Logs the start of a helper's error output, which has the reason of a crash.
async fn log_errors(mut stderr: ChildStderr) -> io::Result<u64> {
    let mut start = Vec::new();
    (&mut stderr)
        .take(LOGGED_ERROR_BYTES)
        .read_to_end(&mut start)
        .await?;
    if !start.is_empty() {
        tracing::warn!(output = ?String::from_utf8_lossy(&start), "a helper of saves printed an error");
    }
    tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await
}

fn helper_command(engine: &Engine, spec: &HelperSpec) -> Result<Command, RuntimeError> {
    let (home, user) = engine.home_for_helper(spec)?;
    let niceness = if spec.is_background {
        BACKGROUND_NICENESS
    } else {
        0
    };
    let niceness = niceness.to_string();
    let Some((sandboxes, user)) = engine.sandboxes.as_ref().zip(user) else {
        let mut command = Command::new(&engine.options.regent);
        command
            .args(["internal", "confine", "none", &niceness])
            .arg(home.unwrap_or_else(|| "/".into()));
        return Ok(command);
    };

    let plan = sandboxes
        .plan(&engine.options.regent, PathBuf::new(), user)
        .map_err(io_error("cannot plan the sandbox of the helper"))?;
    let mut bwrap = Command::new(&plan.bwrap);
    bwrap.args([
        "--unshare-pid",
        "--unshare-ipc",
        "--unshare-net",
        "--unshare-uts",
        "--new-session",
    ]);
    bwrap.args([
        "--proc",
        "/proc",
        "--dir",
        "/run",
        "--dir",
        "/run/regent",
        "--dir",
        HOME,
    ]);
    // The static binary of a release cannot look up `getrandom`, so it reads its random numbers from these devices.
    bwrap.args(["--dir", "/dev"]);
    for device in ["/dev/random", "/dev/urandom"] {
        bwrap.args(["--dev-bind", device, device]);
    }
    view::mount_system(&mut bwrap, &plan);
    if let Some(home) = home {
        let bind = if spec.access == Access::Write {
            "--bind"
        } else {
            "--ro-bind"
        };
        bwrap.arg(bind).arg(home).arg(HOME);
    }
    let (User::Assigned(id) | User::Mapped(id)) = user;
    bwrap.args([
        "--remount-ro",
        "/",
        "--",
        view::REGENT,
        "internal",
        "confine",
        &id.to_string(),
        &niceness,
        HOME,
    ]);
    Ok(bwrap)
}

/// Main function of `regent internal confine`. Gives up rights, and becomes the helper. `user` is `None` without a sandbox.
pub(crate) fn confine_main(user: Option<u32>, niceness: i32, home: &Path) -> ExitCode {
    if confine(user, niceness).is_ok() {
        // `exec` returns only if it fails.
        let _ = Command::new("/proc/self/exe")
            .arg0("regent")
            .args(["internal", "home"])
            .arg(home)
            .exec();
    }
    // No message is needed here, because the agent reports the end of the helper.
    ExitCode::FAILURE
}

/// Lowers the priority, the memory limit and the rights of this process.
fn confine(user: Option<u32>, niceness: i32) -> io::Result<()> {
    rustix::process::nice(niceness)?;
    init::raise_oom_score();
    init::lower_limit(Resource::Data, |limit| limit.min(HELPER_MEMORY_BYTES))?;

    if let Some(id) = user
        && rustix::process::geteuid().is_root()
    {
        users::become_user(Uid::from_raw(id), Gid::from_raw(id))?;
    }
    if !rustix::process::geteuid().is_root() {
        // Fails on a machine without user namespaces. A save then names the files that it cannot read.
        let _ = allow_reading_own_files();
    }

    // The filter comes last, because it forbids the user namespace that `allow_reading_own_files` creates.
    if user.is_some() {
        filter::install()?;
    }
    Ok(())
}

/// Lets the next program read all files of this user, whatever their mode. The capability belongs to a new user namespace that
/// maps only this user, so it opens no file of another user.
fn allow_reading_own_files() -> io::Result<()> {
    let user = rustix::process::geteuid().as_raw();
    let group = rustix::process::getegid().as_raw();
    // A change of the user makes a process undumpable. Its id maps in `/proc` then belong to root, and the writes would fail.
    rustix::process::set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;

    let read = CapabilitySet::DAC_READ_SEARCH;
    set_capabilities(
        None,
        CapabilitySets {
            effective: read,
            permitted: read,
            inheritable: read,
        },
    )?;
    Ok(configure_capability_in_ambient_set(read, true)?)
}

/// Main function of `regent internal freeze`. Writes a byte when the session is frozen, and thaws it at the end of its input.
/// Fails if the freeze has ended earlier.
pub(crate) fn freeze_main(data: &Path, session: &SessionName, start_id: StartId) -> ExitCode {
    let run = || {
        let mut agent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let (_lock, running) = lock_awake(&Layout::open(data)?, session, start_id)?;
        // Jobs that their user has suspended must stay stopped.
        let members = Family::of(running.parent).members()?.into_iter();
        let stopped = members
            .filter(|member| matches!(member.state, 'T' | 't'))
            .map(|member| member.process)
            .collect();

        let deadline = Instant::now() + FREEZE_TIMEOUT;
        let held = signals::freeze(&running, FREEZE_TIMEOUT).and_then(|()| {
            agent.write_all(&[1])?;
            wait_for_end_of_input(&mut agent, deadline)
        });
        // Thaw after a failure, too: some or all processes may be frozen.
        signals::thaw(&running, &stopped).and(held)
    };
    run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// Waits until the agent closes its end of the stream. Fails at the deadline.
fn wait_for_end_of_input(agent: &mut UnixStream, deadline: Instant) -> io::Result<()> {
    loop {
        // Fails if no time is left.
        agent.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now())))?;
        match agent.read(&mut [0]) {
            // A pause of this process interrupts a read that has a timeout; see signal(7).
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.map(drop),
        }
    }
}

/// Locks a session against all other actions. Fails unless this start runs and is not hibernated.
fn lock_awake(
    layout: &Layout,
    session: &SessionName,
    start_id: StartId,
) -> io::Result<(SessionLock, ProcessRecord)> {
    let lock = layout.lock(session)?;
    let folder = layout.session(session);
    match folder.running()? {
        Some(running) if running.launch.spec.start_id == start_id && !folder.is_hibernated()? => {
            Ok((lock, running))
        }
        _ => {
            lock.remove();
            Err(io::ErrorKind::NotFound.into())
        }
    }
}

/// Hashes the context switches and processor times of all threads, and the page faults of the processes that have ended.
/// Processor time alone would miss a short write, because the kernel counts it in ticks.
fn activity(running: &ProcessRecord) -> io::Result<u64> {
    let mut hasher = DefaultHasher::new();
    for member in Family::of(running.parent).members()? {
        let pid = member.process.pid;
        let stat = stat(pid)?;
        (pid, stat.utime, stat.stime).hash(&mut hasher);
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let status = fs::read_to_string(thread?.path().join("status"))?;
            let (_, context_switches) = status
                .rsplit_once("\nvoluntary_ctxt_switches")
                .ok_or(io::ErrorKind::Unsupported)?;
            context_switches.hash(&mut hasher);
        }
    }
    (running.parent.pid, stat(running.parent.pid)?.cminflt).hash(&mut hasher);
    Ok(hasher.finish())
}
