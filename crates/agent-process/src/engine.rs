//! Actions of the process runtime, as blocking functions.
//!
//! Each action locks the session, checks the fence, inspects the session and then acts. Invariant: decisions
//! are based only on data read from disk and `/proc` under the session's lock, never on state in memory. A
//! failed start terminates all its processes before it returns the error.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use parking_lot::Mutex;
use regent_types::stream::{LogRequest, PortTarget};
use regent_types::{SessionName, Token};

use super::layout::{self, LaunchRecord, Layout, ProcessRecord, SessionFolder, boot_id};
use super::options::ProcessOptions;
use super::scan::Scan;
use super::sockets::KnownListeners;
use super::{limits, log_reader, signals, sockets};
use regent_runtime::exec::LogStream;
use regent_runtime::fence::Fence;
use regent_runtime::files;
use regent_runtime::lifeline::ProcessId;
use regent_runtime::{
    Exit, Generation, HibernateMode, Observed, ObservedState, RuntimeError, SessionRef, StartSpec, Stop,
};

/// Time for a shim to exit after its program. It terminates leftover processes for up to two seconds and
/// syncs a file.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Grace period for replacing an older generation, and for hibernating a session by stopping it.
const REPLACE_GRACE: Duration = Duration::from_secs(10);

/// Maximum number of times that a list inspects sessions again that are being replaced at that moment. After
/// that it omits them, and the command that replaces them reports the result.
const MAX_RESCANS: usize = 3;

/// Session that was started or already existed.
#[derive(Debug)]
pub(super) struct LaunchedSession {
    pub(super) observed: Observed,
    /// Process to watch, if the session is running.
    pub(super) shim: Option<ProcessId>,
    /// Handle to the shim if it is a child of this process, to reap it when it ends.
    pub(super) child: Option<Child>,
    /// Time to wait for the port, if the session was just started.
    pub(super) ready_within: Option<Duration>,
}

/// Meaning of the end of a watched process.
#[derive(Debug)]
pub(super) enum AfterEnd {
    /// The session exited.
    SessionExited { token: Token, exit: Exit },
    /// Only the shim ended. The program is still running.
    ProgramStillRunning { program: ProcessId },
    /// The session was stopped, hibernated or replaced.
    Ignore,
}

/// State of a session, with the process to watch.
pub(super) struct Inspection {
    pub(super) observed: Observed,
    watch: Option<ProcessId>,
    pub(super) launch: Option<LaunchRecord>,
}

impl Inspection {
    /// Returns whether the session was started, but has neither a process nor a recorded exit.
    fn vanished(&self) -> bool {
        self.observed.state == ObservedState::Exited(Exit::Unknown)
    }
}

#[derive(Debug)]
pub(super) struct Engine {
    pub(super) options: ProcessOptions,
    pub(super) layout: Layout,
    fence: Fence,
    boot: String,
    /// Ports assigned by this process. The kernel may offer a port again before the session has bound it.
    pub(super) ports: Mutex<BTreeMap<SessionName, u16>>,
    listeners: KnownListeners,
}

impl Engine {
    pub(super) fn open(options: ProcessOptions) -> Result<Self, RuntimeError> {
        let layout = Layout::open(&options.data).map_err(io_error(format!(
            "cannot open the data folder {}",
            options.data.display()
        )))?;
        if let Some(ids) = options.users {
            layout
                .prepare_users(ids, &options.regent)
                .map_err(io_error("cannot prepare separate Unix users for sessions"))?;
        }
        let fence = Fence::open(layout.data())?;
        signals::kill_orphaned_programs(&layout.sessions())
            .map_err(io_error("cannot end programs of a former agent"))?;
        Ok(Self {
            options,
            layout,
            fence,
            boot: boot_id(),
            ports: Mutex::default(),
            listeners: KnownListeners::default(),
        })
    }

    pub(super) fn data(&self) -> &Path {
        self.layout.data()
    }

    pub(super) fn log_file(&self, session: &SessionName) -> PathBuf {
        self.layout.session(session).log_file()
    }

