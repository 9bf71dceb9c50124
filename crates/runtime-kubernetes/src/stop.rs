//! Stops a session: deletes its objects and waits until they are gone.
//!
//! The phase `Stopping` is stored first. The watch then does not report the deletion, and a start that finds an
//! interrupted removal completes it. The claim of the home stays.
//!
//! Invariant: no pod is deleted by force. Only its kubelet, or an operator, can know that a program has ended.

use std::time::Duration;

use kube::ResourceExt;
use kube::api::{DeleteParams, DynamicObject, Preconditions};
use regent_runtime::{Exit, FULL_GRACE, RuntimeError, SessionRef};
use tokio::time::Instant;

use crate::backend::{Backend, ChangeWaiter};
use crate::pods::PodStatus;
use crate::record::{ExitRecord, SessionPhase, SessionRecord};

/// Timeout for Kubernetes to delete objects, in addition to the grace period of containers.
const DELETION_TIMEOUT: Duration = Duration::from_secs(40);

/// Minimum grace period of a pod. With zero, Kubernetes removes the pod object while its container may still run.
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Exit of a halted session: SIGTERM. Kubernetes deletes the pod together with its real exit status.
const HALTED: Exit = Exit::Signal(15);

impl Backend {
    pub(crate) async fn halt(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        self.check_fence(session.token).await?;
        let Some(workload) = self.workload(&session.session).await? else {
            return Ok(());
        };
        let record = &workload.record;
        if record.start_id > session.start_id {
            RuntimeError::check_start(&session.session, record.start_id, session.start_id)?;
        }
        let halted = SessionPhase::Exited(ExitRecord {
            exit: HALTED,
            message: String::new(),
            is_halted: true,
        });
        let mut decide = |config_map: &DynamicObject| {
            let current = SessionRecord::read(config_map)?;
            let is_final = current.uid != record.uid
                || matches!(current.phase, SessionPhase::Exited(_) | SessionPhase::Stopping);
            Ok((!is_final).then(|| halted.patch()))
        };
        let config_maps = self.client.config_maps();
        config_maps
            .change(&record.name, session.token, &mut decide)
            .await?;
        let session = SessionRef {
            start_id: record.start_id,
            ..session.clone()
        };
        self.wait_until_pods_finished(&session, grace).await
    }

    pub(crate) async fn stop(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        self.check_fence(session.token).await?;
        self.remove_session(session, grace).await?;
        self.unmark_started_here(&session.session);
        Ok(())
    }

    /// Removes a session at this start or an older one.
    pub(crate) async fn remove_session(
        &self,
        session: &SessionRef,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let scope = self.scope()?;
        let name = scope.object(&session.session);
        let config_maps = self.client.config_maps();
        let mut decide = |config_map: &DynamicObject| {
            let record = SessionRecord::read(config_map)?;
            if record.start_id > session.start_id {
                return Err(RuntimeError::StaleStart {
                    session: session.session.clone(),
                    have: record.start_id,
                    requested: session.start_id,
                });
            }
            let is_stopping = record.phase == SessionPhase::Stopping;
            Ok((!is_stopping).then(|| SessionPhase::Stopping.patch()))
        };
        if let Some(config_map) = config_maps.change(&name, session.token, &mut decide).await? {
            let uid = config_map.uid();
            let foreground = DeleteParams::foreground();
            let mut decide =
                |found: &DynamicObject| Ok(found.uid() == uid && found.metadata.deletion_timestamp.is_none());
            config_maps
                .remove(&name, session.token, &foreground, &mut decide)
                .await?;
        }
        Box::pin(self.wait_until_removed(session, grace)).await
    }

