//! State that all actions share: options, API client, fence and scope. Also reads sessions.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kube::ResourceExt;
use parking_lot::Mutex;
use regent_runtime::fence::FenceError;
use regent_runtime::{Observed, RuntimeError, RuntimeEvent, SessionRef, StartId};
use regent_types::{FencingToken, SessionName};
use tokio::sync::broadcast;

use crate::api::NamespaceClient;
use crate::fence::ConfigMapFence;
use crate::fenced_write::MAX_ATTEMPTS;
use crate::forward::PortForwarder;
use crate::names::Scope;
use crate::options::KubernetesOptions;
use crate::pods::PodStatus;
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::{self, SeenEviction, Workload};

/// Events buffered for a slow subscriber. A subscriber that falls further behind receives `Lagged`.
const EVENT_BUFFER: usize = 1024;
/// Change notifications buffered for a waiting action. An action that falls further behind reads the state again.
const CHANGE_BUFFER: usize = 256;
/// Interval at which a waiting action reads the state without a notification. Notifications can be missed, and only
/// ConfigMaps and pods cause any.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// State of one agent in one namespace, shared by all actions.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) options: KubernetesOptions,
    pub(crate) client: NamespaceClient,
    pub(crate) port_forwarder: PortForwarder,
    fence: ConfigMapFence,
    /// Selects the objects of this agent and cluster. Set when the agent joins a cluster.
    scope: OnceLock<Scope>,
    /// Highest token with which this process acted, or zero if it never acted or was deposed. It must not write then.
    highest_used_token: AtomicU64,
    /// Sessions that this process started or woke. Their exits are reported even if they happen before the monitor's
    /// first review of all sessions.
    started_here: Mutex<BTreeMap<SessionName, StartId>>,
    /// Last evicted pod of each session, as the watch has seen it. A standby keeps them for its takeover.
    pub(crate) evictions: Mutex<BTreeMap<SessionName, SeenEviction>>,
    pub(crate) events: broadcast::Sender<RuntimeEvent>,
    changes: broadcast::Sender<SessionName>,
}

impl Backend {
    pub(crate) fn new(options: KubernetesOptions, client: NamespaceClient, fence: ConfigMapFence) -> Self {
        Self {
            options,
            client,
            port_forwarder: PortForwarder::default(),
            fence,
            scope: OnceLock::new(),
            highest_used_token: AtomicU64::new(0),
            started_here: Mutex::default(),
            evictions: Mutex::default(),
            events: broadcast::channel(EVENT_BUFFER).0,
            changes: broadcast::channel(CHANGE_BUFFER).0,
        }
    }

    /// Sets the scope. Returns false if it was set before.
    pub(crate) fn set_scope(&self, scope: Scope) -> bool {
        self.scope.set(scope).is_ok()
    }

    /// Returns the scope, or a retryable error before the agent joined a cluster.
    pub(crate) fn scope(&self) -> Result<&Scope, RuntimeError> {
        self.scope.get().ok_or_else(|| RuntimeError::Engine {
            what: "the agent has not joined a cluster yet".to_owned(),
            retryable: true,
            source: "not connected to the control plane".into(),
        })
    }

