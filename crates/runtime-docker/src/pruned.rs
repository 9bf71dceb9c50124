//! Finds hibernated sessions whose containers were removed, for example by `docker container prune`.
//!
//! Such a session still has its home, its hibernation marker and the volume with its start request. It stays hibernated, and
//! a wake creates its container again.

use std::collections::BTreeMap;

use bollard::models::Volume;
use regent_runtime::{Observed, ObservedState, RuntimeError, SessionRef, StartId, StartSpec};
use regent_types::SessionName;

use crate::backend::Backend;
use crate::names::{self, Scope, VolumePurpose};

impl Backend {
    /// Returns the start request of a session that has a hibernation marker.
    pub(crate) async fn hibernated_spec(
        &self,
        scope: &Scope,
        session: &SessionRef,
    ) -> Result<Option<StartSpec>, RuntimeError> {
        let volumes = self.list_volumes(&scope.filter(Some(&session.session))).await?;
        Ok(hibernated(&volumes).find(|spec| spec.start_id == session.start_id))
    }

    /// Returns whether a start has a hibernation marker, whether or not its container exists.
    pub(crate) async fn is_marked_hibernated(
        &self,
        scope: &Scope,
        session: &SessionName,
        start_id: StartId,
    ) -> Result<bool, RuntimeError> {
        let markers = self.hibernation_markers(scope, Some(session)).await?;
        Ok(markers
            .iter()
            .any(|marker| names::start_of(&marker.labels) == Some(start_id)))
    }
}

/// Returns the start requests of all starts that have a hibernation marker.
pub(crate) fn hibernated(volumes: &[Volume]) -> impl Iterator<Item = StartSpec> {
    let specs = volumes.iter().filter_map(|volume| names::spec_of(&volume.labels));
    specs.filter(|spec| {
        let purpose = VolumePurpose::HibernationMarker;
        volumes
            .iter()
            .any(|volume| names::is_volume_of(&volume.labels, &spec.session, spec.start_id, purpose))
    })
}

/// Describes a hibernated session without a container to the agent.
pub(crate) fn to_observed(spec: StartSpec) -> Observed {
    Observed {
        notes: spec.notes(),
        session: spec.session,
        start_id: spec.start_id,
        token: spec.token,
        state: ObservedState::Hibernated,
        pid: None,
        port: spec.port.and_then(|port| port.container_port),
        url: None,
        started_at_ms: None,
        metadata: BTreeMap::new(),
        scheduling: regent_runtime::Scheduling::default(),
    }
}
