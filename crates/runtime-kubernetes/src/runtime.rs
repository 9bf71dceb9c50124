//! [`KubernetesRuntime`]: connects to the API server and implements the agent's [`Runtime`] trait.

use std::sync::Arc;
use std::time::Duration;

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

    fn lacks<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        // A pod can land on any node, so its image must come from a registry.
        Box::pin(async move { name.starts_with(LOCAL_IMAGE_PREFIX) })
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

    fn take_over(&self, token: FencingToken) -> BoxFuture<'_, Result<(), RuntimeError>> {
        Box::pin(async move { self.backend.check_fence(token).await.map(drop) })
    }

    fn start<'a>(&'a self, spec: &'a StartSpec) -> BoxFuture<'a, Result<Observed, RuntimeError>> {
        Box::pin(self.backend.start(spec).map_err(wait_if_temporary))
    }

    fn stop<'a>(
        &'a self,
        session: &'a SessionRef,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(self.backend.stop(session, grace))
    }

    fn homes(&self) -> BoxFuture<'_, Result<Vec<HomeReport>, RuntimeError>> {
        Box::pin(self.backend.homes())
    }

    fn home_stamp(&self, home: HomeId, stamp: HomeStamp) -> BoxFuture<'_, Result<Revision, RuntimeError>> {
        Box::pin(self.backend.home_stamp(home, stamp))
    }

    fn raise_home_stamp(
        &self,
        home: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> BoxFuture<'_, Result<(), RuntimeError>> {
        Box::pin(self.backend.raise_home_stamp(home, stamp, value))
    }

    fn remove_home(&self, home: HomeId, token: FencingToken) -> BoxFuture<'_, Result<(), RuntimeError>> {
        Box::pin(self.backend.remove_home(home, token))
    }

    fn halt<'a>(
        &'a self,
        session: &'a SessionRef,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(self.backend.halt(session, grace))
    }

    fn hibernate<'a>(&'a self, session: &'a SessionRef) -> BoxFuture<'a, Result<Observed, RuntimeError>> {
        Box::pin(self.backend.hibernate(session))
    }

    fn wake<'a>(&'a self, session: &'a SessionRef) -> BoxFuture<'a, Result<Observed, RuntimeError>> {
        Box::pin(self.backend.wake(session).map_err(wait_if_temporary))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Observed>, RuntimeError>> {
        Box::pin(self.backend.list())
    }

    fn open<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> BoxFuture<'a, Result<BoxedDuplex, RuntimeError>> {
        Box::pin(self.backend.open(session, start_id, target))
    }

    fn logs<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
        request: &'a LogRequest,
    ) -> BoxFuture<'a, Result<LogStream, RuntimeError>> {
        Box::pin(self.backend.logs(session, start_id, request))
    }

    fn loses_log_in_hibernation(&self) -> bool {
        true
    }

    fn file_program<'a>(
        &'a self,
        _: &'a SessionName,
        _: StartId,
    ) -> BoxFuture<'a, Result<Vec<String>, RuntimeError>> {
        Box::pin(async { Ok(regent_runtime::exec::script(include_str!("files.sh"), &[])) })
    }

    fn exec<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
        request: &'a ExecRequest,
    ) -> BoxFuture<'a, Result<StartedProgram, RuntimeError>> {
        Box::pin(self.backend.exec(session, start_id, request))
    }

    fn usage<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
    ) -> BoxFuture<'a, Result<SessionUsage, RuntimeError>> {
        Box::pin(self.backend.usage(session, start_id))
    }

    fn disk_usage<'a>(&'a self, target: &'a DiskTarget) -> BoxFuture<'a, Result<DiskUsage, RuntimeError>> {
        Box::pin(self.backend.disk_usage(self, target))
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
