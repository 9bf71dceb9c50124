//! Process runtime: runs sessions as processes of this machine, each in a sandbox or all as the agent's user.
//!
//! Each session runs below a `shim` process that outlives the agent. All state is on disk (`layout`), so a restarted agent
//! adopts all sessions, and replicas can share a data folder. Actions hold the session's file lock, which the kernel releases
//! if the process dies.
//!
//! | runs in | modules |
//! | --- | --- |
//! | the agent | `engine` (the actions, on blocking threads), `inspect`, `launch`, `exec`, `probe`, `usage`, `users`, `trash`, `saves` |
//! | the shim | `shim`, `sandbox`, `log`, `memory` |
//! | the watchdog of an exclusive session, also in a container | `guard` |
//! | the parent of a session's programs | `parent`, `enter`, and `sandbox::init` in a sandbox |
//!
//! This module implements the [`Runtime`] trait, waits for ports and watches for exits.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Child;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use regent_stream::BoxedDuplex;
use regent_types::agent::Isolation;
use regent_types::observe::SessionUsage;
use regent_types::stream::{ExecRequest, LogRequest, PortTarget};
use regent_types::template::LOCAL_IMAGE_PREFIX;
use regent_types::{ClusterId, FencingToken, HomeId, Revision, SessionName};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, broadcast};
use tokio_util::sync::{CancellationToken, DropGuard};

use regent_linux::deadlines::Deadlines;
use regent_linux::lifeline::{self, ProcessId};
use regent_runtime::disk::{self, DiskSpace, DiskTarget, DiskUsage};
use regent_runtime::exec::{LogStream, StartedProgram};
use regent_runtime::saves::HomeAccess;
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{
    HomeReport, Observed, Runtime, RuntimeError, RuntimeEvent, RuntimeKind, SessionRef, StartId, StartSpec,
    TemplateKind,
};

mod cgroup;
mod channel;
mod demo;
mod engine;
mod enter;
mod exec;
mod guard;
mod internal;
mod layout;
mod log;
mod log_reader;
mod memory;
mod options;
mod parent;
mod private_port;
mod probe;
mod relay;
mod sandbox;
mod saves;
mod shim;
mod signals;
mod sockets;
mod trash;
mod usage;
mod users;

use engine::{Engine, LaunchedSession, NO_LISTENER, Route, unreachable};
pub use internal::run_internal;
pub use layout::persistent_homes;
pub use options::{ProcessOptions, SandboxOptions, own_executable};
pub use users::UserIds;

/// Capacity of the event channel. More than the number of sessions that can exit at the same time on one
/// machine.
const EVENT_BUFFER: usize = 1024;

/// Concurrent searches for the listener of a port. Each blocks a thread and reads all processes, and the actions on sessions
/// need threads, too.
const MAX_SEARCHES: usize = 8;

/// Bounds of the interval between connection attempts to a new session's port. It grows with the time waited.
const MIN_PORT_INTERVAL: Duration = Duration::from_millis(1);
const MAX_PORT_INTERVAL: Duration = Duration::from_millis(50);

/// Runs sessions as processes of this machine. Requires a tokio runtime.
#[derive(Debug)]
pub struct ProcessRuntime {
    state: Arc<ProcessRuntimeState>,
    runtime_id: String,
    _stop_watching: DropGuard,
}

#[derive(Debug)]
struct ProcessRuntimeState {
    engine: Engine,
    events: broadcast::Sender<RuntimeEvent>,
    /// Process watched for each session, to avoid watching a session twice.
    watched: Mutex<BTreeMap<SessionName, ProcessId>>,
    stopped: CancellationToken,
    searches: Semaphore,
    readings: Semaphore,
}

impl ProcessRuntime {
    /// Opens a data folder. The first [`Runtime::list`] finds the sessions that are running there.
    pub fn open(options: ProcessOptions) -> Result<Self, RuntimeError> {
        let engine = Engine::open(options)?;
        let runtime_id = format!("process:{}:{}", machine_id(), engine.layout.data().display());
        let stopped = CancellationToken::new();
        let state = ProcessRuntimeState {
            engine,
            events: broadcast::channel(EVENT_BUFFER).0,
            watched: Mutex::default(),
            stopped: stopped.clone(),
            searches: Semaphore::new(MAX_SEARCHES),
            readings: Semaphore::new(usage::MAX_READINGS),
        };
        Ok(Self {
            state: Arc::new(state),
            runtime_id,
            _stop_watching: stopped.drop_guard(),
        })
    }

