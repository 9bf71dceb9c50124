//! Shim: the small process between the agent and a session's program.
//!
//! The program must outlive the agent, and a restarted agent must learn the exit status of a program that is
//! not its child. So each program is the child of a shim, which uses few resources: it has no tokio runtime
//! and sleeps in `poll`.
//!
//! The shim creates a kernel session, applies the limits, starts the program, records both processes and
//! copies the output to the log. After the program exits, it terminates leftover processes and writes
//! `exit.json`. It is the subreaper of the session: orphaned processes become its children, so they can be
//! found, and a second thread reaps them.
//!
//! Invariant: once the shim has replied `started`, either a process of the session is running or `exit.json`
//! is synced. There is one exception. If the lifeline ends, the shim terminates the session and exits without
//! `exit.json`, because the session did not exit on its own and must be restarted.

use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open};

use super::layout::{ExitRecord, LaunchRecord, ProcessRecord, SessionFolder, ShimReply, boot_id};
use super::log::BoundedLog;
use super::{limits, memory, signals};
use regent_runtime::Exit;
use regent_runtime::files;
use regent_runtime::lifeline::{Lifeline, ProcessHandle, ProcessId, poll_for, stat};

/// Time for processes to exit after SIGTERM, if they outlive the program or the lifeline has ended.
const LEFTOVER_GRACE: Duration = Duration::from_secs(2);

/// Interval of polling program and lifeline where the kernel has no pidfds.
const POLL_WITHOUT_PIDFD: Duration = Duration::from_millis(200);

/// Stack size of the thread that reaps children.
const REAPER_STACK: usize = 64 * 1024;

/// Size of the read buffer, equal to the capacity of a pipe.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Main function of `regent internal shim --spec FILE`. Replies with one line on standard output.
///
/// Closes all files except the standard ones, so the caller must not have opened any.
pub fn shim_main(launch_file: &Path) -> ExitCode {
    match close_inherited_files()
        .map_err(|error| failed("cannot close inherited files", &error))
        .and_then(|()| run(launch_file))
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            send_reply(&failure);
            ExitCode::FAILURE
        }
    }
}

fn run(launch_file: &Path) -> Result<(), ShimReply> {
    let launch = files::read_json::<LaunchRecord>(launch_file)
        .and_then(|launch| launch.ok_or_else(|| io::ErrorKind::NotFound.into()))
        .map_err(|error| failed("cannot read the launch file", &error))?;
    let folder = SessionFolder {
        path: launch.folder.clone(),
    };
    // Fails if this process already leads a process group, for example if a shell started it.
    if let Err(error) = rustix::process::setsid()
        && rustix::process::getsid(None) != Ok(rustix::process::getpid())
    {
        return Err(failed("cannot create a kernel session", &error.into()));
    }
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
        .map_err(|error| failed("cannot become a subreaper", &error.into()))?;
    let lifeline = match launch.lifeline.map(Lifeline::open).transpose() {
        Ok(Some(lifeline)) if lifeline.has_ended() => {
            let ended = io::Error::other("the process has already ended");
            return Err(failed("cannot watch the lifeline", &ended));
        }
        Ok(lifeline) => lifeline,
        Err(error) => return Err(failed("cannot watch the lifeline", &error)),
    };
    let spec = &launch.spec;
    let limits = limits::apply(launch.cgroup.as_deref(), spec.cpu_milli, spec.memory_bytes)
        .map_err(|error| failed("cannot apply the limits", &error))?;

    files::reserve(&folder.exit_file()).map_err(|error| failed("cannot reserve disk space", &error))?;
    let (output, writer) = io::pipe().map_err(|error| failed("cannot create a pipe", &error))?;
    let mut child = start_program(&launch, writer)?;
    let started = (|| {
        let program = ProcessId {
            pid: child.id(),
            start: stat(child.id())?.starttime,
        };
        let shim = ProcessId::current()?;
        let running = ProcessRecord {
            shim,
            program,
            boot: boot_id(),
            started_at_ms: unix_ms(),
            limits: limits.applied,
        };
        files::write_json(&folder.process_file(), &running)?;
        Ok(running)
    })();
    let running = match started {
        Ok(running) => running,
        Err(error) => {
            terminate_leftovers(&launch);
            // Reaps the program, so that nothing is left when the error is reported.
            let _ = child.wait();
            return Err(failed("cannot record the start", &error));
        }
    };
    let program = running.program;
    // Before the reply, so that the log of a started session can be read.
    let mut log = BoundedLog::open(folder.log_file(), launch.log_bytes);
    send_reply(&ShimReply::Started(running));

    let exit = supervise(
        &launch,
        limits.watched_memory,
        &child,
        lifeline.as_ref(),
        output,
        &mut log,
    );
    // The session ended together with `regent dev`. Without an exit record it counts as missing, as after a
    // power failure, and the next start restarts it.
    if lifeline.as_ref().is_some_and(Lifeline::has_ended) {
        return Ok(());
    }
    let exit = exit.unwrap_or_else(|error| {
        log.append(format!("regent: the program can no longer be watched: {error}\n").as_bytes());
        Exit::Unknown
    });
    if let Err(error) = files::write_reserved(
        &folder.exit_file(),
        &ExitRecord {
            program,
            exit,
            at_ms: unix_ms(),
        },
    ) {
        log.append(format!("regent: cannot record the exit status: {error}\n").as_bytes());
    }
    Ok(())
}

