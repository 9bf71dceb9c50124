//! Actions of the process runtime, as blocking functions.
//!
//! Each action locks the session, checks the fence, inspects the session and then acts. Invariant: decisions are based only
//! on data read from disk and `/proc` under the session's lock, never on state in memory. A failed start terminates all its
//! processes before it returns the error.

mod homes;
pub(crate) mod inspect;
pub(crate) mod launch;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::process::Child;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_linux::family::Family;
use regent_linux::files;
use regent_linux::lifeline::ProcessId;
use regent_runtime::exec::{ASSIGNED_PORT, LogStream};
use regent_runtime::fence::Fence;
use regent_runtime::{
    Exit, FULL_GRACE, HibernateMode, Observed, ObservedState, RuntimeError, SessionRef, StartId, StartSpec,
};
use regent_types::stream::{LogRequest, PortTarget};
use regent_types::{ClusterId, FencingToken, SessionName};
use rustix::process::Signal;
use tokio_util::task::TaskTracker;

use self::inspect::Inspection;
use self::launch::LAUNCH_TIMEOUT;
use crate::layout::{ExitRecord, FOLDERS, LaunchRecord, Layout, SessionFolder, SessionLock, boot_id};
use crate::options::ProcessOptions;
use crate::sandbox::factory::Sandboxes;
use crate::sockets::{self, KnownListeners};
use crate::trash::Trash;
use crate::{cgroup, log_reader, signals};

/// Timeout for all processes to stop for a hibernation.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a start of an earlier agent is checked for its result.
const LAUNCH_INTERVAL: Duration = Duration::from_millis(10);

/// Session that was started or already existed.
#[derive(Debug)]
pub(crate) struct LaunchedSession {
    pub(crate) observed: Observed,
    /// Process to watch, if the session is running.
    pub(crate) shim: Option<ProcessId>,
    /// Handle to the shim if it is a child of this process, to reap it when it ends.
    pub(crate) child: Option<Child>,
    /// Time to wait for the port, if the session was just started.
    pub(crate) ready_timeout: Option<Duration>,
}

impl From<Inspection> for LaunchedSession {
    fn from(inspection: Inspection) -> Self {
        Self {
            observed: inspection.observed,
            shim: inspection.shim,
            child: None,
            ready_timeout: None,
        }
    }
}

/// Way to a port of a session.
pub(crate) enum Route {
    /// Addresses of this machine at which a process of the session listens.
    Machine(Vec<SocketAddr>),
    /// Port in the network of the sandbox.
    Sandbox(u16),
}

#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) options: ProcessOptions,
    pub(crate) layout: Layout,
    /// `None` if sessions run without isolation.
    pub(crate) sandboxes: Option<Sandboxes>,
    is_probed: AtomicBool,
    pub(crate) trash: Trash,
    /// Persistent home folders may be on another file system than the other data.
    pub(crate) homes_trash: Trash,
    fence: Fence,
    pub(crate) cluster: OnceLock<ClusterId>,
    pub(crate) boot: String,
    /// Ports assigned by this process. The kernel may offer a port again before the session has bound it.
    pub(crate) ports: Mutex<BTreeMap<u16, SessionName>>,
    listeners: KnownListeners,
    /// Threads that start a session. They continue if their caller is cancelled, but launch nothing once this is closed.
    pub(crate) starts: TaskTracker,
}

impl Engine {
    pub(crate) fn open(options: ProcessOptions) -> Result<Self, RuntimeError> {
        let unusable = || io_error(format!("cannot open the data folder {}", options.data.display()));
        let no_sandbox = || io_error("cannot run sessions in a sandbox");
        let layout = Layout::open(&options.data).map_err(unusable())?;
        let trash = |path| Trash::open(path, options.regent.clone()).map_err(unusable());
        let sandboxes = options
            .sandbox
            .as_ref()
            .map(|sandbox| Sandboxes::new(sandbox, &layout));
        let engine = Self {
            sandboxes: sandboxes.transpose().map_err(no_sandbox())?,
            trash: trash(layout.data().join("trash"))?,
            homes_trash: trash(layout.homes().join(".trash"))?,
            fence: Fence::open(layout.data())?,
            is_probed: AtomicBool::new(false),
            cluster: OnceLock::new(),
            boot: boot_id(),
            ports: Mutex::default(),
            listeners: KnownListeners::default(),
            starts: TaskTracker::new(),
            layout,
            options,
        };
        // An agent must start on a full disk, because it renews the host lease and deletes homes.
        if !files::is_full(engine.layout.data()) {
            engine.probe_once()?;
        }
        Ok(engine)
    }

