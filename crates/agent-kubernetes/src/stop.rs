//! Stops a session: deletes its objects and waits until they are gone.
//!
//! The phase `Stopping` is stored first. The watch then does not report the deletion, and a start that finds an
//! interrupted removal completes it. A persistent home is deleted before the Deployment, because only the Deployment
//! names it: a stop that was interrupted finds the home when it is repeated. Kubernetes keeps the claim until no pod
//! uses it.

use std::time::Duration;

use kube::ResourceExt;
use kube::api::{DeleteParams, DynamicObject, Preconditions};
use regent_runtime::{Exit, RuntimeError, SessionRef, Stop};
use tokio::time::Instant;

use crate::backend::{Backend, ChangeWaiter};
use crate::fenced_write::MAX_ATTEMPTS;
use crate::names::{Scope, label};
use crate::pod_template::TERMINATION_GRACE_SECONDS;
use crate::pods::PodStatus;
use crate::record::{ExitRecord, SessionPhase, SessionRecord};
use crate::workload::session_of;

/// Timeout for Kubernetes to delete objects, in addition to the grace period of containers.
const DELETION_TIMEOUT: Duration = Duration::from_secs(40);

/// Minimum grace period of a pod. With zero, Kubernetes removes the pod object while its container may still run.
pub(crate) const MIN_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Exit of a halted session: SIGTERM. Kubernetes deletes the pod together with its real exit status.
const HALTED: Exit = Exit::Signal(15);

impl Backend {
    pub(crate) async fn halt(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        self.check_fence(session.token).await?;
        let Some(workload) = self.workload(&session.session).await? else {
            return Ok(());
        };
        let record = &workload.record;
        if record.generation > session.generation {
            RuntimeError::check_generation(&session.session, record.generation, session.generation)?;
        }
        let halted = SessionPhase::Exited(ExitRecord {
            exit: HALTED,
            message: String::new(),
            is_halted: true,
        });
        let mut decide = |deployment: &DynamicObject| {
            let current = SessionRecord::read(deployment)?;
            let is_final = current.uid != record.uid
                || current.phase == SessionPhase::Stopping
                || matches!(&current.phase, SessionPhase::Exited(exit) if exit.exit != Exit::Unknown);
            Ok((!is_final).then(|| halted.patch()))
        };
        let deployments = self.client.deployments();
        deployments
            .change(&record.name, session.token, &mut decide)
            .await?;
        let session = SessionRef {
            generation: record.generation,
            ..session.clone()
        };
        self.wait_until_pods_finished(&session, grace).await
    }

    pub(crate) async fn stop(&self, session: &SessionRef, how: Stop) -> Result<(), RuntimeError> {
        self.check_fence(session.token).await?;
        self.remove_session(session, how, false).await?;
        self.unmark_started_here(&session.session);
        Ok(())
    }

    /// Removes a session at this generation or an older one. `keeps_home` spares a claim that a start has taken over.
    pub(crate) async fn remove_session(
        &self,
        session: &SessionRef,
        how: Stop,
        keeps_home: bool,
    ) -> Result<(), RuntimeError> {
        let scope = self.scope()?;
        let name = scope.object(&session.session);
        let deployments = self.client.deployments();
        let mut decide = |deployment: &DynamicObject| {
            let record = SessionRecord::read(deployment)?;
            if record.generation > session.generation {
                return Err(RuntimeError::StaleGeneration {
                    session: session.session.clone(),
                    have: record.generation,
                    requested: session.generation,
                });
            }
            let is_stopping = record.phase == SessionPhase::Stopping && record.replicas == 0;
            Ok((!is_stopping).then(|| SessionPhase::Stopping.patch()))
        };
        let mut deleted_home = None;
        if let Some(deployment) = deployments.change(&name, session.token, &mut decide).await? {
            let home = SessionRecord::read(&deployment)?.home;
            if let Some(claim) = home.filter(|_| how.delete_home)
                && self.delete_home(scope, session, &claim).await?
            {
                deleted_home = Some(claim);
            }
            let uid = deployment.uid();
            let foreground = DeleteParams::foreground();
            let mut decide =
                |found: &DynamicObject| Ok(found.uid() == uid && found.metadata.deletion_timestamp.is_none());
            deployments
                .remove(&name, session.token, &foreground, &mut decide)
                .await?;
        }
        Box::pin(self.wait_until_removed(session, how.grace, keeps_home)).await?;
        if let Some(home) = deleted_home {
            self.wait_until_home_deleted(session, &home).await?;
        }
        Ok(())
    }

    /// Deletes the claim of a persistent home unless another session uses it. Returns whether the claim is being
    /// deleted.
    async fn delete_home(
        &self,
        scope: &Scope,
        session: &SessionRef,
        home: &str,
    ) -> Result<bool, RuntimeError> {
        let selector = format!("{},{}={home}", scope.selector(), label::HOME);
        let claims = self.client.claims();
        for _ in 0..MAX_ATTEMPTS {
            // Read the claim before listing its users. A session that starts to use it in between writes to it, and
            // then the resource version differs.
            let Some(before) = claims.get(home).await? else {
                return Ok(false);
            };
            let users = self.client.deployments().list(&selector).await?;
            if users
                .iter()
                .any(|other| session_of(other).as_ref() != Some(&session.session))
            {
                tracing::info!(session = %session.session, home, "keeping home; another session uses it");
                return Ok(false);
            }
            let (params, mut is_unchanged) = (DeleteParams::default(), true);
            let mut decide = |claim: &DynamicObject| {
                is_unchanged = claim.resource_version() == before.resource_version();
                Ok(is_unchanged && claim.metadata.deletion_timestamp.is_none())
            };
            let exists = claims.remove(home, session.token, &params, &mut decide).await?;
            if is_unchanged {
                return Ok(exists);
            }
        }
        Err(RuntimeError::StopIncomplete {
            session: session.session.clone(),
            left: format!("other clients changed its home {home} {MAX_ATTEMPTS} times in a row"),
        })
    }