/// Closes files that the agent inherited from its supervisor. Otherwise the session, which outlives the
/// agent, would keep the agent's locks and sockets open.
fn close_inherited_files() -> io::Result<()> {
    let numbers: Vec<RawFd> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|number| *number > 2)
        .collect();
    for number in numbers {
        // Fails for the descriptor that listed this folder, which is already closed.
        let _ = nix::unistd::close(number);
    }
    Ok(())
}

fn start_program(launch: &LaunchRecord, writer: io::PipeWriter) -> Result<Child, ShimReply> {
    let stderr = writer
        .try_clone()
        .map_err(|error| failed("cannot duplicate a file descriptor", &error))?;
    let mut command = Command::new(&launch.program);
    if let Some(id) = launch.user_id {
        // Also drops root's supplementary groups. The program must own the pipe to open `/dev/stdout`.
        command.uid(id).gid(id);
        std::os::unix::fs::fchown(&writer, Some(id), Some(id))
            .map_err(|error| failed("cannot change the owner of the output pipe", &error))?;
    }
    command
        .args(&launch.args)
        .env_clear()
        .envs(&launch.env)
        .current_dir(&launch.home)
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(stderr)
        .process_group(0)
        .spawn()
        .map_err(|error| failed(&format!("cannot start {:?}", launch.program), &error))
}

/// Copies the program's output until the program exits. Terminates the session if the lifeline ends or if the
/// session uses more than `memory_limit` bytes. Finally terminates leftover processes.
fn supervise(
    launch: &LaunchRecord,
    memory_limit: Option<u64>,
    child: &Child,
    lifeline: Option<&Lifeline>,
    mut output: io::PipeReader,
    log: &mut BoundedLog,
) -> io::Result<Exit> {
    // The child has not been reaped, so its pid cannot be reused yet.
    let pidfd = pidfd_open(Pid::from_child(child), PidfdFlags::empty()).ok();
    let exited = reap_children(Pid::from_child(child))?;
    let held = lifeline.and_then(Lifeline::handle);
    let has_pidfds = pidfd.is_some() && held.is_none_or(|held| held.pidfd().is_some());
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    let mut output_open = true;
    let interval = match memory_limit {
        Some(_) => Some(memory::CHECK_INTERVAL),
        None => (!has_pidfds).then_some(POLL_WITHOUT_PIDFD),
    };
    let mut memory_checked = Instant::now();
    let exit = loop {
        let mut fds = Vec::with_capacity(3);
        if output_open {
            fds.push(PollFd::from_borrowed_fd(output.as_fd(), PollFlags::IN));
        }
        fds.extend(
            pidfd
                .as_ref()
                .map(|fd| PollFd::from_borrowed_fd(fd.as_fd(), PollFlags::IN)),
        );
        fds.extend(
            held.and_then(ProcessHandle::pidfd)
                .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)),
        );
        poll_for(&mut fds, interval)?;
        if output_open && !fds[0].revents().is_empty() {
            match output.read(&mut buffer)? {
                0 => output_open = false,
                n => log.append(&buffer[..n]),
            }
        }
        match exited.try_recv() {
            Ok(status) => break exit_of(status, launch.cgroup.as_deref()),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => return Err(io::ErrorKind::NotFound.into()),
        }
        if lifeline.is_some_and(Lifeline::has_ended) {
            log.append(b"regent: terminated, because the process that it was started for has ended\n");
            terminate_leftovers(launch);
            let status = exited.recv().map_err(io::Error::other)?;
            break exit_of(status, None);
        }
        if let Some(limit) = memory_limit
            && memory_checked.elapsed() >= memory::CHECK_INTERVAL
        {
            memory_checked = Instant::now();
            if let Some(used) = memory::excess(&launch.folder, limit) {
                let text = format!(
                    "regent: terminated, because it used {used} bytes of memory; its limit is {limit}\n"
                );
                log.append(text.as_bytes());
                signals::terminate_members(&launch.folder, Duration::ZERO, None)?;
                break Exit::OutOfMemory;
            }
        }
    };
    terminate_leftovers(launch);
    drain(&mut output, &mut buffer, log);
    Ok(exit)
}