    pub(super) fn take_over(&self, token: Token) -> Result<(), RuntimeError> {
        Ok(self.fence.admit(token)?)
    }

    pub(super) fn start(&self, spec: &StartSpec) -> Result<LaunchedSession, RuntimeError> {
        let lock = self.lock(&spec.session)?;
        self.fence.admit(spec.token)?;
        let folder = self.layout.session(&spec.session);
        match self.inspect(&folder, &Scan::take().map_err(io_error("cannot read /proc"))?)? {
            Some(inspection) if inspection.observed.generation > spec.generation => {
                return Err(RuntimeError::StaleGeneration {
                    session: spec.session.clone(),
                    have: inspection.observed.generation,
                    asked: spec.generation,
                });
            }
            Some(inspection) if inspection.observed.generation == spec.generation => {
                return Ok(LaunchedSession {
                    shim: inspection.watch,
                    child: None,
                    ready_within: None,
                    observed: inspection.observed,
                });
            }
            // Removes an older generation, or the remains of a start during which the agent was killed.
            _ => self.remove(&spec.session, &folder, REPLACE_GRACE)?,
        }
        let launched = self.launch(spec, &folder);
        if launched.is_err() {
            match self.remove(&spec.session, &folder, Duration::ZERO) {
                Ok(()) => lock.remove(),
                Err(error) => {
                    tracing::error!(session = %spec.session, %error, "failed to clean up after a failed start");
                }
            }
        }
        launched
    }

    pub(super) fn stop(&self, session: &SessionRef, how: Stop) -> Result<(), RuntimeError> {
        let lock = self.lock(&session.session)?;
        self.fence.admit(session.token)?;
        let folder = self.layout.session(&session.session);
        if let Some(inspection) =
            self.inspect(&folder, &Scan::take().map_err(io_error("cannot read /proc"))?)?
            && inspection.observed.generation > session.generation
        {
            return Err(RuntimeError::StaleGeneration {
                session: session.session.clone(),
                have: inspection.observed.generation,
                asked: session.generation,
            });
        }
        let launch = folder
            .launch()
            .map_err(|error| stop_incomplete(&session.session, &error))?;
        self.remove(&session.session, &folder, how.grace)?;
        if let Some(LaunchRecord { spec, .. }) =
            launch.filter(|launch| how.delete_home && launch.spec.persistent_home)
        {
            self.delete_home(&spec)?;
        }
        lock.remove();
        Ok(())
    }

    /// Deletes a persistent home folder, unless another session uses it.
    fn delete_home(&self, spec: &StartSpec) -> Result<(), RuntimeError> {
        let failed = io_error("cannot delete the session's home folder");
        let delete = || {
            for entry in fs::read_dir(self.layout.sessions())? {
                let other = SessionFolder { path: entry?.path() };
                let same = |other: LaunchRecord| {
                    let other = other.spec;
                    other.persistent_home
                        && (other.home_owner(), &other.template) == (spec.home_owner(), &spec.template)
                };
                if other.launch()?.is_some_and(same) {
                    tracing::info!(session = %spec.session, "keeping the home folder: another session uses it");
                    return Ok(());
                }
            }
            match fs::remove_dir_all(self.layout.home(&spec.home_owner(), &spec.template)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            }
        };
        delete().map_err(failed)
    }