    /// Rejects a fencing token older than the highest one seen, and raises the fence to a newer one.
    pub(crate) async fn check_fence(&self, token: FencingToken) -> Result<&Scope, RuntimeError> {
        let scope = self.scope()?;
        let checked = self.fence.check(scope, token).await;
        if let Err(RuntimeError::Fence(FenceError::Fenced { .. })) = checked {
            // Fails if this process already leads under a newer token.
            let _ =
                self.highest_used_token
                    .compare_exchange(token.0, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        checked?;
        self.highest_used_token.fetch_max(token.0, Ordering::Relaxed);
        Ok(scope)
    }

    /// Returns the token for writes of the watch, which no command requested, or `None` if this process does not lead.
    pub(crate) fn watch_token(&self) -> Option<FencingToken> {
        Some(FencingToken(self.highest_used_token.load(Ordering::Relaxed))).filter(|token| token.0 > 0)
    }

    pub(crate) fn mark_started_here(&self, session: &SessionName, start_id: StartId) {
        self.started_here.lock().insert(session.clone(), start_id);
    }

    pub(crate) fn is_started_here(&self, session: &SessionName, start_id: StartId) -> bool {
        self.started_here.lock().get(session) == Some(&start_id)
    }

    pub(crate) fn unmark_started_here(&self, session: &SessionName) {
        self.started_here.lock().remove(session);
    }

    /// Wakes actions that wait for a change of this session.
    pub(crate) fn notify_change(&self, session: &SessionName) {
        // An error means that no action waits.
        let _ = self.changes.send(session.clone());
    }

    /// Returns a waiter that sees all changes of a session from now on.
    pub(crate) fn change_waiter(&self, session: &SessionName) -> ChangeWaiter {
        ChangeWaiter {
            session: session.clone(),
            changes: self.changes.subscribe(),
        }
    }

    pub(crate) fn report(&self, event: RuntimeEvent) {
        // An error means that there is no subscriber. A later `list` returns the same state.
        let _ = self.events.send(event);
    }

    /// Reads the ConfigMap and pods of a session, or returns `None` without a ConfigMap.
    ///
    /// Reads the ConfigMap first. If a later write at its resource version succeeds, the phase has not changed since
    /// the pods were read.
    pub(crate) async fn workload(&self, session: &SessionName) -> Result<Option<Workload>, RuntimeError> {
        let name = self.scope()?.object(session);
        let config_maps = self.client.config_maps();
        let mut found = config_maps.get(&name).await?;
        for _ in 0..MAX_ATTEMPTS {
            let Some(config_map) = &found else {
                return Ok(None);
            };
            let record = SessionRecord::read(config_map)?;
            let workload = Workload {
                pods: self.pods(session).await?,
                seen_eviction: self.seen_eviction(&record),
                record,
            };
            if !workload.lacks_pod() {
                return Ok(Some(workload));
            }

            // The pod is lost only if the record still wants it.
            found = config_maps.get(&name).await?;
            let version = found.as_ref().and_then(ResourceExt::resource_version);
            if version.as_ref() == Some(&workload.record.version) {
                return Ok(Some(workload));
            }
        }
        Err(config_maps.too_many_conflicts(&name))
    }

    fn seen_eviction(&self, record: &SessionRecord) -> Option<SeenEviction> {
        let evictions = self.evictions.lock();
        let seen = evictions.get(&record.session)?;
        (record.pod.as_ref() == Some(&seen.pod_uid)).then(|| seen.clone())
    }

    /// Like [`Backend::workload`], for an action that relies on the result: no former leader can change the session afterwards.
    pub(crate) async fn marked_workload(
        &self,
        session: &SessionRef,
    ) -> Result<Option<Workload>, RuntimeError> {
        let name = self.scope()?.object(&session.session);
        self.client.config_maps().mark(&name, session.token).await?;
        self.workload(&session.session).await
    }

    /// Returns the current state of a session after an action. Fails if it is at another start.
    pub(crate) async fn observe(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        let workload = self.workload(&session.session).await?;
        let workload = workload.filter(|workload| !workload.record.is_being_deleted);
        let workload = workload.ok_or_else(|| RuntimeError::NotFound {
            session: session.session.clone(),
        })?;
        RuntimeError::check_start(&session.session, workload.record.start_id, session.start_id)?;
        Ok(workload.to_observed(&self.client.namespace))
    }

    /// Lists the pods of a session in all starts.
    pub(crate) async fn pods(&self, session: &SessionName) -> Result<Vec<PodStatus>, RuntimeError> {
        let selector = self.scope()?.session_selector(session);
        let pods = self.client.pods().list(&selector).await?;
        Ok(pods.iter().map(PodStatus::read).collect())
    }

    /// Lists all sessions, sorted by their names.
    pub(crate) async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        let Some(scope) = self.scope.get() else {
            return Ok(Vec::new());
        };
        // Pods come first: an exit is stored in the ConfigMap before its pod is deleted, so one of the lists shows it.
        let pods = self.client.pods().list(&scope.selector()).await?;
        let config_maps = self.client.config_maps().list(&scope.selector()).await?;

        let mut sessions = Vec::new();
        for (session, mut workload) in workload::group(config_maps.iter(), pods.iter()) {
            // A session may have started between the two lists. With its older pod, it would look interrupted or lost.
            let is_interrupted =
                workload.record.phase == SessionPhase::Started && workload.pod_condition().is_some();
            if is_interrupted || workload.lacks_pod() {
                let Some(newer) = self.workload(&session).await? else {
                    continue;
                };
                workload = newer;
            }
            if !workload.record.is_being_deleted {
                sessions.push(workload.to_observed(&self.client.namespace));
            }
        }
        Ok(sessions)
    }
}

/// Waits for changes of one session.
pub(crate) struct ChangeWaiter {
    session: SessionName,
    changes: broadcast::Receiver<SessionName>,
}

impl ChangeWaiter {
    /// Returns after a change of the session or after `POLL_INTERVAL`. The caller then reads the state again.
    pub(crate) async fn wait(&mut self) {
        let changed = async {
            loop {
                match self.changes.recv().await {
                    Ok(session) if session != self.session => {}
                    Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return,
                    Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
                }
            }
        };
        let _ = tokio::time::timeout(POLL_INTERVAL, changed).await;
    }
}