/// Starts a thread that reaps the program and the session's orphans. Returns a channel for the program's exit
/// status.
fn reap_children(program: Pid) -> io::Result<Receiver<ExitStatus>> {
    let (sender, exited) = mpsc::sync_channel(1);
    let reap = move || {
        loop {
            match rustix::process::wait(WaitOptions::empty()) {
                Ok(Some((pid, status))) if pid == program => {
                    // Fails only if the receiver has returned an error.
                    let _ = sender.send(ExitStatus::from_raw(status.as_raw()));
                }
                Ok(_) | Err(Errno::INTR) => {}
                // Without children, no orphans can appear either.
                Err(_) => return,
            }
        }
    };
    std::thread::Builder::new().stack_size(REAPER_STACK).spawn(reap)?;
    Ok(exited)
}

/// Terminates leftover processes of the session. The agent's later scans find any that survive.
fn terminate_leftovers(launch: &LaunchRecord) {
    let _ = signals::terminate_members(&launch.folder, LEFTOVER_GRACE, None);
}

/// Reads the remaining output from the pipe, without waiting for processes that may still hold it open.
fn drain(output: &mut io::PipeReader, buffer: &mut [u8], log: &mut BoundedLog) {
    if rustix::fs::fcntl_setfl(output.as_fd(), rustix::fs::OFlags::NONBLOCK).is_err() {
        return;
    }
    // Limited, because a surviving process could keep writing. All output of the ended ones fits.
    for _ in 0..32 {
        match output.read(buffer) {
            Ok(n) if n > 0 => log.append(&buffer[..n]),
            _ => return,
        }
    }
}

fn exit_of(status: ExitStatus, cgroup: Option<&Path>) -> Exit {
    match (status.code(), status.signal()) {
        (Some(code), _) => Exit::Code(code),
        (None, Some(signal))
            if signal == Signal::KILL.as_raw() && cgroup.is_some_and(limits::ran_out_of_memory) =>
        {
            Exit::OutOfMemory
        }
        (None, Some(signal)) => Exit::Signal(signal),
        (None, None) => Exit::Unknown,
    }
}

fn failed(what: &str, error: &io::Error) -> ShimReply {
    let permanent = matches!(
        error.kind(),
        io::ErrorKind::NotFound
            | io::ErrorKind::PermissionDenied
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::ArgumentListTooLong
    ) || error.raw_os_error() == Some(rustix::io::Errno::NOEXEC.raw_os_error());
    ShimReply::Failed {
        reason: format!("{what}: {error}"),
        permanent,
    }
}

fn send_reply(reply: &ShimReply) {
    let mut line = serde_json::to_vec(reply).expect("a reply can be encoded");
    line.push(b'\n');
    // The agent may have exited. The next one reads the records.
    let mut out = io::stdout().lock();
    let _ = out.write_all(&line).and_then(|()| out.flush());
}

fn unix_ms() -> u64 {
    0
}