    /// Returns the path of a session's log, even if the session does not exist.
    pub fn log_file(&self, session: &SessionName) -> PathBuf {
        self.state.engine.layout.session(session).log_file()
    }

    async fn finish_start(&self, launched: LaunchedSession) -> Result<Observed, RuntimeError> {
        let LaunchedSession {
            mut observed,
            shim,
            child,
            ready_timeout,
        } = launched;
        if let Some(shim) = shim {
            self.state
                .watch(&observed.session, observed.start_id, shim, child);
        }
        if let (Some(port), Some(limit), Some(shim)) = (observed.port, ready_timeout, shim)
            && tokio::time::timeout(limit, self.wait_for_port(&observed.session, port, shim))
                .await
                .is_err()
        {
            tracing::debug!(port, "session does not accept connections on its port yet");
        }
        if ready_timeout.is_some() && shim.is_some_and(|shim| !shim.is_alive()) {
            let folder = self.state.engine.layout.session(&observed.session);
            let inspection = self.state.blocking(move |engine| engine.inspect(&folder)).await?;
            if let Some(inspection) = inspection.filter(|inspection| Some(inspection.launch.shim) == shim) {
                observed = inspection.observed;
            }
        }
        Ok(observed)
    }

    /// Returns when the port accepts connections or the session has ended.
    async fn wait_for_port(&self, session: &SessionName, port: u16, shim: ProcessId) {
        let engine = &self.state.engine;
        let folder = engine.layout.session(session).path;
        let is_open = async || match engine.sandboxes {
            Some(_) => matches!(exec::connect(&folder, port).await, Ok(Some(_))),
            None => TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok(),
        };
        let began = tokio::time::Instant::now();
        while !is_open().await && shim.is_alive() {
            tokio::time::sleep((began.elapsed() / 10).clamp(MIN_PORT_INTERVAL, MAX_PORT_INTERVAL)).await;
        }
    }
}

#[async_trait]
impl Runtime for ProcessRuntime {
    fn kind(&self) -> RuntimeKind {
        RuntimeKind::Process
    }

    fn isolation(&self) -> Isolation {
        match self.state.engine.sandboxes {
            Some(_) => Isolation::Sandbox,
            None => Isolation::None,
        }
    }

    fn runtime_id(&self) -> &str {
        &self.runtime_id
    }

