//! Starts a session: creates the missing objects, waits until the container runs, and removes everything except the home if it
//! cannot run.

use std::time::Duration;

use kube::ResourceExt as _;
use kube::api::{DeleteParams, DynamicObject};
use regent_runtime::{FULL_GRACE, Observed, ObservedState, RuntimeError, SessionRef, StartSpec};
use serde_json::Value;

use crate::api::ResourceClient;
use crate::backend::Backend;
use crate::fenced_write::MAX_ATTEMPTS;
use crate::home_user;
use crate::manifests::SessionManifests;
use crate::problem::{create_error, wait_if_temporary};
use crate::record::{SessionPhase, SessionRecord};

impl Backend {
    pub(crate) async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError> {
        let scope = self.check_fence(spec.token).await?;
        let session = spec.session_ref();
        let mut manifests = match SessionManifests::new(scope, &self.options, spec) {
            Ok(manifests) => manifests,
            // The session may already run, if the agent's configuration allowed it earlier.
            Err(reason) => {
                let existing = self.observe(&session).await;
                if matches!(existing, Err(RuntimeError::StartNotFound { .. })) {
                    Box::pin(self.halt(&session, FULL_GRACE)).await?;
                }
                if existing
                    .as_ref()
                    .is_ok_and(|existing| existing.state == ObservedState::Starting)
                {
                    self.roll_back(&session).await;
                    return Err(RuntimeError::InvalidSpec {
                        session: session.session,
                        reason,
                    });
                }
                return existing.map_err(|error| match error {
                    RuntimeError::NotFound { session } | RuntimeError::StartNotFound { session, .. } => {
                        RuntimeError::InvalidSpec { session, reason }
                    }
                    other => other,
                });
            }
        };
        self.require_folders(&spec.session, &spec.folders).await?;

        let pod = &mut manifests.pod;
        let user = home_user::record(spec, pod);
        let recorded = self.ensure_home(spec, &user).await?;
        if recorded.as_ref().is_some_and(|recorded| *recorded != user) {
            home_user::attach(&self.options, spec, pod);
            if home_user::chown_context(&self.options).is_some() {
                // After an interrupted change, the former user needs a change too.
                self.record_home_user(spec.home.id, "").await?;
            }
        }

        manifests.claim_size = self.grow_home(spec).await?;

        self.mark_started_here(&session.session, session.start_id);
        let started = Box::pin(self.start_manifests(&manifests, &session)).await;
        if started.is_err() {
            self.unmark_started_here(&session.session);
        }
        let started = started?;
        if started.state == ObservedState::Running && recorded.as_ref() != Some(&user) {
            self.record_home_user(spec.home.id, &user).await?;
        }
        Ok(started)
    }

    async fn start_manifests(
        &self,
        manifests: &SessionManifests,
        session: &SessionRef,
    ) -> Result<Observed, RuntimeError> {
        let record = match Box::pin(self.find_or_create_config_map(manifests, session)).await {
            Err(RuntimeError::StopIncomplete { left, .. }) => {
                return Err(RuntimeError::Waiting {
                    condition: format!("the end of its previous start: {left}"),
                });
            }
            found => found?,
        };
        match record.phase {
            SessionPhase::Created | SessionPhase::Starting => {
                let started = Box::pin(self.run_first_pod(manifests, &record, session)).await;
                let started = started.map_err(wait_if_temporary);
                if !matches!(started, Ok(()) | Err(RuntimeError::Waiting { .. })) {
                    self.roll_back(session).await;
                }
                started?;
            }
            SessionPhase::Waking => return self.finish_wake(session, &record).await,
            // Another client may have deleted objects of the session.
            SessionPhase::Started => self.ensure_other_objects(manifests, &record, session).await?,
            SessionPhase::Hibernated | SessionPhase::Exited(_) | SessionPhase::Stopping => {}
        }
        self.observe(session).await
    }

