//! A Kubernetes runtime without progress and status events.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use regent_agent_kubernetes::KubernetesRuntime;
use regent_runtime::exec::{LogStream, StartedProgram};
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{
    Observed, Runtime, RuntimeError, RuntimeEvent, RuntimeKind, SessionRef, StartId, StartSpec, TemplateKind,
};
use regent_stream::BoxedDuplex;
use regent_types::agent::Isolation;
use regent_types::observe::SessionUsage;
use regent_types::stream::{ExecRequest, LogRequest, PortTarget};
use regent_types::{ClusterId, FencingToken, HomeId, Revision, SessionName};

/// Filters progress and status events out. The conformance suite checks exits only, and the other events depend on how
/// long the cluster takes to start a pod.
pub(crate) struct ExitsOnly(pub(crate) KubernetesRuntime);

impl Runtime for ExitsOnly {
    fn kind(&self) -> RuntimeKind {
        self.0.kind()
    }

    fn isolation(&self) -> Isolation {
        Isolation::Container
    }

    fn runtime_id(&self) -> &str {
        self.0.runtime_id()
    }

    fn template_kinds(&self) -> &'static [TemplateKind] {
        self.0.template_kinds()
    }

    fn is_shared(&self) -> bool {
        self.0.is_shared()
    }

    fn set_cluster(&self, cluster: &ClusterId) {
        self.0.set_cluster(cluster);
    }

    fn take_over(&self, token: FencingToken) -> BoxFuture<'_, Result<(), RuntimeError>> {
        self.0.take_over(token)
    }

    fn start<'a>(&'a self, spec: &'a StartSpec) -> BoxFuture<'a, Result<Observed, RuntimeError>> {
        self.0.start(spec)
    }

    fn homes(&self) -> BoxFuture<'_, Result<Vec<regent_runtime::HomeReport>, RuntimeError>> {
        self.0.homes()
    }

    fn home_stamp(&self, home: HomeId, stamp: HomeStamp) -> BoxFuture<'_, Result<Revision, RuntimeError>> {
        self.0.home_stamp(home, stamp)
    }

    fn raise_home_stamp(
        &self,
        home: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> BoxFuture<'_, Result<(), RuntimeError>> {
        self.0.raise_home_stamp(home, stamp, value)
    }

    fn remove_home(&self, home: HomeId, token: FencingToken) -> BoxFuture<'_, Result<(), RuntimeError>> {
        self.0.remove_home(home, token)
    }

    fn stop<'a>(&'a self, session: &'a SessionRef, how: Duration) -> BoxFuture<'a, Result<(), RuntimeError>> {
        self.0.stop(session, how)
    }

    fn halt<'a>(
        &'a self,
        session: &'a SessionRef,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        self.0.halt(session, grace)
    }

    fn hibernate<'a>(&'a self, session: &'a SessionRef) -> BoxFuture<'a, Result<Observed, RuntimeError>> {
        self.0.hibernate(session)
    }

    fn wake<'a>(&'a self, session: &'a SessionRef) -> BoxFuture<'a, Result<Observed, RuntimeError>> {
        self.0.wake(session)
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Observed>, RuntimeError>> {
        self.0.list()
    }

    fn open<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> BoxFuture<'a, Result<BoxedDuplex, RuntimeError>> {
        self.0.open(session, start_id, target)
    }

    fn logs<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
        request: &'a LogRequest,
    ) -> BoxFuture<'a, Result<LogStream, RuntimeError>> {
        self.0.logs(session, start_id, request)
    }

    fn loses_log_in_hibernation(&self) -> bool {
        self.0.loses_log_in_hibernation()
    }

    fn file_program<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
    ) -> BoxFuture<'a, Result<Vec<String>, RuntimeError>> {
        self.0.file_program(session, start_id)
    }

    fn exec<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
        request: &'a ExecRequest,
    ) -> BoxFuture<'a, Result<StartedProgram, RuntimeError>> {
        self.0.exec(session, start_id, request)
    }

    fn usage<'a>(
        &'a self,
        session: &'a SessionName,
        start_id: StartId,
    ) -> BoxFuture<'a, Result<SessionUsage, RuntimeError>> {
        self.0.usage(session, start_id)
    }

    fn watch(&self) -> BoxStream<'static, RuntimeEvent> {
        let exits = self.0.watch().filter(|event| {
            let exit = !matches!(
                event,
                RuntimeEvent::Progress { .. } | RuntimeEvent::Changed { .. }
            );
            async move { exit }
        });
        exits.boxed()
    }
}
