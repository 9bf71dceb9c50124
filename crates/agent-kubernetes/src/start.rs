//! Starts a session: creates the missing objects, waits until the container runs, and removes everything if it does
//! not, except the home.

use std::time::Duration;

use kube::api::DynamicObject;
use regent_runtime::{FULL_GRACE, Observed, RuntimeError, SessionRef, StartSpec};
use regent_types::FencingToken;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::api::{ApiError, ResourceClient};
use crate::backend::Backend;
use crate::fenced_write::MAX_ATTEMPTS;
use crate::manifests::SessionManifests;
use crate::names::token_of;
use crate::record::{SessionPhase, SessionRecord};
use crate::startup::StartupError;
use crate::workload::Workload;

impl Backend {
    pub(crate) async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError> {
        let scope = self.check_fence(spec.token).await?;
        let deadline = Instant::now() + self.options.start_timeout;
        let session = spec.session_ref();
        let manifests = match SessionManifests::new(scope, &self.options, spec) {
            Ok(manifests) => manifests,
            // The session may already run, if the agent's configuration allowed it earlier.
            Err(reason) => {
                let existing = self.observe(&session).await;
                if matches!(existing, Err(RuntimeError::StartNotFound { .. })) {
                    Box::pin(self.halt(&session, FULL_GRACE)).await?;
                }
                return existing.map_err(|error| match error {
                    RuntimeError::NotFound { session } | RuntimeError::StartNotFound { session, .. } => {
                        RuntimeError::InvalidSpec { session, reason }
                    }
                    other => other,
                });
            }
        };
        self.ensure_home(spec).await?;
        self.mark_started_here(&session.session, session.start_id);
        let started = Box::pin(self.start_manifests(&manifests, &session, deadline)).await;
        if started.is_err() {
            self.unmark_started_here(&session.session);
        }
        started
    }

    async fn start_manifests(
        &self,
        manifests: &SessionManifests,
        session: &SessionRef,
        deadline: Instant,
    ) -> Result<Observed, RuntimeError> {
        let workload = Box::pin(self.find_or_create_deployment(manifests, session)).await?;
        let record = &workload.record;
        match record.phase {
            SessionPhase::Starting => {}
            SessionPhase::Waking => return self.finish_wake(session, record, deadline).await,
            SessionPhase::Started => {
                // Another client may have deleted objects of the session.
                self.ensure_other_objects(manifests, record, session).await?;
                return Ok(workload.to_observed(&self.client.namespace));
            }
            SessionPhase::Hibernated | SessionPhase::Exited(_) | SessionPhase::Stopping => {
                return Ok(workload.to_observed(&self.client.namespace));
            }
        }
        let started = match self.ensure_other_objects(manifests, record, session).await {
            Ok(()) => self.wait_until_running(session, record, deadline).await,
            Err(error) => Err(StartupError::Api(error)),
        };
        match started {
            Ok(()) => {
                self.mark_started(session, record).await?;
                self.observe(session).await
            }
            Err(error) => {
                if !matches!(error, StartupError::Removed(_)) {
                    self.roll_back(session).await;
                }
                Err(error.into_runtime_error(&session.session))
            }
        }
    }

    /// Returns the Deployment of this start. Creates it if it does not exist, after removing older starts.
    async fn find_or_create_deployment(
        &self,
        manifests: &SessionManifests,
        session: &SessionRef,
    ) -> Result<Workload, RuntimeError> {
        for _ in 0..MAX_ATTEMPTS {
            match self.workload(&session.session).await? {
                Some(workload) if workload.record.start_id > session.start_id => {
                    let have = workload.record.start_id;
                    return RuntimeError::check_start(&session.session, have, session.start_id)
                        .map(|()| workload);
                }
                Some(workload)
                    if workload.record.start_id == session.start_id
                        && !workload.record.is_being_deleted
                        && workload.record.phase != SessionPhase::Stopping =>
                {
                    return Ok(workload);
                }
                // An older start, or one with an interrupted removal. It must be gone before the next one
                // starts.
                Some(_) => {
                    self.remove_session(session, FULL_GRACE).await?;
                }
                None => {
                    Box::pin(self.wait_until_removed(session, FULL_GRACE)).await?;
                    if let Some(record) = Box::pin(self.create_deployment(manifests, session)).await? {
                        return Ok(Workload {
                            record,
                            pods: Vec::new(),
                        });
                    }
                }
            }
        }
        Err(RuntimeError::StartFailed {
            session: session.session.clone(),
            reason: format!("other clients created and deleted it {MAX_ATTEMPTS} times in a row"),
        })
    }

