//! [`KubernetesRuntime`]: connects to the API server and implements the agent's [`Runtime`] trait.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{BoxFuture, TryFutureExt as _};
use futures::stream::BoxStream;
use regent_runtime::disk::{DiskTarget, DiskUsage};
use regent_runtime::exec::{LogStream, StartedProgram};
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

use crate::api::NamespaceClient;
use crate::backend::Backend;
use crate::fence::ConfigMapFence;
use crate::names::Scope;
use crate::options::KubernetesOptions;
use crate::problem::wait_if_temporary;
use crate::{pod_template, watch};

/// Runs sessions as pods of a Kubernetes cluster. Must be used within a tokio runtime.
#[derive(Debug)]
pub struct KubernetesRuntime {
    backend: Arc<Backend>,
    runtime_id: String,
    stopped: CancellationToken,
    _stop_watching: DropGuard,
}

impl KubernetesRuntime {
    /// Connects to the API server and creates the agent's ConfigMap if it is missing. [`Runtime::list`] returns
    /// sessions only after [`Runtime::set_cluster`].
    ///
    /// The future is boxed so that the caller's crate does not compile the client again.
    pub fn connect(options: KubernetesOptions) -> BoxFuture<'static, Result<Self, RuntimeError>> {
        Box::pin(Self::open(options))
    }

    async fn open(options: KubernetesOptions) -> Result<Self, RuntimeError> {
        pod_template::check_settings(&options).map_err(|reason| RuntimeError::Engine {
            what: "cannot use kubernetes-pod-template".to_owned(),
            retryable: false,
            source: reason.into(),
        })?;
        let client = NamespaceClient::connect(&options).await?;
        let fence = ConfigMapFence::new(&client, &options.agent);
        let runtime_id = format!("kubernetes:{}:{}", fence.uid().await?, client.namespace);
        let stopped = CancellationToken::new();
        Ok(Self {
            backend: Arc::new(Backend::new(options, client, fence)),
            runtime_id,
            stopped: stopped.clone(),
            _stop_watching: stopped.drop_guard(),
        })
    }
}

#[async_trait]
impl Runtime for KubernetesRuntime {
    fn kind(&self) -> RuntimeKind {
        RuntimeKind::Kubernetes
    }

    fn isolation(&self) -> Isolation {
        Isolation::Container
    }

    fn runtime_id(&self) -> &str {
        &self.runtime_id
    }

    fn template_kinds(&self) -> &'static [TemplateKind] {
        &[TemplateKind::Image, TemplateKind::Pod]
    }

    async fn lacks(&self, name: &str) -> bool {
        // A pod can land on any node, so its image must come from a registry.
        name.starts_with(LOCAL_IMAGE_PREFIX)
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn set_cluster(&self, cluster: &ClusterId) {
        let scope = Scope {
            agent: self.backend.options.agent.clone(),
            cluster: cluster.clone(),
        };
        if self.backend.set_scope(scope) {
            tokio::spawn(watch::run(Arc::clone(&self.backend), self.stopped.clone()));
        }
    }

    async fn take_over(&self, token: FencingToken) -> Result<(), RuntimeError> {
        self.backend.check_fence(token).await.map(drop)
    }

    async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError> {
        self.backend.start(spec).map_err(wait_if_temporary).await
    }

    async fn stop(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        self.backend.stop(session, grace).await
    }

    async fn homes(&self) -> Result<Vec<HomeReport>, RuntimeError> {
        self.backend.homes().await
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
        self.backend.wake(session).map_err(wait_if_temporary).await
    }

    async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        self.backend.list().await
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

    fn loses_log_in_hibernation(&self) -> bool {
        true
    }

    async fn file_program(&self, _: &SessionName, _: StartId) -> Result<Vec<String>, RuntimeError> {
        Ok(regent_runtime::exec::script(include_str!("files.sh"), &[]))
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

    fn watch(&self) -> BoxStream<'static, RuntimeEvent> {
        regent_runtime::subscribe(&self.backend.events)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn copy_names_the_program_that_the_image_lacks() {
        let output = std::process::Command::new("/bin/sh")
            .args(["-c", include_str!("files.sh"), "sh", "pack", "/"])
            .env("PATH", "/nowhere")
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(127));
        assert!(output.stderr.starts_with(b"the image has no program `tar`"));
    }
}