    /// Fails unless a sandbox has worked since the agent started. No session starts before that.
    fn probe_once(&self) -> Result<(), RuntimeError> {
        if let Some(sandboxes) = &self.sandboxes
            && !self.is_probed.load(Ordering::Relaxed)
        {
            self.probe(sandboxes.unassigned_user())
                .map_err(io_error("cannot run sessions in a sandbox"))?;
            self.is_probed.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(crate) fn check_machine(&self, thorough: bool) -> Result<(), RuntimeError> {
        for folder in FOLDERS {
            files::check_writable(&self.layout.data().join(folder))
                .map_err(io_error("the data folder is unusable"))?;
        }
        // A temporary cluster, such as that of `regent dev`, must also work in a /tmp with `noexec`.
        if self.options.lifeline.is_none() {
            for folder in [self.layout.homes(), self.layout.temporary_homes()] {
                files::check_executable(&folder).map_err(io_error("the data folder is unusable"))?;
            }
        }
        if thorough && let Some(sandboxes) = &self.sandboxes {
            self.probe(sandboxes.unassigned_user())
                .map_err(io_error("cannot run sessions in a sandbox"))?;
        }
        Ok(())
    }

    pub(crate) fn take_over(&self, token: FencingToken) -> Result<(), RuntimeError> {
        Ok(self.fence.admit(token)?)
    }

    pub(crate) fn start(&self, spec: &StartSpec) -> Result<LaunchedSession, RuntimeError> {
        let session = &spec.session;
        let (lock, folder) = self.begin(&spec.session_ref())?;
        if let Some(inspection) = self.inspect(&folder)?
            && inspection.observed.start_id >= spec.start_id
        {
            RuntimeError::check_start(session, inspection.observed.start_id, spec.start_id)?;
            return Ok(inspection.into());
        }
        // Removes an older start, or the remains of a start during which the agent was killed.
        let clean_up = |grace| self.remove(&folder, grace);
        clean_up(FULL_GRACE).map_err(stop_incomplete(session))?;
        if self.starts.is_closed() {
            lock.remove();
            return Err(io_error("the agent is exiting")(
                io::ErrorKind::Interrupted.into(),
            ));
        }
        self.launch(spec, &folder)
            .inspect_err(|_| match clean_up(Duration::ZERO) {
                Ok(()) => lock.remove(),
                Err(error) => tracing::error!(%session, %error, "failed to clean up after a failed start"),
            })
    }

    pub(crate) fn halt(&self, target: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        let session = &target.session;
        let (lock, folder) = self.begin(target)?;
        let Some(Inspection { launch, observed, .. }) = self.inspect(&folder)? else {
            lock.remove();
            return Ok(());
        };
        if observed.start_id > target.start_id {
            RuntimeError::check_start(session, observed.start_id, target.start_id)?;
        }
        if matches!(observed.state, ObservedState::Exited(exit) if exit != Exit::Unknown) {
            return Ok(());
        }
        self.terminate(&folder, &launch, grace)
            .map_err(stop_incomplete(session))?;
        let ended = folder.ended().map_err(io_error("cannot read the exit status"))?;
        // The SIGKILL after the grace period also hits the watchdog.
        let ended = ended
            .filter(|ended| ended.shim == launch.shim && !matches!(ended.exit, Exit::Unknown | Exit::Fenced));
        let record = ExitRecord {
            shim: launch.shim,
            exit: ended.map_or(Exit::Signal(Signal::KILL.as_raw()), |ended| ended.exit),
            is_halted: true,
        };
        match files::write_reserved(&folder.exit_file(), &record) {
            // The shim has used the reserved space for its own record.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
            written => written.map_err(io_error("cannot record the exit status"))?,
        }
        // No later start gets these files, and they may be what fills the disk.
        if let Err(error) = self.trash.discard(&folder.tmp()) {
            tracing::warn!(%session, %error, "failed to delete /tmp; it stays until the session is removed");
        }
        files::remove_synced(&folder.hibernated_file())
            .map(drop)
            .map_err(io_error("cannot remove the hibernation mark"))
    }

    pub(crate) fn stop(&self, target: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        let session = &target.session;
        let (lock, folder) = self.begin(target)?;
        let launch = folder
            .launch()
            .map_err(io_error("cannot read the launch record"))?;
        if let Some(launch) = launch.filter(|launch| launch.spec.start_id > target.start_id) {
            RuntimeError::check_start(session, launch.spec.start_id, target.start_id)?;
        }
        self.remove(&folder, grace).map_err(stop_incomplete(session))?;
        lock.remove();
        Ok(())
    }

    pub(crate) fn hibernate(&self, target: &SessionRef) -> Result<Observed, RuntimeError> {
        let (_lock, folder) = self.begin(target)?;
        let mut inspection = self.inspect_existing(&target.session, target.start_id)?;
        // Marks the session first. After a crash it is reported as hibernated, and the redelivered command completes the rest.
        if inspection.observed.state != ObservedState::Hibernated {
            inspection
                .observed
                .state
                .require_running(&target.session, "hibernate")?;
            folder
                .mark_hibernated()
                .map_err(io_error("cannot mark the session as hibernated"))?;
        }
        match (inspection.launch.hibernate_mode(), &inspection.running) {
            (HibernateMode::Pause, Some(running)) => signals::freeze(running, PAUSE_TIMEOUT),
            (HibernateMode::Pause, None) => Err(io::Error::other("its process record is damaged")),
            (HibernateMode::Restart, _) => self.terminate(&folder, &inspection.launch, FULL_GRACE),
        }
        .map_err(stop_incomplete(&target.session))?;
        inspection.observed.state = ObservedState::Hibernated;
        Ok(inspection.observed)
    }

    pub(crate) fn wake(&self, target: &SessionRef) -> Result<LaunchedSession, RuntimeError> {
        let session = &target.session;
        let (_lock, folder) = self.begin(target)?;
        let mut inspection = self.inspect_existing(session, target.start_id)?;
        let is_hibernated = inspection.observed.state == ObservedState::Hibernated;
        let woken = if is_hibernated && inspection.launch.hibernate_mode() == HibernateMode::Restart {
            // An interrupted hibernate or wake may have left processes, which would otherwise run twice.
            self.terminate(&folder, &inspection.launch, Duration::ZERO)
                .map_err(stop_incomplete(session))?;
            let spec = inspection.launch.spec.for_wake(target.token);
            // After a failure, the mark and the files still exist, so the session stays hibernated.
            self.launch(&spec, &folder)?
        } else {
            if !is_hibernated {
                inspection.observed.state.require_running(session, "wake")?;
            }
            // Also for a running session, because an interrupted wake may have resumed only some processes.
            let thawed = inspection
                .running
                .as_ref()
                .map_or(Ok(()), |running| signals::thaw(running, &BTreeSet::new()));
            thawed.map_err(io_error("cannot resume the session's processes"))?;
            inspection.observed.state = ObservedState::Running;
            inspection.into()
        };
        files::remove_synced(&folder.hibernated_file())
            .map_err(io_error("cannot remove the hibernation mark"))?;
        Ok(woken)
    }

    /// Lists all sessions, each with its shim if that is running.
    pub(crate) fn list(&self) -> Result<Vec<(Observed, Option<ProcessId>)>, RuntimeError> {
        let mut found = Vec::new();
        for folder in self
            .layout
            .session_folders()
            .map_err(io_error("cannot read the sessions folder"))?
        {
            found.extend(
                self.inspect(&folder)?
                    .map(|session| (session.observed, session.shim)),
            );
        }
        found.sort_by(|(a, _), (b, _)| a.session.cmp(&b.session));
        Ok(found)
    }

    /// Returns the way to a port of a running session. Without a sandbox, checks that a process of the session listens on
    /// it. Otherwise users could connect to other sessions and to services of this machine.
    pub(crate) fn route(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> Result<Route, RuntimeError> {
        let inspection = self.inspect_existing(session, start_id)?;
        inspection.observed.state.require_running(session, "connect to")?;
        let PortTarget(requested) = target;
        let launch = &inspection.launch;
        let port = requested.or(launch.port);
        let port = port.ok_or_else(|| unreachable(session, target, "its template names no port"))?;
        if launch.sandbox.is_some() {
            return Ok(Route::Sandbox(port));
        }
        let addresses = self.listeners.addresses(session, start_id, target, || {
            // A program that listens on `PORT` is also reached by the port that its template names.
            let of_template = launch.spec.port.as_ref().and_then(|port| port.container_port);
            let mut ports = vec![port];
            if Some(port) == of_template {
                ports.extend(launch.port);
            }
            let assigned = launch.program.env.get(&format!("{ASSIGNED_PORT}{port}"));
            ports.extend(assigned.and_then(|number| number.parse::<u16>().ok()));
            let members = Family::of(launch.shim)
                .members()
                .map_err(io_error("cannot read /proc"))?;
            let processes: Vec<ProcessId> = members.iter().map(|member| member.process).collect();
            for port in ports {
                let found = sockets::listener(port, &processes);
                if let Some(found) = found.map_err(io_error("cannot read the sockets of this machine"))? {
                    return Ok(found);
                }
            }
            Err(unreachable(session, target, NO_LISTENER))
        });
        addresses.map(Route::Machine)
    }

    /// Reads the log of a session.
    pub(crate) fn logs(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let inspection = self.inspect_existing(session, start_id)?;
        match log_reader::read(self.layout.session(session), start_id, inspection.shim, request) {
            // The shim has not opened the log yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(RuntimeError::NotFound {
                session: session.clone(),
            }),
            read => read.map_err(io_error("cannot read the session's log")),
        }
    }

    /// Returns the exit of a session after its shim has ended. Returns `None` if it was stopped, halted, hibernated or replaced.
    pub(crate) fn exit_after(
        &self,
        session: &SessionName,
        shim: ProcessId,
    ) -> Result<Option<(FencingToken, Exit)>, RuntimeError> {
        let lock = self
            .layout
            .lock(session)
            .map_err(io_error("cannot lock the session"))?;
        let folder = self.layout.session(session);
        if !folder.path.exists() {
            lock.remove();
        }
        let launch = folder
            .launch()
            .map_err(io_error("cannot read the launch record"))?;
        let Some(launch) = launch.filter(|launch| launch.shim == shim) else {
            return Ok(None);
        };
        let ended = folder.ended().map_err(io_error("cannot read the exit status"))?;
        if ended.is_some_and(|ended| ended.is_halted) {
            return Ok(None);
        }
        Ok(
            match self.inspect(&folder)?.map(|inspection| inspection.observed.state) {
                Some(ObservedState::Exited(exit)) => Some((launch.spec.token, exit)),
                Some(ObservedState::Starting | ObservedState::Running | ObservedState::Hibernated) => None,
                // A start of an earlier agent was listed as running, and then failed.
                None => Some((launch.spec.token, Exit::Unknown)),
            },
        )
    }

    /// Locks a session and checks the fence. Waits for the result of a start during which an earlier agent was killed.
    fn begin(&self, target: &SessionRef) -> Result<(SessionLock, SessionFolder), RuntimeError> {
        let lock = self
            .layout
            .lock(&target.session)
            .map_err(io_error("cannot lock the session"))?;
        self.fence.admit(target.token)?;
        let folder = self.layout.session(&target.session);
        let deadline = Instant::now() + LAUNCH_TIMEOUT;
        while !folder.process_file().exists()
            && self
                .inspect(&folder)?
                .is_some_and(|session| session.shim.is_some())
            && Instant::now() < deadline
        {
            std::thread::sleep(LAUNCH_INTERVAL);
        }
        Ok((lock, folder))
    }

    /// Terminates all processes of a session and removes its folder.
    pub(crate) fn remove(&self, folder: &SessionFolder, grace: Duration) -> io::Result<()> {
        if !folder.path.try_exists()? {
            return Ok(());
        }
        if let Some(launch) = folder.launch()? {
            self.terminate(folder, &launch, grace)?;
            self.ports
                .lock()
                .retain(|_, holder| *holder != launch.spec.session);
            self.listeners.remove(&launch.spec.session);
        }
        for entry in fs::read_dir(&folder.path)? {
            self.trash.discard(&entry?.path())?;
        }
        fs::remove_dir(&folder.path)?;
        files::sync_folder(&self.layout.sessions())
    }

    /// Terminates all processes of a session and removes its control group.
    fn terminate(&self, folder: &SessionFolder, launch: &LaunchRecord, grace: Duration) -> io::Result<()> {
        if launch.boot != self.boot {
            return Ok(());
        }
        let grace = grace.min(launch.spec.grace());
        signals::terminate(
            launch.shim,
            self.process_record(folder, launch)?.as_ref(),
            grace,
            &folder.path.join("stopping"),
        )?;
        launch.cgroups.iter().try_for_each(|path| cgroup::remove(path))
    }
}

/// Reason why a port is unreachable.
pub(crate) const NO_LISTENER: &str = "no program of the session listens on it";

pub(crate) fn unreachable(session: &SessionName, target: PortTarget, reason: &str) -> RuntimeError {
    RuntimeError::PortUnreachable {
        session: session.clone(),
        target,
        reason: reason.to_owned(),
    }
}

fn stop_incomplete(session: &SessionName) -> impl FnOnce(io::Error) -> RuntimeError {
    |error| RuntimeError::StopIncomplete {
        session: session.clone(),
        left: error.to_string(),
    }
}

pub(crate) fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> RuntimeError {
    let what = what.into();
    move |source| RuntimeError::Io { what, source }
}