    /// Creates the Deployment. Returns `None` if another replica created it first.
    async fn create_deployment(
        &self,
        manifests: &SessionManifests,
        session: &SessionRef,
    ) -> Result<Option<SessionRecord>, RuntimeError> {
        self.ensure_shared_policies().await?;
        let deployments = self.client.deployments();
        let (client, manifest) = (deployments.clone(), manifests.deployment.clone());
        let creation = self
            .creations
            .spawn(async move { client.create(&manifest).await });
        let created = creation.await.map_err(|error| RuntimeError::Io {
            what: "cannot create the Deployment".to_owned(),
            source: error.into(),
        })?;
        match created {
            Ok(created) => {
                tracing::info!(
                    start = %session.start_id,
                    deployment = manifests.name,
                    "created Deployment"
                );
                // A leader that took over just before the creation has not seen this Deployment, so remove it again.
                if let Err(error) = self.check_fence(session.token).await {
                    self.roll_back(session).await;
                    return Err(error);
                }
                SessionRecord::read(&created).map(Some)
            }
            Err(error) if error.is_already_exists() || error.is_conflict() => Ok(None),
            Err(error) => Err(create_error(
                error,
                &deployments.display_name(&manifests.name),
                session,
            )),
        }
    }

    /// Creates the network policy and the Service if they are missing, and writes the caller's token to all objects.
    async fn ensure_other_objects(
        &self,
        manifests: &SessionManifests,
        record: &SessionRecord,
        session: &SessionRef,
    ) -> Result<(), RuntimeError> {
        let mut decide = |deployment: &DynamicObject| Ok(patch_for_token(deployment, session.token));
        let deployments = self.client.deployments();
        deployments
            .change(&record.name, session.token, &mut decide)
            .await?;
        if let Some(policy) = manifests.policy(record) {
            self.ensure_object(&self.client.policies(), &record.name, &policy, session)
                .await?;
        }
        if let Some(service) = manifests.service(record) {
            self.ensure_object(&self.client.services(), &record.name, &service, session)
                .await?;
        }
        Ok(())
    }

    /// Creates an object if it is missing. Of an existing one, only the token is updated.
    async fn ensure_object(
        &self,
        resource: &ResourceClient,
        name: &str,
        manifest: &Value,
        session: &SessionRef,
    ) -> Result<(), RuntimeError> {
        let mut changes = self.change_waiter(&session.session);
        let deadline = Instant::now() + self.options.start_timeout;
        loop {
            let mut decide = |found: &DynamicObject| Ok(patch_for_token(found, session.token));
            match resource.change(name, session.token, &mut decide).await? {
                Some(found) if found.metadata.deletion_timestamp.is_none() => return Ok(()),
                Some(_) if Instant::now() >= deadline => {
                    return Err(RuntimeError::StartFailed {
                        session: session.session.clone(),
                        reason: format!(
                            "{} of an earlier session is still being deleted",
                            resource.display_name(name)
                        ),
                    });
                }
                Some(_) => changes.wait().await,
                None => match resource.create(manifest).await {
                    Ok(_) => return Ok(()),
                    // Another client created it first, or the quota changed during the request.
                    Err(error)
                        if (error.is_already_exists() || error.is_conflict())
                            && Instant::now() < deadline =>
                    {
                        changes.wait().await;
                    }
                    Err(error) => return Err(create_error(error, &resource.display_name(name), session)),
                },
            }
        }
    }

    async fn roll_back(&self, session: &SessionRef) {
        if let Err(error) = self.remove_session(session, Duration::ZERO).await {
            tracing::error!(%error, "cleanup after a failed start did not complete");
        }
    }
}

/// Returns an empty patch if the object has an older token. The write itself then stores the new token.
fn patch_for_token(object: &DynamicObject, token: FencingToken) -> Option<Value> {
    (token_of(object.metadata.annotations.as_ref()) < token).then(|| json!({}))
}

/// Converts a rejected creation. An invalid object means that the start request is invalid.
pub(crate) fn create_error(error: ApiError, object: &str, session: &SessionRef) -> RuntimeError {
    if error.is_invalid() {
        return RuntimeError::InvalidSpec {
            session: session.session.clone(),
            reason: error.to_string(),
        };
    }
    error.with_context(format!("cannot create {object}"))
}
