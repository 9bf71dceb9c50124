//! State of a session as stored in its ConfigMap: phase, exit and start parameters.
//!
//! The ConfigMap is the only record of a session. Invariant: one patch writes a phase that has a pod, and the uid of that pod. No
//! other pod of the session runs, and a pod that is missing has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::ResourceExt as _;
use kube::api::DynamicObject;
use regent_runtime::{Exit, RuntimeError, StartId, StartNotes};
use regent_types::{FencingToken, SessionName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::names::{annotation, key, label, token_of};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SessionPhase {
    /// Has no pod until its other objects exist and its home is free.
    Created,
    /// Not seen running yet. A start that fails in this phase is rolled back.
    Starting,
    /// Was seen running.
    Started,
    Hibernated,
    /// Woken, and not seen running yet. A wake that fails in this phase hibernates the session again.
    Waking,
    /// The container exited, the pod was lost, or an agent halted it.
    Exited(ExitRecord),
    /// An agent is removing the session, so its disappearance is expected.
    Stopping,
}

/// Exit of a container, stored as JSON in an annotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) exit: Exit,
    /// Message that Kubernetes reported with the exit.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) message: String,
    /// Whether a halt ended the program. The leader that halted it needs no event.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_halted: bool,
}

impl ExitRecord {
    pub(crate) fn new(exit: Exit, message: &str) -> Self {
        Self {
            exit,
            message: message.to_owned(),
            is_halted: false,
        }
    }
}

impl SessionPhase {
    /// Returns the annotation value. Existing ConfigMaps carry these values, so they must not change.
    fn as_str(&self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Starting => "starting",
            Self::Started => "started",
            Self::Hibernated => "hibernated",
            Self::Waking => "waking",
            Self::Exited(_) => "ended",
            Self::Stopping => "stopping",
        }
    }

    fn parse(phase: &str, exit: Option<&str>) -> Option<Self> {
        Some(match phase {
            "created" => Self::Created,
            "starting" => Self::Starting,
            "started" => Self::Started,
            "hibernated" => Self::Hibernated,
            "waking" => Self::Waking,
            "ended" => {
                let stored = exit.and_then(|exit| serde_json::from_str(exit).ok());
                Self::Exited(stored.unwrap_or(ExitRecord::new(Exit::Unknown, "")))
            }
            "stopping" => Self::Stopping,
            _ => return None,
        })
    }

    /// Returns whether the pod of the session should run in this phase.
    pub(crate) fn has_pod(&self) -> bool {
        match self {
            Self::Starting | Self::Started | Self::Waking => true,
            Self::Created | Self::Hibernated | Self::Exited(_) | Self::Stopping => false,
        }
    }

    /// Returns the patch that moves a ConfigMap to this phase.
    pub(crate) fn patch(&self) -> Value {
        let exit = match self {
            Self::Exited(exit) => json!(serde_json::to_string(exit).unwrap_or_default()),
            Self::Created
            | Self::Starting
            | Self::Started
            | Self::Hibernated
            | Self::Waking
            | Self::Stopping => Value::Null,
        };
        json!({ "metadata": { "annotations": { annotation::PHASE: self.as_str(), annotation::EXIT: exit } } })
    }

    /// Returns the phase annotation for a new ConfigMap.
    pub(crate) fn annotation(&self) -> (&'static str, &'static str) {
        (annotation::PHASE, self.as_str())
    }
}

/// A session as read from its ConfigMap.
#[derive(Debug, Clone)]
pub(crate) struct SessionRecord {
    /// Name of the ConfigMap.
    pub(crate) name: String,
    pub(crate) uid: String,
    /// Resource version at which the ConfigMap was read.
    pub(crate) version: String,
    pub(crate) session: SessionName,
    pub(crate) start_id: StartId,
    pub(crate) started_token: FencingToken,
    pub(crate) phase: SessionPhase,
    pub(crate) is_being_deleted: bool,
    /// Token of the last write.
    pub(crate) token: FencingToken,
    /// Name of the Secret with the variables.
    pub(crate) variables: String,
    /// Uid of the last pod that was allowed to run.
    pub(crate) pod: Option<String>,
    pub(crate) notes: StartNotes,
    pub(crate) port: Option<u16>,
    /// Timeout for the port to accept connections.
    pub(crate) ready_timeout: Duration,
    pub(crate) created_at_ms: Option<u64>,
    pub(crate) metadata: BTreeMap<String, String>,
}