    pub(super) fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        let _lock = self.lock(&session.session)?;
        self.fence.admit(session.token)?;
        let folder = self.layout.session(&session.session);
        let scan = Scan::take().map_err(io_error("cannot read /proc"))?;
        let inspection = self.inspect_existing(&session.session, session.generation, &folder, &scan)?;
        let mut observed = inspection.observed;
        if let ObservedState::Exited(exit) = observed.state {
            return Err(RuntimeError::WrongState {
                session: session.session.clone(),
                action: "hibernate",
                state: exit.to_string(),
            });
        }
        // Marks the session first. After a crash it is reported as hibernated, and the redelivered command
        // completes the rest.
        if observed.state == ObservedState::Running {
            folder
                .mark_hibernated()
                .map_err(io_error("cannot mark the session as hibernated"))?;
        }
        match hibernate_mode(inspection.launch.as_ref()) {
            HibernateMode::Pause => signals::freeze(&folder.path),
            HibernateMode::Restart => signals::terminate_members(&folder.path, REPLACE_GRACE, None)
                .and_then(|()| signals::terminate_shims(&folder.path, SHIM_EXIT_TIMEOUT)),
        }
        .map_err(|error| stop_incomplete(&session.session, &error))?;
        observed.state = ObservedState::Hibernated;
        Ok(observed)
    }

    pub(super) fn wake(&self, session: &SessionRef) -> Result<LaunchedSession, RuntimeError> {
        let _lock = self.lock(&session.session)?;
        self.fence.admit(session.token)?;
        let folder = self.layout.session(&session.session);
        let scan = Scan::take().map_err(io_error("cannot read /proc"))?;
        let inspection = self.inspect_existing(&session.session, session.generation, &folder, &scan)?;
        let Inspection {
            mut observed,
            watch,
            launch,
        } = inspection;
        let unmark = || {
            files::remove_synced(&folder.hibernated_file())
                .map_err(io_error("cannot remove the session's hibernation mark"))
        };
        match (observed.state, hibernate_mode(launch.as_ref())) {
            (ObservedState::Exited(exit), _) => Err(RuntimeError::WrongState {
                session: session.session.clone(),
                action: "wake",
                state: exit.to_string(),
            }),
            (ObservedState::Hibernated, HibernateMode::Restart) => {
                let mut spec = launch.expect("this mode is only set by a launch record").spec;
                spec.token = session.token;
                // Terminates leftover processes of an interrupted hibernate or wake, which would otherwise
                // run twice.
                signals::terminate_shims(&folder.path, Duration::ZERO)
                    .and_then(|()| signals::terminate_members(&folder.path, Duration::ZERO, None))
                    .map_err(|error| stop_incomplete(&session.session, &error))?;
                for old in [folder.process_file(), folder.exit_file()] {
                    files::remove_synced(&old).map_err(io_error("cannot remove an old session record"))?;
                }
                let launched = self.launch(&spec, &folder).inspect_err(|_| {
                    // The mark and the files still exist, so the session stays hibernated.
                    let ended = signals::terminate_shims(&folder.path, Duration::ZERO)
                        .and_then(|()| signals::terminate_members(&folder.path, Duration::ZERO, None));
                    if let Err(error) = ended {
                        tracing::error!(session = %session.session, %error, "failed to clean up after a failed wake");
                    }
                })?;
                unmark()?;
                Ok(launched)
            }
            (ObservedState::Running | ObservedState::Hibernated, _) => {
                // Also applies to running sessions, because an interrupted wake may have resumed only some
                // processes.
                signals::thaw(&folder.path).map_err(io_error("cannot resume the session's processes"))?;
                unmark()?;
                observed.state = ObservedState::Running;
                Ok(LaunchedSession {
                    observed,
                    shim: watch,
                    child: None,
                    ready_within: None,
                })
            }
        }
    }

    /// Lists all sessions. Returns the process to watch for each session that has not exited.
    pub(super) fn list(&self) -> Result<Vec<(Observed, Option<ProcessId>)>, RuntimeError> {
        let mut folders = BTreeSet::new();
        let sessions = self.layout.sessions();
        for entry in fs::read_dir(&sessions).map_err(io_error("cannot read the sessions folder"))? {
            folders.insert(entry.map_err(io_error("cannot read the sessions folder"))?.path());
        }
        let scan = Scan::take().map_err(io_error("cannot read /proc"))?;
        folders.extend(scan.folders(&sessions));
        let mut found = Vec::with_capacity(folders.len());
        let mut vanished_sessions = Vec::new();
        for path in folders {
            let folder = SessionFolder { path };
            match self.inspect(&folder, &scan)? {
                Some(inspection) if inspection.vanished() => {
                    vanished_sessions.push((folder, inspection.observed.pid));
                }
                Some(inspection) => found.push((inspection.observed, inspection.watch)),
                None => {}
            }
        }
        // A list takes no locks. If a session starts after the scan, its record exists but the scan lacks its
        // process. So sessions without a process are checked again with a newer scan.
        for _ in 0..MAX_RESCANS {
            if vanished_sessions.is_empty() {
                break;
            }
            let scan = Scan::take().map_err(io_error("cannot read /proc"))?;
            for (folder, before) in std::mem::take(&mut vanished_sessions) {
                match self.inspect(&folder, &scan)? {
                    Some(inspection) if inspection.vanished() && inspection.observed.pid != before => {
                        vanished_sessions.push((folder, inspection.observed.pid));
                    }
                    Some(inspection) => found.push((inspection.observed, inspection.watch)),
                    None => {}
                }
            }
        }
        found.sort_by(|(a, _), (b, _)| a.session.cmp(&b.session));
        Ok(found)
    }

    /// Returns the addresses of a port that a program of the session listens on. Without this check, users could connect to
    /// other sessions and to services of this machine.
    pub(super) fn addresses(
        &self,
        session: &SessionName,
        generation: Generation,
        target: PortTarget,
    ) -> Result<Vec<SocketAddr>, RuntimeError> {
        let folder = self.layout.session(session);
        let wrong_state = |state: &str| RuntimeError::WrongState {
            session: session.clone(),
            action: "connect to",
            state: state.to_owned(),
        };
        let hibernated = folder.is_hibernated();
        if hibernated.map_err(io_error("cannot read the session's hibernation mark"))? {
            return Err(wrong_state("is hibernated"));
        }
        self.listeners.addresses(session, generation, target, || {
            let scan = Scan::take().map_err(io_error("cannot read /proc"))?;
            let inspection = self.inspect_existing(session, generation, &folder, &scan)?;
            if let ObservedState::Exited(exit) = inspection.observed.state {
                return Err(wrong_state(&exit.to_string()));
            }
            let unreachable = |reason: &str| RuntimeError::PortUnreachable {
                session: session.clone(),
                target,
                reason: reason.to_owned(),
            };
            let PortTarget(requested) = target;
            let assigned = inspection.observed.port;
            // A program that listens on `PORT` is also reached by the port that its template names.
            let of_template = inspection
                .launch
                .and_then(|launch| launch.spec.port?.container_port);
            let assigned = assigned.filter(|_| requested.is_none() || requested == of_template);
            let ports: Vec<u16> = requested.into_iter().chain(assigned).collect();
            if ports.is_empty() {
                return Err(unreachable("its template names no port"));
            }
            let processes = scan.members(&folder.path);
            for port in ports {
                let found = sockets::listener(port, &processes);
                if let Some(found) = found.map_err(io_error("cannot read the sockets of this machine"))? {
                    return Ok(found);
                }
            }
            Err(unreachable("no program of the session listens on it"))
        })
    }

    /// Reads the log of a session.
    pub(super) fn logs(
        &self,
        session: &SessionName,
        generation: Generation,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let folder = self.layout.session(session);
        let launch = folder
            .launch()
            .map_err(io_error("cannot read the launch record"))?;
        let session = session.clone();
        let have = launch.map(|launch| launch.spec.generation);
        match have {
            None => return Err(RuntimeError::NotFound { session }),
            Some(have) if have > generation => {
                return Err(RuntimeError::StaleGeneration {
                    session,
                    have,
                    asked: generation,
                });
            }
            Some(have) if have < generation => {
                return Err(RuntimeError::GenerationNotFound {
                    session,
                    have,
                    asked: generation,
                });
            }
            Some(_) => {}
        }
        match log_reader::read(folder, generation, request) {
            // The shim has not opened the log yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(RuntimeError::NotFound { session }),
            read => read.map_err(io_error("cannot read the session's log")),
        }
    }

    /// Determines the meaning of the end of a watched process.
    pub(super) fn after_end(
        &self,
        session: &SessionName,
        generation: Generation,
        process: ProcessId,
    ) -> Result<AfterEnd, RuntimeError> {
        let lock = self.lock(session)?;
        let folder = self.layout.session(session);
        let Some(inspection) =
            self.inspect(&folder, &Scan::take().map_err(io_error("cannot read /proc"))?)?
        else {
            if !folder.path.exists() {
                lock.remove();
            }
            return Ok(AfterEnd::Ignore);
        };
        let Inspection { observed, watch, .. } = inspection;
        let recorded = folder
            .running()
            .map_err(io_error("cannot read the process record"))?;
        if observed.generation != generation
            || recorded.is_some_and(|r| r.shim != process && r.program != process)
        {
            return Ok(AfterEnd::Ignore);
        }
        Ok(match (observed.state, watch) {
            (ObservedState::Exited(exit), _) => AfterEnd::SessionExited {
                token: observed.token,
                exit,
            },
            (ObservedState::Running | ObservedState::Hibernated, Some(next)) if next != process => {
                AfterEnd::ProgramStillRunning { program: next }
            }
            (ObservedState::Running | ObservedState::Hibernated, _) => AfterEnd::Ignore,
        })
    }

    fn lock(&self, session: &SessionName) -> Result<layout::SessionLock, RuntimeError> {
        self.layout
            .lock(session)
            .map_err(io_error("cannot lock the session"))
    }

    pub(super) fn inspect_existing(
        &self,
        session: &SessionName,
        asked: Generation,
        folder: &SessionFolder,
        scan: &Scan,
    ) -> Result<Inspection, RuntimeError> {
        let inspection = self
            .inspect(folder, scan)?
            .ok_or_else(|| RuntimeError::NotFound {
                session: session.clone(),
            })?;
        let have = inspection.observed.generation;
        let session = session.clone();
        match have.cmp(&asked) {
            std::cmp::Ordering::Equal => Ok(inspection),
            std::cmp::Ordering::Greater => Err(RuntimeError::StaleGeneration { session, have, asked }),
            std::cmp::Ordering::Less => Err(RuntimeError::GenerationNotFound { session, have, asked }),
        }
    }

    /// Inspects a session. Returns `None` if it was never started or only remains of a failed start exist.
    fn inspect(&self, folder: &SessionFolder, scan: &Scan) -> Result<Option<Inspection>, RuntimeError> {
        let read = |what| io_error(format!("cannot read {what} of {}", folder.path.display()));
        let launch = folder.launch().map_err(read("the launch record"))?;
        let running = folder.running().map_err(read("the process record"))?;
        let ended = folder.ended().map_err(read("the exit record"))?;
        let hibernated = folder.is_hibernated().map_err(read("the hibernation mark"))?;
        let running = running.filter(|_| launch.is_some());

        let Some(launch) = launch else {
            return Ok(scan.find_unrecorded(&folder.path).map(|found| {
                let observed = Observed {
                    session: found.session,
                    generation: found.generation,
                    token: found.token,
                    state: if hibernated {
                        ObservedState::Hibernated
                    } else {
                        ObservedState::Running
                    },
                    pid: Some(found.process.pid),
                    port: found.port,
                    url: found.port.map(url),
                    started_at_ms: None,
                    metadata: BTreeMap::from([("found".to_owned(), "by its environment".to_owned())]),
                };
                let watch = scan.shims(&folder.path).first().copied().or(Some(found.process));
                Inspection {
                    observed,
                    watch,
                    launch: None,
                }
            }));
        };
        let same_boot = running.as_ref().is_some_and(|running| running.boot == self.boot);
        let program = running.as_ref().map(|running| running.program);
        let program_alive = program.filter(|p| same_boot && scan.has_member(&folder.path, *p));
        let shim_alive = scan.shims(&folder.path).first().copied();
        let exit = ended
            .filter(|ended| Some(ended.program) == program)
            .map(|ended| ended.exit);

        let (state, watch) = match (program, exit) {
            (_, None) if program_alive.is_some() => {
                let state = if hibernated {
                    ObservedState::Hibernated
                } else {
                    ObservedState::Running
                };
                (state, shim_alive.or(program_alive))
            }
            _ if hibernated && hibernate_mode(Some(&launch)) == HibernateMode::Restart => {
                (ObservedState::Hibernated, None)
            }
            (Some(_), Some(exit)) => (ObservedState::Exited(exit), None),
            // The program has ended and the shim is about to record its exit.
            (Some(_), None) if shim_alive.is_some() => (ObservedState::Running, shim_alive),
            (Some(_), None) => (ObservedState::Exited(Self::late_exit(folder, program)), None),
            // The agent or the machine went down before the start was recorded.
            (None, _) => match scan.find_unrecorded(&folder.path) {
                Some(found) => {
                    let mut inspection = Inspection {
                        observed: describe(&launch, None, ObservedState::Running, folder),
                        watch: shim_alive.or(Some(found.process)),
                        launch: Some(launch),
                    };
                    inspection.observed.pid = Some(found.process.pid);
                    return Ok(Some(inspection));
                }
                None => return Ok(None),
            },
        };
        let observed = describe(&launch, running.as_ref(), state, folder);
        Ok(Some(Inspection {
            observed,
            watch,
            launch: Some(launch),
        }))
    }

    /// Reads the exit record again when program and shim have ended. The shim may have written it between
    /// reading the record and scanning the processes.
    fn late_exit(folder: &SessionFolder, program: Option<ProcessId>) -> Exit {
        let ended = folder.ended().ok().flatten();
        ended
            .filter(|ended| Some(ended.program) == program)
            .map_or(Exit::Unknown, |ended| ended.exit)
    }

    /// Terminates all processes of a session and removes its folder. Keeps persistent home folders.
    fn remove(
        &self,
        session: &SessionName,
        folder: &SessionFolder,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let stop_incomplete = |error: io::Error| stop_incomplete(session, &error);
        let launch = folder.launch().map_err(stop_incomplete)?;
        let cgroup = launch.as_ref().and_then(|launch| launch.cgroup.as_deref());
        if !folder.process_file().try_exists().map_err(stop_incomplete)? {
            // The start was never confirmed. Its shim must not start the program now.
            signals::terminate_shims(&folder.path, Duration::ZERO).map_err(stop_incomplete)?;
        }
        signals::terminate_members(&folder.path, grace, cgroup).map_err(stop_incomplete)?;
        signals::terminate_shims(&folder.path, SHIM_EXIT_TIMEOUT).map_err(stop_incomplete)?;
        if let Some(cgroup) = cgroup {
            limits::remove_cgroup(cgroup).map_err(stop_incomplete)?;
        }
        match fs::remove_dir_all(&folder.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(stop_incomplete(error)),
            _ => files::sync_folder(&self.layout.sessions()).map_err(stop_incomplete)?,
        }
        self.ports.lock().remove(session);
        self.listeners.remove(session);
        Ok(())
    }
}