    fn template_kinds(&self) -> &'static [TemplateKind] {
        &[TemplateKind::Command]
    }

    async fn lacks(&self, name: &str) -> bool {
        let name = name.to_owned();
        let state = self.state.clone();
        regent_runtime::run_blocking(move || {
            let is_visible = |file: PathBuf| match &state.engine.sandboxes {
                Some(sandboxes) => sandboxes.see(&file),
                None => file.exists(),
            };
            let path = std::env::var_os("PATH").unwrap_or_else(|| enter::DEFAULT_PATH.into());
            // An absolute name replaces the folder.
            let mut files = std::env::split_paths(&path).map(|folder| folder.join(&name));
            !name.starts_with(LOCAL_IMAGE_PREFIX) && !files.any(is_visible)
        })
        .await
    }

    async fn check(&self, thorough: bool) -> Result<(), RuntimeError> {
        self.state
            .blocking(move |engine| engine.check_machine(thorough))
            .await
    }

    fn deadlines(&self) -> Option<&Deadlines> {
        self.state
            .engine
            .sandboxes
            .as_ref()
            .map(|sandboxes| &sandboxes.deadlines)
    }

    fn set_cluster(&self, cluster: &ClusterId) {
        self.state.engine.cluster.get_or_init(|| cluster.clone());
    }

    async fn take_over(&self, token: FencingToken) -> Result<(), RuntimeError> {
        self.state.blocking(move |engine| engine.take_over(token)).await
    }

    async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError> {
        let spec = spec.clone();
        let in_flight = self.state.engine.starts.token();
        let launched = self.state.blocking(move |engine| {
            let _in_flight = in_flight;
            engine.start(&spec)
        });
        self.finish_start(launched.await?).await
    }

    async fn clean_up(&self, _: FencingToken) -> Result<(), RuntimeError> {
        self.state.engine.starts.close();
        self.state.engine.starts.wait().await;
        Ok(())
    }

    async fn stop(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        let session = session.clone();
        self.state
            .blocking(move |engine| engine.stop(&session, grace))
            .await
    }

    async fn homes(&self) -> Result<Vec<HomeReport>, RuntimeError> {
        self.state.blocking(Engine::homes).await
    }

    fn is_local(&self) -> bool {
        true
    }

    fn home_access(&self) -> Option<&dyn HomeAccess> {
        Some(self)
    }

    async fn home_stamp(&self, home: HomeId, stamp: HomeStamp) -> Result<Revision, RuntimeError> {
        self.state
            .blocking(move |engine| engine.home_stamp(home, stamp))
            .await
    }

    async fn raise_home_stamp(
        &self,
        home: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> Result<(), RuntimeError> {
        self.state
            .blocking(move |engine| engine.raise_home_stamp(home, stamp, value))
            .await
    }

    async fn remove_home(&self, home: HomeId, token: FencingToken) -> Result<(), RuntimeError> {
        self.state
            .blocking(move |engine| engine.remove_home(home, token))
            .await
    }

    async fn halt(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        let session = session.clone();
        self.state
            .blocking(move |engine| engine.halt(&session, grace))
            .await
    }

    async fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        let session = session.clone();
        self.state
            .blocking(move |engine| engine.hibernate(&session))
            .await
    }

    async fn wake(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        let session = session.clone();
        let launched = self.state.blocking(move |engine| engine.wake(&session)).await?;
        self.finish_start(launched).await
    }

    async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        let found = self.state.blocking(Engine::list).await?;
        let mut sessions = Vec::with_capacity(found.len());
        for (observed, to_watch) in found {
            if let Some(process) = to_watch {
                self.state
                    .watch(&observed.session, observed.start_id, process, None);
            }
            sessions.push(observed);
        }
        Ok(sessions)
    }

    async fn open(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> Result<BoxedDuplex, RuntimeError> {
        let name = session.clone();
        let route = {
            let _permit = self.state.searches.acquire().await;
            let find = move |engine: &Engine| engine.route(&name, start_id, target);
            self.state.blocking(find).await?
        };
        let connected = match route {
            Route::Machine(addresses) => TcpStream::connect(&*addresses).await.map(Some),
            Route::Sandbox(port) => {
                exec::connect(&self.state.engine.layout.session(session).path, port).await
            }
        };
        let stream = connected.map_err(|error| unreachable(session, target, &error.to_string()))?;
        let stream = stream.ok_or_else(|| unreachable(session, target, NO_LISTENER))?;
        let _ = stream.set_nodelay(true);
        Ok(Box::new(stream))
    }

    async fn logs(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let session = session.clone();
        let request = request.clone();
        self.state
            .blocking(move |engine| engine.logs(&session, start_id, &request))
            .await
    }

    async fn file_program(&self, _: &SessionName, _: StartId) -> Result<Vec<String>, RuntimeError> {
        // `regent internal enter` resolves this path, so it also works in a sandbox and after an upgrade.
        let command = ["/proc/self/exe", "internal", "files"];
        Ok(command.map(str::to_owned).into())
    }

    async fn exec(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &ExecRequest,
    ) -> Result<StartedProgram, RuntimeError> {
        let name = session.clone();
        let inspect = move |engine: &Engine| engine.inspect_existing(&name, start_id);
        let state = self.state.blocking(inspect).await?.observed.state;
        state.require_running(session, "start a program in")?;
        let started = exec::start(&self.state.engine.layout.session(session).path, request).await;
        // The session may have received the request, so it must not be repeated.
        started.map_err(|error| RuntimeError::Engine {
            what: "cannot start a program in the session".to_owned(),
            retryable: false,
            source: error.into(),
        })
    }

    async fn usage(&self, session: &SessionName, start_id: StartId) -> Result<SessionUsage, RuntimeError> {
        usage::measure(&self.state, session, start_id).await
    }

    async fn disk_usage(&self, target: &DiskTarget) -> Result<DiskUsage, RuntimeError> {
        let target = target.clone();
        let folders = self.state.blocking(move |engine| engine.folders_of(&target));
        disk::measure(&folders.await?).await
    }

    fn is_deleting_files(&self) -> bool {
        let engine = &self.state.engine;
        engine.trash.is_being_emptied() || engine.homes_trash.is_being_emptied()
    }

    async fn disk_space(&self) -> Vec<DiskSpace> {
        let layout = &self.state.engine.layout;
        disk::space_of(vec![layout.temporary_homes(), layout.homes(), layout.sessions()]).await
    }

    fn watch(&self) -> BoxStream<'static, RuntimeEvent> {
        regent_runtime::subscribe(&self.state.events)
    }
}

