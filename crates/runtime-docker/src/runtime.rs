//! [`DockerRuntime`]: connects to the engine and implements the agent's [`Runtime`] trait.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bollard::{API_DEFAULT_VERSION, Docker};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use regent_linux::deadlines::Deadlines;
use regent_runtime::disk::{DiskSpace, DiskTarget, DiskUsage};
use regent_runtime::exec::{LogStream, StartedProgram};
use regent_runtime::fence::{Fence, FenceError};
use regent_runtime::saves::{HelperSpec, HomeAccess, Thaw};
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{
    HomeReport, Observed, Runtime, RuntimeError, RuntimeEvent, RuntimeKind, SessionRef, StartId, StartSpec,
    TemplateKind,
};
use regent_stream::BoxedDuplex;
use regent_types::agent::Isolation;
use regent_types::observe::SessionUsage;
use regent_types::stream::{ExecRequest, LogRequest, PortTarget};
use regent_types::template::LOCAL_IMAGE_PREFIX;
use regent_types::{ClusterId, FencingToken, HomeId, Revision, SessionName};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use crate::backend::{Backend, CALL_TIMEOUT, EngineInfo, Separation};
use crate::containers::ContainerPhase;
use crate::error::engine_error;
use crate::options::DockerOptions;
use crate::{events, exclusive, helper_containers};

/// Time between two attempts to complete interrupted starts.
const COMPLETION_INTERVAL: Duration = Duration::from_secs(10);

/// Runs sessions as containers. Must be used within a tokio runtime.
#[derive(derive_more::Debug)]
#[debug("DockerRuntime({runtime_id})")]
pub struct DockerRuntime {
    backend: Arc<Backend>,
    runtime_id: String,
    /// Task of the last call of `complete_starts`.
    completion: Mutex<Option<AbortOnDropHandle<()>>>,
    _stop_following: DropGuard,
}

impl DockerRuntime {
    /// Connects to the engine, negotiates the API version and starts following the engine's events.
    ///
    /// The future is boxed so that the caller's crate does not compile the API types again.
    pub fn connect(options: DockerOptions) -> BoxFuture<'static, Result<Self, RuntimeError>> {
        Box::pin(Self::open(options))
    }

    async fn open(options: DockerOptions) -> Result<Self, RuntimeError> {
        let docker = dial(&options.host).map_err(|source| connect_error(&options.host, source))?;
        let docker = docker
            .negotiate_version()
            .await
            .map_err(|source| connect_error(&options.host, source))?;
        let info = docker
            .info()
            .await
            .map_err(|source| connect_error(&options.host, source))?;
        require_supported(&docker, &options.host).await?;
        let fence = {
            let data = options.data.clone();
            tokio::task::spawn_blocking(move || Fence::open(&data)).await
        };
        let fence = fence.map_err(|error| RuntimeError::Io {
            what: "cannot open the fence file".to_owned(),
            source: std::io::Error::other(error),
        })??;
        let mut engine_info = EngineInfo {
            socket: options.host.strip_prefix("unix://").map(PathBuf::from),
            root: info.docker_root_dir.unwrap_or_default().into(),
            uses_containerd_store: (info.driver_status.iter().flatten().flatten())
                .any(|text| text.starts_with("io.containerd.snapshotter.")),
            cores: info.ncpu.map(i64::unsigned_abs),
            logs_to_json_files: info.logging_driver.as_deref() == Some("json-file"),
            // The engine reports the commit "N/A" if it cannot run its init.
            has_init: info
                .init_commit
                .is_none_or(|commit| commit.id.as_deref() != Some("N/A")),
            default_runtime: info.default_runtime,
            deadlines: None,
        };
        match exclusive::share_deadlines(&docker, &options.data, &engine_info, info.name.as_deref()).await {
            Ok(deadlines) => engine_info.deadlines = Some(deadlines),
            Err(reason) => tracing::info!(%reason, "this agent cannot run exclusive sessions"),
        }
        if !engine_info.has_init {
            tracing::warn!(
                binary = info.init_binary,
                "the Docker engine has no init; sessions run without one, may leave zombie processes and may stop \
                 slowly; install docker-init (tini) next to the engine"
            );
        }
        let runtime_id = format!("docker:{}", info.id.as_deref().unwrap_or(&options.host));
        tracing::info!(
            engine = info.server_version,
            api = %docker.client_version(),
            storage = info.driver,
            cgroup = info.cgroup_version.map(|version| version.to_string()),
            "connected to the Docker engine"
        );
        for warning in info.warnings.unwrap_or_default() {
            tracing::warn!(warning, "the Docker engine reports a warning");
        }
        let backend = Arc::new(Backend::new(docker, options, engine_info, fence));
        let stopped = CancellationToken::new();
        tokio::spawn(events::follow(Arc::downgrade(&backend), stopped.clone()));
        tokio::spawn(helper_containers::sweep(Arc::downgrade(&backend)));
        Ok(Self {
            backend,
            runtime_id,
            completion: Mutex::default(),
            _stop_following: stopped.drop_guard(),
        })
    }

    /// Keeps the networks of users apart from now on. Call it before the first start.
    ///
    /// A failure is only logged, because the agent of an engine with a full disk must still delete sessions. Each start with a
    /// network then tries again, and fails with the reason.
    pub fn separate_users(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.backend.separation.lock().await.is_requested = true;
            if let Err(RuntimeError::Engine { source, .. }) = self.backend.require_separation().await {
                tracing::warn!(error = %source, "failed to separate the networks of users; retrying before each session with a network");
            }
            self.backend.find_layers().await;
        })
    }
}

