//! Shim: the small process between the agent and a session, and the ancestor of all processes of that session.
//!
//! A session must outlive the agent, and a restarted agent must learn the exit status of a program that is not its child.
//! The shim starts the program, directly or in a sandbox, copies its output to the log and enforces the memory limit. After
//! the program has exited, it terminates the other processes and writes `exit.json`.
//!
//! Invariant: the shim exits only after all its descendants, and after `exit.json` is synced. There is one exception. If the
//! lifeline ends, the shim writes no `exit.json`, because the session did not exit on its own and must be restarted.

use std::fs;
use std::io::{self, PipeReader, Read as _};
use std::os::fd::{AsFd as _, RawFd};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::sys::signal::SigSet;
use regent_linux::family::{Family, send_term};
use regent_linux::files;
use regent_linux::lifeline::{Lifeline, ProcessHandle, ProcessId, stat};
use regent_linux::watchdog::FENCED;
use regent_runtime::Exit;
use rustix::process::{Resource, Rlimit, Signal};

use crate::cgroup::{self, Cgroup};
use crate::channel::{self, Failure, Reply, failed};
use crate::layout::{ExitRecord, LaunchRecord, ProcessRecord, SessionFolder};
use crate::log::BoundedLog;
use crate::memory;
use crate::parent::Parent;
use crate::relay::MAX_PIPE_BYTES;
use crate::sandbox::Sandbox;
use crate::signals::{self, RESCAN_INTERVAL};

/// Time for processes to exit after SIGTERM, if they outlive the program or the lifeline has ended.
const LEFTOVER_GRACE: Duration = Duration::from_secs(2);
/// Size of the read buffer.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Main function of `regent internal shim FOLDER`. Standard input is a channel to the agent, which first confirms that the
/// launch record is durable and then receives the result of the start.
pub(crate) fn main(folder: &Path) -> ExitCode {
    let folder = SessionFolder {
        path: folder.to_owned(),
    };
    let Err(failure) = run(&folder) else {
        return ExitCode::SUCCESS;
    };
    let _ = ProcessId::current().and_then(signals::kill_family);
    // The agent may have exited. The next one finds no process record.
    let _ = channel::send(io::stdin(), &Reply::Failed(failure), &[]);
    ExitCode::FAILURE
}

fn run(folder: &SessionFolder) -> Result<(), Failure> {
    let detached = detach();
    // Before any failure is reported: an unread message would reset the channel.
    channel::receive::<Reply>(io::stdin()).map_err(failed("the agent did not confirm the start"))?;
    detached.map_err(failed("cannot detach from the agent"))?;
    let launch = folder
        .launch()
        .and_then(|launch| Ok(launch.ok_or(io::ErrorKind::NotFound)?));
    let launch = launch.map_err(failed("cannot read the launch record"))?;
    let lifeline = launch.lifeline.map(Lifeline::open).transpose();
    let lifeline = lifeline.map_err(failed("cannot watch the lifeline"))?;
    if lifeline.as_ref().is_some_and(Lifeline::has_ended) {
        return Err(failed("cannot watch the lifeline")(io::Error::other(
            "the process has already ended",
        )));
    }
    files::reserve(&folder.exit_file()).map_err(failed("cannot reserve disk space"))?;
    let mut session = Supervisor::start(&launch, folder)?;
    folder
        .record(&session.running)
        .map_err(failed("cannot record the start"))?;
    // The agent may have exited. The next one reads the records.
    let _ = channel::send(io::stdin(), &Reply::Done, &[]);

    let exit = session.supervise(lifeline.as_ref()).unwrap_or_else(|error| {
        session.note(&format!("the program can no longer be watched: {error}"));
        let _ = signals::kill_family(launch.shim);
        Exit::Unknown
    });
    // Without a sandbox, the shim itself is in the groups. The agent removes what is left.
    if launch.sandbox.is_some() {
        for path in &launch.cgroups {
            let _ = cgroup::remove(path);
        }
    }
    // Without an exit record the session counts as missing, as after a power failure, and the next start restarts it.
    if !lifeline.as_ref().is_some_and(Lifeline::has_ended)
        && let Err(error) = files::write_reserved(
            &folder.exit_file(),
            &ExitRecord {
                shim: launch.shim,
                exit,
                is_halted: false,
            },
        )
    {
        session.note(&format!("cannot record the exit status: {error}"));
    }
    Ok(())
}