    /// Waits until the claim of a home is deleted. The session's pods must be gone already.
    async fn wait_until_home_deleted(&self, session: &SessionRef, home: &str) -> Result<(), RuntimeError> {
        let deadline = deletion_deadline(Duration::ZERO);
        let mut changes = self.change_waiter(&session.session);
        let claims = self.client.claims();
        loop {
            let claim = claims.get(home).await?;
            // A claim without a deletion timestamp is a new one for the user's next session.
            if claim.is_none_or(|claim| claim.metadata.deletion_timestamp.is_none()) {
                return Ok(());
            }
            let left = vec![claims.display_name(home)];
            self.wait_or_time_out(session, left, deadline, &mut changes)
                .await?;
        }
    }

    /// Waits until no object of a session is left. Deletes objects that have lost their Deployment.
    pub(crate) async fn wait_until_removed(
        &self,
        session: &SessionRef,
        grace: Duration,
        keeps_home: bool,
    ) -> Result<(), RuntimeError> {
        let scope = self.scope()?;
        let selector = scope.session_selector(&session.session);
        let deadline = deletion_deadline(grace);
        let mut changes = self.change_waiter(&session.session);
        let deployments = self.client.deployments();
        let owned = [
            (self.client.services(), false),
            (self.client.claims(), keeps_home),
            (self.client.policies(), false),
        ];
        loop {
            // Read the owner first. If it does not exist, the objects read afterwards have no owner.
            let owner = deployments.get(&scope.object(&session.session)).await?;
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
            let mut left = self.display_names(&pods);
            left.extend(
                owner
                    .iter()
                    .map(|owner| deployments.display_name(&owner.name_any())),
            );
            for (resource, is_kept) in &owned {
                for object in resource.list(&selector).await? {
                    if *is_kept && object.metadata.deletion_timestamp.is_none() {
                        continue;
                    }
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
            // Skip pods of a newer generation. Its Deployment may have been created after the read above.
            pods.retain(|pod| {
                pod.generation
                    .is_none_or(|generation| generation <= session.generation)
            });
            self.shorten_grace(&pods, grace, owner.is_none()).await?;
            if left.is_empty() {
                return Ok(());
            }
            self.wait_or_time_out(session, left, deadline, &mut changes)
                .await?;
        }
    }

    /// Waits until no container runs after a session was scaled to zero. The pod objects may still exist: a pod that is
    /// being deleted does not restart its container.
    pub(crate) async fn wait_until_pods_finished(
        &self,
        session: &SessionRef,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let deadline = deletion_deadline(grace);
        let mut changes = self.change_waiter(&session.session);
        loop {
            let mut pods = self.pods(&session.session).await?;
            pods.retain(|pod| pod.generation == Some(session.generation) && !pod.is_finished);
            if pods.is_empty() {
                return Ok(());
            }
            self.shorten_grace(&pods, grace, false).await?;
            self.wait_or_time_out(session, self.display_names(&pods), deadline, &mut changes)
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

    /// Shortens the grace period of pods that are being deleted. Also deletes other pods if `is_ownerless` is set;
    /// otherwise their Deployment would replace them.
    async fn shorten_grace(
        &self,
        pods: &[PodStatus],
        grace: Duration,
        is_ownerless: bool,
    ) -> Result<(), RuntimeError> {
        let grace = i64::try_from(grace.max(MIN_GRACE_PERIOD).as_secs()).unwrap_or(i64::MAX);
        for pod in pods {
            let needs_request = if pod.is_being_deleted {
                pod.deletion_grace > Some(grace)
            } else {
                is_ownerless
            };
            if !needs_request {
                continue;
            }
            let mut params = DeleteParams::default().grace_period(u32::try_from(grace).unwrap_or(u32::MAX));
            params.preconditions = pod.uid.clone().map(|uid| Preconditions {
                uid: Some(uid),
                resource_version: None,
            });
            let pods = self.client.pods();
            match pods.delete(&pod.name, &params).await {
                Ok(()) => {}
                // The pod no longer exists, or another pod has its name.
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                Err(error) => {
                    return Err(error.with_context(format!("cannot delete {}", pods.display_name(&pod.name))));
                }
            }
        }
        Ok(())
    }

    fn display_names(&self, pods: &[PodStatus]) -> Vec<String> {
        let client = self.client.pods();
        pods.iter().map(|pod| client.display_name(&pod.name)).collect()
    }
}

/// Returns the deadline of a deletion. It allows for the full termination grace period, because a kubelet that is
/// already stopping a container ignores a shortened one.
fn deletion_deadline(grace: Duration) -> Instant {
    let termination = Duration::from_secs(TERMINATION_GRACE_SECONDS.into());
    Instant::now() + grace.max(termination) + DELETION_TIMEOUT
}