/// Refuses engines that have Docker's API, but cannot run sessions.
async fn require_supported(docker: &Docker, host: &str) -> Result<(), RuntimeError> {
    let version = docker
        .version()
        .await
        .map_err(|source| connect_error(host, source))?;
    let mut components = version.components.iter().flatten();
    let why = if components.any(|component| component.name.starts_with("Podman")) {
        "it is Podman, which sets up networks differently"
    } else if version.os.is_some_and(|os| os != "linux") {
        "it does not run Linux containers"
    } else {
        return Ok(());
    };
    Err(RuntimeError::Engine {
        what: format!("the engine at {host} cannot run sessions"),
        retryable: false,
        source: format!("{why}; use Docker Engine, or `--runtime process --isolation sandbox`").into(),
    })
}

fn dial(host: &str) -> Result<Docker, bollard::errors::Error> {
    match host.strip_prefix("unix://") {
        Some(_) => Docker::connect_with_unix(host, CALL_TIMEOUT.as_secs(), API_DEFAULT_VERSION),
        None => Docker::connect_with_http(host, CALL_TIMEOUT.as_secs(), API_DEFAULT_VERSION),
    }
}

/// Adds a hint to a connection error: missing permission for the socket, or engine not running.
fn connect_error(host: &str, source: bollard::errors::Error) -> RuntimeError {
    let mut cause = std::error::Error::source(&source);
    let mut text = source.to_string();
    while let Some(error) = cause {
        text.push_str(&error.to_string());
        cause = error.source();
    }
    let hint = if text.contains("ermission denied") || text.contains("os error 13") {
        "permission denied; run the agent in the socket's group"
    } else {
        "check that it is running and that docker-host is correct"
    };
    RuntimeError::Engine {
        what: format!("cannot connect to the Docker engine at {host}: {hint}"),
        retryable: true,
        source: Box::new(source),
    }
}

#[async_trait]
impl Runtime for DockerRuntime {
    fn kind(&self) -> RuntimeKind {
        RuntimeKind::Docker
    }

    fn isolation(&self) -> Isolation {
        Isolation::Container
    }

    fn runtime_id(&self) -> &str {
        &self.runtime_id
    }