/// Drops what the agent inherited from its supervisor: open files, ignored and blocked signals, and the kernel session.
fn detach() -> io::Result<()> {
    let numbers: Vec<RawFd> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|number| *number > 2)
        .collect();
    for number in numbers {
        // Fails for the descriptor that listed this folder, which is already closed.
        let _ = nix::unistd::close(number);
    }
    let files = rustix::process::getrlimit(Resource::Nofile).maximum;
    rustix::process::setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files,
            maximum: files,
        },
    )?;
    SigSet::empty().thread_set_mask()?;
    // Programs inherit ignored signals, but not handlers.
    let ignored = stat(std::process::id())?.sigignore;
    let mut ignored: Vec<i32> = (1..32)
        .filter(|number| ignored >> (number - 1) & 1 == 1)
        .collect();
    ignored.retain(|number| !signal_hook::consts::FORBIDDEN.contains(number));
    for number in ignored {
        signal_hook::flag::register(number, Arc::default())?;
    }
    nix::unistd::setsid()?;
    Ok(rustix::process::set_child_subreaper(Some(
        rustix::process::getpid(),
    ))?)
}

/// Running session, as its shim sees it.
struct Supervisor<'a> {
    running: ProcessRecord,
    parent: Parent<'a>,
    sandbox: Option<Sandbox>,
    /// Output of the program. `None` after all processes have closed it.
    output: Option<PipeReader>,
    log: BoundedLog,
    kills_file: PathBuf,
    /// Consecutive checks at which the session exceeded its memory limit.
    excesses: u32,
    /// The agent is stopping the session, and sends SIGTERM itself.
    is_stopping: Arc<AtomicBool>,
}