pub(super) fn describe(
    launch: &LaunchRecord,
    running: Option<&ProcessRecord>,
    state: ObservedState,
    folder: &SessionFolder,
) -> Observed {
    let spec = &launch.spec;
    let mut metadata = spec.metadata.clone();
    metadata.insert("log".to_owned(), folder.log_file().to_string_lossy().into_owned());
    if let Some(running) = running {
        metadata.insert("cpuLimit".to_owned(), running.limits.cpu.clone());
        metadata.insert("memoryLimit".to_owned(), running.limits.memory.clone());
    }
    Observed {
        session: spec.session.clone(),
        generation: spec.generation,
        token: spec.token,
        state,
        pid: running.map(|running| running.program.pid),
        port: launch.port,
        url: launch.port.map(url),
        started_at_ms: running.map(|running| running.started_at_ms),
        metadata,
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}/")
}

/// Returns the hibernation mode. A session with a damaged record can only be paused.
fn hibernate_mode(launch: Option<&LaunchRecord>) -> HibernateMode {
    launch
        .and_then(|launch| launch.spec.hibernate)
        .unwrap_or(HibernateMode::Pause)
}

fn stop_incomplete(session: &SessionName, error: &io::Error) -> RuntimeError {
    RuntimeError::StopIncomplete {
        session: session.clone(),
        left: error.to_string(),
    }
}

pub(super) fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> RuntimeError {
    let what = what.into();
    move |source| RuntimeError::Io { what, source }
}