    /// Waits until no object of a session is left. Deletes objects that have lost their ConfigMap.
    pub(crate) async fn wait_until_removed(
        &self,
        session: &SessionRef,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let scope = self.scope()?;
        let selector = scope.session_selector(&session.session);
        let deadline = deletion_deadline();
        let mut changes = self.change_waiter(&session.session);
        let config_maps = self.client.config_maps();
        let owned = [self.client.services(), self.client.policies()];
        loop {
            // Read the owner first. If it does not exist, the objects read afterwards have no owner.
            let owner = config_maps.get(&scope.object(&session.session)).await?;
            if owner
                .as_ref()
                .is_some_and(|owner| owner.metadata.deletion_timestamp.is_none())
            {
                return Err(RuntimeError::StopIncomplete {
                    session: session.session.clone(),
                    left: "it was started again during the stop".to_owned(),
                });
            }
            let mut pods = self.pods(&session.session).await?;
            let mut left = Vec::new();
            left.extend(
                owner
                    .iter()
                    .map(|owner| config_maps.display_name(&owner.name_any())),
            );
            for resource in &owned {
                for object in resource.list(&selector).await? {
                    let name = object.name_any();
                    left.push(resource.display_name(&name));
                    if owner.is_none() && object.metadata.deletion_timestamp.is_none() {
                        let params = DeleteParams::default();
                        resource
                            .remove(&name, session.token, &params, &mut |_| Ok(true))
                            .await?;
                    }
                }
            }
            // The other objects only wait for the pods.
            if !pods.is_empty() {
                left = describe(&pods);
            }
            // Skip pods of a newer start. Its ConfigMap may have been created after the read above.
            pods.retain(|pod| pod.start_id.is_none_or(|start_id| start_id <= session.start_id));
            self.end_pods(session, &pods, grace).await?;
            if left.is_empty() {
                return Ok(());
            }
            self.wait_or_time_out(session, left, deadline, &mut changes)
                .await?;
        }
    }

    /// Deletes the pods of a start that has entered a phase without one, and waits until no container runs. The pod objects may
    /// still exist then.
    pub(crate) async fn wait_until_pods_finished(
        &self,
        session: &SessionRef,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let deadline = deletion_deadline();
        let mut changes = self.change_waiter(&session.session);
        loop {
            let mut pods = self.pods(&session.session).await?;
            pods.retain(|pod| pod.start_id == Some(session.start_id));
            self.end_pods(session, &pods, grace).await?;
            pods.retain(|pod| !pod.is_finished);
            if pods.is_empty() {
                return Ok(());
            }
            self.wait_or_time_out(session, describe(&pods), deadline, &mut changes)
                .await?;
        }
    }

    /// Waits for a change if objects are left. Returns an error that names them after the deadline.
    async fn wait_or_time_out(
        &self,
        session: &SessionRef,
        left: Vec<String>,
        deadline: Instant,
        changes: &mut ChangeWaiter,
    ) -> Result<(), RuntimeError> {
        if left.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(RuntimeError::StopIncomplete {
                session: session.session.clone(),
                left: left.join(", "),
            });
        }
        changes.wait().await;
        Ok(())
    }

    /// Deletes pods, and shortens the grace period of those that are being deleted.
    pub(crate) async fn end_pods(
        &self,
        session: &SessionRef,
        pods: &[PodStatus],
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let grace = u32::try_from(grace.max(MIN_GRACE_PERIOD).as_secs()).unwrap_or(u32::MAX);
        for pod in pods {
            if pod.is_being_deleted && pod.deletion_grace <= Some(grace.into()) {
                continue;
            }
            // This pod may belong to a later leader.
            self.check_fence(session.token).await?;
            let mut params = DeleteParams::default().preconditions(Preconditions {
                uid: Some(pod.uid.clone()),
                resource_version: None,
            });
            // In a first request, it could also extend the pod's own grace period.
            if pod.is_being_deleted {
                params = params.grace_period(grace);
            }
            self.delete_pod(pod, &params).await?;
        }
        Ok(())
    }

    /// Deletes a pod, unless it no longer exists or a precondition does not hold.
    pub(crate) async fn delete_pod(
        &self,
        pod: &PodStatus,
        params: &DeleteParams,
    ) -> Result<(), RuntimeError> {
        let pods = self.client.pods();
        match pods.delete(&pod.name, params).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => {
                Err(error.with_context(format!("cannot delete {}", pods.display_name(&pod.name))))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

fn describe(pods: &[PodStatus]) -> Vec<String> {
    pods.iter()
        .map(|pod| format!("waiting for {}", pod.end_condition()))
        .collect()
}

/// Returns the deadline of a deletion. It allows for the full termination grace period, because a kubelet that is
/// already stopping a container ignores a shortened one.
fn deletion_deadline() -> Instant {
    Instant::now() + FULL_GRACE + DELETION_TIMEOUT
}