impl<'a> Supervisor<'a> {
    fn start(launch: &'a LaunchRecord, folder: &SessionFolder) -> Result<Self, Failure> {
        let is_stopping = Arc::default();
        signal_hook::flag::register(signals::STOPPING.as_raw(), Arc::clone(&is_stopping))
            .map_err(failed("cannot handle signals"))?;
        let log = BoundedLog::open(folder.log_file(), launch.log_bytes);
        let listener = channel::listen(&folder.path).map_err(failed("cannot create the session's socket"))?;
        let (mut output, writer) = io::pipe().map_err(failed("cannot create a pipe"))?;
        // The session can open the pipe through `/proc` and take bytes that the shim is about to read.
        rustix::io::ioctl_fionbio(&output, true).map_err(failed("cannot configure a pipe"))?;
        let enter_cgroups = |processes: &[ProcessId]| {
            let cgroups = launch
                .cgroups
                .iter()
                .map(|path| Cgroup::create(path, &launch.spec, processes));
            cgroups
                .collect::<io::Result<Vec<_>>>()
                .map_err(failed("cannot create the session's control group"))
        };
        let new_parent =
            |listener| Parent::new(&launch.program, listener).map_err(failed("cannot handle signals"));
        let (mut parent, sandbox, cgroups, program);
        if let Some(plan) = &launch.sandbox {
            parent = new_parent(None)?;
            let mut created = Sandbox::create(launch, plan, folder, listener, writer, &mut output)?;
            if let Some(watchdog) = created.watchdog {
                parent.adopt_main(watchdog);
            }
            cgroups = enter_cgroups(&created.processes())?;
            program = created.start()?;
            sandbox = Some(created);
        } else {
            parent = new_parent(Some(listener))?;
            cgroups = enter_cgroups(&[launch.shim])?;
            let pid = parent.start_main(writer.as_fd())?.as_raw_pid().unsigned_abs();
            let start = stat(pid).map_err(failed("cannot read /proc"))?.starttime;
            program = ProcessId { pid, start };
            sandbox = None;
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let running = ProcessRecord {
            launch: launch.clone(),
            parent: sandbox.as_ref().map_or(launch.shim, |sandbox| sandbox.init),
            program,
            cgroups,
            started_at_ms: u64::try_from(now.as_millis()).unwrap_or_default(),
        };
        Ok(Self {
            running,
            parent,
            sandbox,
            output: Some(output),
            log,
            kills_file: folder.kills_file(),
            excesses: 0,
            is_stopping,
        })
    }

    /// Serves the session until all its processes have ended. Returns the exit status of the program.
    fn supervise(&mut self, lifeline: Option<&Lifeline>) -> io::Result<Exit> {
        let has_memory_controller = self.running.cgroups.iter().any(|cgroup| cgroup.limits_memory);
        let memory_limit = if has_memory_controller {
            None
        } else {
            self.running.launch.spec.memory_bytes
        };
        let pidfd = lifeline.and_then(Lifeline::handle).and_then(ProcessHandle::pidfd);
        let polls_lifeline = lifeline.is_some() && pidfd.is_none();
        let mut family = Family::of(self.running.parent);
        let mut is_out_of_memory = false;
        let mut next_check =
            (memory_limit.is_some() || polls_lifeline).then(|| Instant::now() + memory::CHECK_INTERVAL);
        let mut ended_at = None;
        while self.parent.has_children {
            let watched = [
                self.output.as_ref().map(PipeReader::as_fd),
                self.sandbox.as_ref().and_then(Sandbox::channel),
                if ended_at.is_none() { pidfd } else { None },
            ];
            let timeout = next_check.map(|at| at.saturating_duration_since(Instant::now()));
            let [has_output, has_news, is_cut] = self.parent.wait(watched, timeout)?;
            if has_output {
                self.copy_output(READ_BUFFER_BYTES);
            }
            if has_news && let Some(sandbox) = &mut self.sandbox {
                sandbox.receive();
            }
            let now = Instant::now();
            if ended_at.is_none() {
                let is_cut = is_cut || (polls_lifeline && lifeline.is_some_and(Lifeline::has_ended));
                if is_cut {
                    self.note("terminated, because the process that it was started for has ended");
                }
                if is_cut || self.status().is_some() {
                    ended_at = Some(now);
                    next_check = Some(now);
                    if self.parent.has_children && !self.is_stopping.load(Ordering::SeqCst) {
                        send_term(&family.members()?);
                    }
                }
            }
            if !self.parent.has_children || next_check.is_none_or(|at| at > now) {
                continue;
            }
            next_check = Some(now + ended_at.map_or(memory::CHECK_INTERVAL, |_| RESCAN_INTERVAL));
            match (ended_at, memory_limit) {
                (Some(at), _)
                    if now - at >= LEFTOVER_GRACE && !self.awaits_children(&mut family, now - at)? =>
                {
                    signals::kill_session(&self.running, &mut family)?;
                }
                (_, Some(limit)) => is_out_of_memory |= self.limit_memory(&mut family, limit)?,
                (_, None) => {}
            }
        }
        self.copy_output(MAX_PIPE_BYTES);
        if let Some(sandbox) = &mut self.sandbox {
            sandbox.receive();
        }
        // With a sandbox, the shim's own main program is the watchdog, if there is one.
        if self.sandbox.is_some()
            && let Some(watchdog) = self.parent.status
            && watchdog.code().is_none_or(|code| code == i32::from(FENCED))
        {
            return Ok(Exit::Fenced);
        }
        is_out_of_memory |= self
            .running
            .cgroups
            .iter()
            .any(|cgroup| cgroup.memory_kills() > 0);
        Ok(
            match self.status().map(|status| (status.code(), status.signal())) {
                Some((Some(code), _)) => Exit::Code(code),
                Some((_, Some(signal))) if signal == Signal::KILL.as_raw() && is_out_of_memory => {
                    Exit::OutOfMemory
                }
                Some((_, Some(signal))) => Exit::Signal(signal),
                _ => Exit::Unknown,
            },
        )
    }

    /// Returns true while children of a stopped program are in their grace period. A shell often ends before the program that
    /// it has started. Terminals do not count, because their shells ignore SIGTERM.
    fn awaits_children(&self, family: &mut Family, waited: Duration) -> io::Result<bool> {
        Ok(self.is_stopping.load(Ordering::SeqCst)
            && waited < self.running.launch.spec.grace()
            && family
                .members()?
                .iter()
                .any(|member| member.session == self.running.program.pid))
    }

    /// Returns the exit status of the program, after it has ended.
    fn status(&self) -> Option<ExitStatus> {
        self.sandbox
            .as_ref()
            .map_or(self.parent.status, |sandbox| sandbox.status)
    }

    /// Kills the largest processes until the others fit into the limit. Returns whether the program was among them.
    fn limit_memory(&mut self, family: &mut Family, limit: u64) -> io::Result<bool> {
        let victims = memory::victims(&family.members()?, limit);
        self.excesses = if victims.is_empty() { 0 } else { self.excesses + 1 };
        if self.excesses > memory::MAX_EXCESSES {
            self.note(&format!(
                "terminated, because it kept exceeding its memory limit of {limit} bytes"
            ));
            signals::kill_session(&self.running, family)?;
            return Ok(true);
        }
        for (victim, size) in &victims {
            victim.signal(Signal::KILL);
            // After a failure, only the log tells of this kill.
            let _ = memory::count_kill(&self.kills_file);
            self.note(&format!(
                "killed a process of {size} bytes, because the session exceeded its memory limit of {limit} bytes"
            ));
        }
        Ok(victims
            .iter()
            .any(|(victim, _)| victim.process == self.running.program))
    }

    /// Copies available output to the log, up to about `limit` bytes.
    fn copy_output(&mut self, limit: usize) {
        let mut buffer = [0; READ_BUFFER_BYTES];
        let mut copied = 0;
        while copied < limit
            && let Some(output) = &mut self.output
        {
            match output.read(&mut buffer) {
                Ok(0) => self.output = None,
                Ok(size) => {
                    self.log.append(&buffer[..size]);
                    copied += size;
                }
                Err(_) => return,
            }
        }
    }

    fn note(&mut self, text: &str) {
        self.log.append(format!("regent: {text}\n").as_bytes());
    }
}