    fn template_kinds(&self) -> &'static [TemplateKind] {
        &[TemplateKind::Image, TemplateKind::Regent]
    }

    fn is_local(&self) -> bool {
        self.backend.engine_info.socket.is_some()
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn deadlines(&self) -> Option<&Deadlines> {
        Some(&self.backend.engine_info.deadlines.as_ref()?.deadlines)
    }

    async fn lacks(&self, name: &str) -> bool {
        match name.parse() {
            // If the engine fails, the agent reports that instead.
            Ok(image) if name.starts_with(LOCAL_IMAGE_PREFIX) => matches!(
                crate::images::exists(&self.backend.docker, &image).await,
                Ok(false)
            ),
            Ok(_) | Err(_) => false,
        }
    }

    async fn check(&self, _: bool) -> Result<(), RuntimeError> {
        self.backend.check_separation().await
    }

    fn set_cluster(&self, cluster: &ClusterId) {
        self.backend.join(cluster);
    }

    async fn take_over(&self, token: FencingToken) -> Result<(), RuntimeError> {
        self.backend.check_fence(token).await?;
        // The previous leader may have crashed during a start or stop. A slow engine must not delay the takeover.
        let backend = Arc::clone(&self.backend);
        tokio::spawn(async move { backend.remove_unused_networks(token).await });
        self.complete_starts();
        Ok(())
    }

    fn complete_starts(&self) {
        let backend = Arc::clone(&self.backend);
        let task = tokio::spawn(async move {
            while let Err(error) = Box::pin(backend.open_gates()).await {
                tracing::warn!(%error, "failed to complete interrupted starts; retrying");
                tokio::time::sleep(COMPLETION_INTERVAL).await;
            }
        });
        *self.completion.lock() = Some(AbortOnDropHandle::new(task));
    }

    /// Removes the agent's helpers, its unused networks and the files of its relay.
    async fn clean_up(&self, token: FencingToken) -> Result<(), RuntimeError> {
        self.backend.check_fence(token).await?;
        let containers = self
            .backend
            .list_containers(&self.backend.require_scope()?, None)
            .await?;
        // A new agent with this id needs the same helpers, and may use another fence file. So also check the tokens of the
        // containers.
        FenceError::check(token, containers.iter().map(|container| container.identity.token))?;

        // Remove unfinished starts. The caller cannot know them, because `list` omits them.
        for container in containers {
            if container.phase() == ContainerPhase::Created {
                self.backend
                    .stop(&container.session_ref(token), Duration::ZERO)
                    .await?;
            }
        }
        self.backend.try_remove_unused_networks(token).await?;

        // Turn separation off before removing the helpers, so that the next check does not start `Tool::Separate` again.
        *self.backend.separation.lock().await = Separation::default();
        let helpers = self.backend.helper_containers(None).await;
        for id in helpers.map_err(engine_error("cannot list the helpers"))? {
            self.backend
                .remove_by_force(&id)
                .await
                .map_err(engine_error("cannot remove a helper"))?;
        }
        let removed = self
            .backend
            .remove_holders(&self.backend.require_scope()?, None)
            .await;
        removed.map_err(engine_error("cannot remove the files of the relay"))
    }

    async fn close(&self) {
        *self.backend.is_closed.write().await = true;
    }

    async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError> {
        Box::pin(self.backend.start(spec)).await
    }

    async fn stop(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        self.backend.stop(session, grace).await
    }

    async fn homes(&self) -> Result<Vec<HomeReport>, RuntimeError> {
        self.backend.homes().await
    }

    fn home_access(&self) -> Option<&dyn HomeAccess> {
        Some(self)
    }

    async fn home_stamp(&self, home: HomeId, stamp: HomeStamp) -> Result<Revision, RuntimeError> {
        self.backend.home_stamp(home, stamp).await
    }

    async fn raise_home_stamp(
        &self,
        home: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> Result<(), RuntimeError> {
        self.backend.raise_home_stamp(home, stamp, value).await
    }

    async fn remove_home(&self, home: HomeId, token: FencingToken) -> Result<(), RuntimeError> {
        self.backend.remove_home(home, token).await
    }

    async fn halt(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        self.backend.halt(session, grace).await
    }

    async fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        self.backend.hibernate(session).await
    }

    async fn wake(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        Box::pin(self.backend.wake(session)).await
    }

    async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        Box::pin(self.backend.list()).await
    }

    async fn open(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> Result<BoxedDuplex, RuntimeError> {
        self.backend.open(session, start_id, target).await
    }

    async fn logs(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        self.backend.logs(session, start_id, request).await
    }

    async fn file_program(
        &self,
        session: &SessionName,
        start_id: StartId,
    ) -> Result<Vec<String>, RuntimeError> {
        let container = self.backend.running_container(session, start_id, "copy files of");
        let record = crate::names::record(&container.await?.inspected);
        // The executable of the relay needs nothing from the image. The engine's archive calls would act as root.
        let mut command = record.map_or_default(|record| record.relay);
        // Replace the subcommand `relay`, which is the last word.
        command.pop().ok_or_else(|| RuntimeError::WrongState {
            session: session.clone(),
            action: "copy files of",
            state: "has a container without the label of Regent".to_owned(),
        })?;
        command.push("files".to_owned());
        Ok(command)
    }

    async fn exec(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &ExecRequest,
    ) -> Result<StartedProgram, RuntimeError> {
        self.backend.exec(session, start_id, request).await
    }

    async fn usage(&self, session: &SessionName, start_id: StartId) -> Result<SessionUsage, RuntimeError> {
        self.backend.usage(session, start_id).await
    }

    async fn disk_usage(&self, target: &DiskTarget) -> Result<DiskUsage, RuntimeError> {
        self.backend.disk_usage(self, target).await
    }

    async fn disk_space(&self) -> Vec<DiskSpace> {
        self.backend.disk_space().await
    }

    fn watch(&self) -> BoxStream<'static, RuntimeEvent> {
        regent_runtime::subscribe(&self.backend.events)
    }
}

#[async_trait]
impl HomeAccess for DockerRuntime {
    async fn has_home(&self, home: HomeId) -> Result<bool, RuntimeError> {
        let scope = self.backend.require_scope()?;
        Ok(self.backend.own_home(&scope, home).await?.exists)
    }

    async fn start_helper(&self, spec: HelperSpec) -> Result<BoxedDuplex, RuntimeError> {
        self.backend.start_helper(spec).await
    }

    async fn freeze(&self, session: &SessionName, start_id: StartId) -> Option<Thaw> {
        self.backend.clone().freeze(session, start_id).await
    }

    /// The engine's init wakes each second, so the processor time of a container says nothing.
    async fn activity(&self, _: &SessionName, _: StartId) -> Option<u64> {
        None
    }
}
