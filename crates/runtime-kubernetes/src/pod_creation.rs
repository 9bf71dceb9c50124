//! Creates the pod of a session, and lets it run.
//!
//! Invariant: a pod runs only after the ConfigMap of its session names it, and a ConfigMap names a new pod only when it leaves a
//! phase without one. So an interrupted call, or a late request of a former leader, never runs a program a second time.

use kube::ResourceExt as _;
use kube::api::{DeleteParams, DynamicObject, Preconditions};
use regent_runtime::{RuntimeError, SessionRef};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::backend::Backend;
use crate::manifests::with_owner;
use crate::merge::items;
use crate::names::{GATE, annotation};
use crate::pods::PodStatus;
use crate::problem::create_error;
use crate::record::{SessionPhase, SessionRecord, pod_manifest};

/// Result of an attempt to get a pod on the home of a session.
enum Attempt {
    /// The session has the pod with this uid. Its gate is closed.
    Created(String),
    /// Another pod uses the home. The text completes "waiting for".
    Occupied(String),
}

impl Backend {
    /// Moves a session without a pod to a phase with one, as soon as its home is free. [`Backend::open_gate`] must follow.
    pub(crate) async fn create_pod(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
        phase: &SessionPhase,
    ) -> Result<(), RuntimeError> {
        self.ensure_shared_policies().await?;
        let deadline = Instant::now() + self.options.wait.first;
        let mut changes = self.change_waiter(&session.session);
        let uid = loop {
            match self.try_to_create_pod(session, record).await? {
                Attempt::Created(uid) => break uid,
                Attempt::Occupied(condition) if Instant::now() >= deadline => {
                    return Err(RuntimeError::Waiting { condition });
                }
                Attempt::Occupied(_) => changes.wait().await,
            }
            // The pod may be that of a later leader.
            self.check_fence(session.token).await?;
        };

        // The pod exists before this check, so each later leader finds it.
        self.check_fence(session.token).await?;
        let mut patch = phase.patch();
        patch["metadata"]["annotations"][annotation::POD] = uid.into();
        let mut decide = |config_map: &DynamicObject| {
            let current = SessionRecord::read(config_map)?;
            let is_same = current.uid == record.uid && !current.is_being_deleted;
            let needs_pod = matches!(current.phase, SessionPhase::Created | SessionPhase::Hibernated);
            Ok((is_same && needs_pod).then(|| patch.clone()))
        };
        let config_maps = self.client.config_maps();
        config_maps
            .change(&record.name, session.token, &mut decide)
            .await
            .map(drop)
    }

    async fn try_to_create_pod(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
    ) -> Result<Attempt, RuntimeError> {
        let name = self.scope()?.home(record.notes.home);
        let pods = self.client.pods();
        // A creation that fails for its name would still count against the quota of the namespace for a while.
        if let Some(existing) = pods.get(&name).await? {
            return self.adopt_or_remove(session, record, &existing).await;
        }

        let config_map = self.client.config_maps().get(&record.name).await?;
        let Some(config_map) = config_map.filter(|found| found.uid().as_ref() == Some(&record.uid)) else {
            return Err(RuntimeError::NotFound {
                session: session.session.clone(),
            });
        };
        match pods.create(&with_owner(&pod_manifest(&config_map), record)).await {
            Ok(created) => Ok(Attempt::Created(created.uid().unwrap_or_default())),
            Err(error) if error.is_already_exists() || error.is_conflict() => {
                Ok(Attempt::Occupied(format!("the creation of pod {name}")))
            }
            Err(error) => Err(create_error(error, &pods.display_name(&name), session)),
        }
    }

    /// Handles the pod that has the name of the home. Deletes it only if it has never run, or has ended.
    async fn adopt_or_remove(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
        existing: &DynamicObject,
    ) -> Result<Attempt, RuntimeError> {
        let pod = PodStatus::read(existing);
        let pods = self.client.pods();
        let occupied = Attempt::Occupied(pod.end_condition());
        if pod.is_being_deleted {
            return Ok(occupied);
        }
        if pod.is_gated && pod.owner.as_ref() == Some(&record.uid) {
            // An interrupted call has created it. The mark keeps a former leader from deleting it.
            let marked = pods.mark(&pod.name, session.token).await?;
            let is_same = marked.is_some_and(|marked| marked.uid() == existing.uid());
            return Ok(if is_same {
                Attempt::Created(pod.uid)
            } else {
                occupied
            });
        }
        if !pod.is_gated && !pod.is_finished {
            return Ok(occupied);
        }

        // After the read, so that its version is older than the mark of any later leader.
        self.check_fence(session.token).await?;
        let unchanged = DeleteParams::default().preconditions(Preconditions {
            resource_version: existing.resource_version(),
            uid: existing.uid(),
        });
        self.delete_pod(&pod, &unchanged).await?;
        Ok(occupied)
    }

    /// Lets the current pod of a session run. Gates of others, such as a queueing system, stay.
    pub(crate) async fn open_gate(&self, session: &SessionRef, pod: &PodStatus) -> Result<(), RuntimeError> {
        let mut decide = |found: &DynamicObject| {
            let gates = items(&found.data["spec"]["schedulingGates"]);
            let others: Vec<&Value> = gates.filter(|gate| gate["name"] != GATE).collect();
            let is_same = found.uid().as_ref() == Some(&pod.uid);
            Ok(is_same.then(|| json!({ "spec": { "schedulingGates": others } })))
        };
        let pods = self.client.pods();
        pods.change(&pod.name, session.token, &mut decide).await.map(drop)
    }
}