    /// Returns the ConfigMap of this start. Creates it if it does not exist, after removing older starts.
    async fn find_or_create_config_map(
        &self,
        manifests: &SessionManifests,
        session: &SessionRef,
    ) -> Result<SessionRecord, RuntimeError> {
        let config_maps = self.client.config_maps();
        for _ in 0..MAX_ATTEMPTS {
            if let Some(found) = config_maps.mark(&manifests.name, session.token).await? {
                let record = SessionRecord::read(&found)?;
                let is_being_removed = record.is_being_deleted || record.phase == SessionPhase::Stopping;
                if record.start_id == session.start_id && !is_being_removed {
                    return Ok(record);
                }
                // Fails if the ConfigMap belongs to a newer start.
                self.remove_session(session, FULL_GRACE).await?;
            } else {
                // Another client may have deleted a ConfigMap without waiting for its pod.
                Box::pin(self.wait_until_removed(session, FULL_GRACE)).await?;
            }

            match config_maps.create(&manifests.config_map()).await {
                Ok(created) => {
                    tracing::info!(start = %session.start_id, name = manifests.name, "created ConfigMap");
                    return SessionRecord::read(&created);
                }
                Err(error) if error.is_already_exists() || error.is_conflict() => {}
                Err(error) => {
                    return Err(create_error(
                        error,
                        &config_maps.display_name(&manifests.name),
                        session,
                    ));
                }
            }
        }
        Err(config_maps.too_many_conflicts(&manifests.name))
    }

    async fn run_first_pod(
        &self,
        manifests: &SessionManifests,
        record: &SessionRecord,
        session: &SessionRef,
    ) -> Result<(), RuntimeError> {
        if record.phase == SessionPhase::Created {
            self.ensure_other_objects(manifests, record, session).await?;
            self.create_pod(session, record, &SessionPhase::Starting).await?;
        }
        self.wait_until_running(session, record).await
    }

    /// Creates the Secret, the network policy and the Service if they are missing.
    async fn ensure_other_objects(
        &self,
        manifests: &SessionManifests,
        record: &SessionRecord,
        session: &SessionRef,
    ) -> Result<(), RuntimeError> {
        let secrets = self.client.secrets();
        if let Err(error) = secrets.create(&manifests.secret(record)).await
            && !error.is_already_exists()
        {
            return Err(create_error(
                error,
                &secrets.display_name(&record.variables),
                session,
            ));
        }
        if let Some(policy) = manifests.policy(record) {
            self.ensure_object(&self.client.policies(), record, &policy, session)
                .await?;
        }
        if let Some(service) = manifests.service(record) {
            self.ensure_object(&self.client.services(), record, &service, session)
                .await?;
        }
        Ok(())
    }

    /// Creates an object that has the name of its ConfigMap. Replaces one that a former leader created for an earlier start.
    async fn ensure_object(
        &self,
        resource: &ResourceClient,
        owner: &SessionRecord,
        manifest: &Value,
        session: &SessionRef,
    ) -> Result<(), RuntimeError> {
        let name = &owner.name;
        let is_own = |found: &DynamicObject| {
            found
                .owner_references()
                .iter()
                .any(|reference| reference.uid == owner.uid)
        };
        let mut changes = self.change_waiter(&session.session);
        for _ in 0..MAX_ATTEMPTS {
            match resource.mark(name, session.token).await? {
                Some(found) if found.metadata.deletion_timestamp.is_some() => changes.wait().await,
                Some(found) if is_own(&found) => return Ok(()),
                Some(_) => {
                    resource
                        .remove(name, session.token, &DeleteParams::default(), &mut |found| {
                            Ok(!is_own(found))
                        })
                        .await?;
                }
                None => match resource.create(manifest).await {
                    Ok(_) => return Ok(()),
                    // Another client created it first, or the quota changed during the request.
                    Err(error) if error.is_already_exists() || error.is_conflict() => changes.wait().await,
                    Err(error) => return Err(create_error(error, &resource.display_name(name), session)),
                },
            }
        }
        Err(resource.too_many_conflicts(name))
    }

    async fn roll_back(&self, session: &SessionRef) {
        if let Err(error) = self.remove_session(session, Duration::ZERO).await {
            tracing::error!(%error, "cleanup after a failed start did not complete");
        }
    }
}