impl ProcessRuntimeState {
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Engine) -> Result<T, RuntimeError> + Send + 'static,
    ) -> Result<T, RuntimeError> {
        let state = Arc::clone(self);
        match tokio::task::spawn_blocking(move || work(&state.engine)).await {
            Ok(done) => done,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(error) => {
                    let source = io::Error::new(io::ErrorKind::Interrupted, error);
                    Err(RuntimeError::Io {
                        what: "the agent is shutting down".to_owned(),
                        source,
                    })
                }
            },
        }
    }

    /// Waits in the background until a shim ends, and sends the exit event.
    fn watch(
        self: &Arc<Self>,
        session: &SessionName,
        start_id: StartId,
        process: ProcessId,
        child: Option<Child>,
    ) {
        {
            let mut watched = self.watched.lock();
            if watched.get(session) == Some(&process) {
                return;
            }
            watched.insert(session.clone(), process);
        }
        let weak = Arc::downgrade(self);
        let stopped = self.stopped.clone();
        let folder = self.engine.layout.session(session);
        let session = session.clone();
        tokio::spawn(async move {
            let report_kill = || {
                if let Some(state) = weak.upgrade() {
                    let session = session.clone();
                    // Fails without receivers.
                    let _ = state.events.send(RuntimeEvent::OutOfMemory { session, start_id });
                }
            };
            let waited = tokio::select! {
                waited = wait_for_end(process, child) => waited,
                never = memory::watch_kills(folder.clone(), report_kill) => match never {},
                never = resume_after_program(folder, process) => match never {},
                () = stopped.cancelled() => return,
            };
            if let Err(error) = waited {
                tracing::error!(%session, %process, %error, "failed to watch for the session's exit");
            }
            let Some(state) = weak.upgrade() else { return };
            let name = session.clone();
            // Waits for the session's lock. A running stop removes the session first, so no event is sent for it.
            match state
                .blocking(move |engine| engine.exit_after(&name, process))
                .await
            {
                Ok(Some((token, exit))) => {
                    tracing::info!(%session, start = %start_id, %exit, "session exited");
                    let event = RuntimeEvent::Exited {
                        session: session.clone(),
                        start_id,
                        token,
                        exit,
                        details: None,
                    };
                    // Fails without receivers, which can call `list` later.
                    let _ = state.events.send(event);
                }
                Ok(None) => {}
                Err(error) => tracing::error!(%session, %error, "failed to read the session's exit status"),
            }
            let mut watched = state.watched.lock();
            if watched.get(&session) == Some(&process) {
                watched.remove(&session);
            }
        });
    }
}

async fn wait_for_end(process: ProcessId, child: Option<Child>) -> io::Result<()> {
    if let Some(held) = process.open()? {
        lifeline::ended(held).await?;
    }
    if let Some(mut child) = child {
        // The child has ended, so this does not block for long. It removes the zombie.
        tokio::task::spawn_blocking(move || child.wait())
            .await
            .map_err(io::Error::other)??;
    }
    Ok(())
}

/// Sends SIGCONT to the shim of an exclusive session when its program has ended. Never returns.
///
/// A frozen shim would not record the exit. The session would then count as running for as long as the agent renews its lease.
async fn resume_after_program(folder: layout::SessionFolder, shim: ProcessId) -> ! {
    let resume = async {
        let running = tokio::task::spawn_blocking(move || folder.running()).await??;
        let Some(running) = running.filter(|running| running.launch.spec.exclusive.is_some()) else {
            return Ok(());
        };
        if let Some(program) = running.program.open()? {
            lifeline::ended(program).await?;
        }
        shim.open()?
            .map_or(Ok(()), |shim| shim.signal(rustix::process::Signal::CONT))
    };
    if let Err(error) = resume.await {
        tracing::warn!(%shim, %error, "failed to watch the program; only its shim reports the exit");
    }
    std::future::pending().await
}

/// Returns an id that distinguishes this machine from others with the same data folder path.
fn machine_id() -> String {
    [
        "/etc/machine-id",
        "/var/lib/dbus/machine-id",
        "/proc/sys/kernel/hostname",
    ]
    .into_iter()
    .filter_map(|path| std::fs::read_to_string(path).ok())
    .map(|id| id.trim().to_owned())
    .find(|id| !id.is_empty())
    .unwrap_or_else(|| "unknown".to_owned())
}