impl SessionRecord {
    /// Reads a ConfigMap of this agent. Fails if another client removed or changed Regent's labels or annotations.
    pub(crate) fn read(config_map: &DynamicObject) -> Result<Self, RuntimeError> {
        Self::parse(config_map).map_err(|reason| RuntimeError::Engine {
            what: format!("cannot read the session from ConfigMap {}", config_map.name_any()),
            retryable: false,
            source: reason.into(),
        })
    }

    /// Parses a ConfigMap. The error text names the missing or invalid field.
    pub(crate) fn parse(config_map: &DynamicObject) -> Result<Self, String> {
        let meta = &config_map.metadata;
        let annotation = |name: &str| {
            let found = meta.annotations.as_ref().and_then(|all| all.get(name));
            found.map(String::as_str)
        };
        let label = |name: &str| {
            let found = meta.labels.as_ref().and_then(|all| all.get(name));
            found.map(String::as_str)
        };
        let invalid = |field: &str| format!("{field} is missing or invalid");
        let data = |name: &str| config_map.data["data"][name].as_str();
        let limits = [key::CPU_LIMIT, key::MEMORY_LIMIT, key::CLAIM_SIZE].into_iter();
        let metadata = limits.filter_map(|name| Some((name.to_owned(), data(name)?.to_owned())));
        Ok(Self {
            name: meta.name.clone().ok_or_else(|| invalid("metadata.name"))?,
            uid: meta.uid.clone().ok_or_else(|| invalid("metadata.uid"))?,
            version: meta.resource_version.clone().unwrap_or_default(),
            session: annotation(annotation::SESSION)
                .and_then(|name| SessionName::new(name).ok())
                .ok_or_else(|| invalid(annotation::SESSION))?,
            start_id: label(label::START)
                .and_then(|number| number.parse().ok())
                .ok_or_else(|| invalid(label::START))?,
            started_token: annotation(annotation::STARTED_TOKEN)
                .and_then(|number| number.parse().ok())
                .ok_or_else(|| invalid(annotation::STARTED_TOKEN))?,
            phase: annotation(annotation::PHASE)
                .and_then(|phase| SessionPhase::parse(phase, annotation(annotation::EXIT)))
                .ok_or_else(|| invalid(annotation::PHASE))?,
            is_being_deleted: meta.deletion_timestamp.is_some(),
            token: token_of(meta.annotations.as_ref()),
            variables: annotation(annotation::VARIABLES).unwrap_or_default().to_owned(),
            pod: annotation(annotation::POD).map(str::to_owned),
            notes: annotation(annotation::NOTES)
                .and_then(|text| serde_json::from_str(text).ok())
                .unwrap_or_default(),
            port: data(key::PORT).and_then(|port| port.parse().ok()),
            ready_timeout: annotation(annotation::READY_TIMEOUT)
                .and_then(|number| number.parse().ok())
                .map_or_default(Duration::from_millis),
            created_at_ms: meta
                .creation_timestamp
                .as_ref()
                .and_then(|time| u64::try_from(time.0.as_millisecond()).ok()),
            metadata: metadata.collect(),
        })
    }
}

/// Returns the manifest of a session's pod, or `null` if its ConfigMap has none.
pub(crate) fn pod_manifest(config_map: &DynamicObject) -> Value {
    let text = config_map.data["data"][key::POD].as_str().unwrap_or_default();
    serde_json::from_str(text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_are_parsed_from_their_patches() {
        let exit = ExitRecord {
            exit: Exit::Code(7),
            message: "Error".to_owned(),
            is_halted: false,
        };
        for phase in [
            SessionPhase::Created,
            SessionPhase::Starting,
            SessionPhase::Started,
            SessionPhase::Hibernated,
            SessionPhase::Waking,
            SessionPhase::Exited(exit),
            SessionPhase::Stopping,
        ] {
            let patch = phase.patch();
            let annotations = &patch["metadata"]["annotations"];
            let parsed = SessionPhase::parse(
                annotations[annotation::PHASE].as_str().unwrap(),
                annotations[annotation::EXIT].as_str(),
            );
            assert_eq!(parsed.as_ref(), Some(&phase));
        }
        assert_eq!(SessionPhase::parse("unknown", None), None);
    }
}
