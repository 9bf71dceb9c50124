//! Settings of a session: what its creator has chosen, and what `resolve` has made of that and the template.

use std::collections::BTreeSet;

use regent_types::level::Since;
use regent_types::{HomeName, Revision};
use serde::{Deserialize, Serialize};

use crate::record::{Audience, Labels, Reservation, SecretReferences};

/// Settings that the creator of a session has chosen. Missing ones come from the template, also at each update.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "most fields are those of `SessionOptions`")]
pub struct Choices {
    /// Use the persistent home with the name of the template.
    pub persistent_home: Option<bool>,
    pub home: Option<HomeName>,
    pub size: Option<String>,
    pub resources: Resources,
    /// `Some(None)` if the owner has turned the timeout off.
    pub idle_timeout: Option<Option<u64>>,
    pub max_duration: Option<u64>,
    pub placement: Placement,
    pub restart: Option<RestartPolicy>,
    pub max_restarts: Option<u32>,
    pub on_host_lost: Option<HostLostPolicy>,
    pub exclusive: Option<bool>,
    pub program: OwnProgram,
}

/// The parts of a session's manifest that its creator has set. The others belong to the template and may be secret.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct OwnProgram {
    /// True for an own image.
    pub has_image: bool,
    /// True for own arguments.
    pub has_args: bool,
    /// Names of variables.
    pub env: Vec<String>,
    /// Names of parameters.
    pub parameters: Vec<String>,
    /// Variables from secrets of the owner.
    #[serde(with = "Since::<2>")]
    pub secrets: SecretReferences,
}

/// Amounts that a size or a user sets. CPU is in thousandths of a core, memory and disk space are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct Resources {
    pub cpu: Option<u64>,
    pub cpu_request: Option<u64>,
    pub memory: Option<u64>,
    pub gpu: Option<u16>,
    pub disk: Option<u64>,
}

/// Settings of a session. They must not contain times, because sessions share them.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct SessionOptions {
    /// Choices of its creator, from which the other fields follow.
    pub chosen: Choices,
    /// [Version](crate::record::Template::version) of the template from which they follow.
    pub template_version: Revision,
    /// Name of its size.
    pub size: Option<String>,
    /// Groups for which that size was reserved.
    pub size_groups: BTreeSet<String>,
    /// Limit of CPU in thousandths of a core.
    pub cpu: u64,
    /// Reserved CPU, at most the limit.
    pub cpu_request: u64,
    /// Memory in bytes.
    pub memory: u64,
    /// Number of GPUs.
    pub gpu: u16,
    /// Shared folders to which it can write.
    pub writable_folders: BTreeSet<String>,
    /// Stop the program after a pause of this many milliseconds.
    pub stop_after: Option<u64>,
    /// Hibernate after this many milliseconds without activity.
    pub idle_timeout: Option<u64>,
    /// End this many milliseconds after creation.
    pub max_duration: Option<u64>,
    /// Constraints on the agent.
    pub placement: Placement,
    /// Exits after which the program starts again [default: none].
    pub restart: Option<RestartPolicy>,
    /// Number of restarts in a row after which a failure ends the session.
    pub max_restarts: Option<u32>,
    /// Behavior if its machine is lost [default: wait].
    pub on_host_lost: Option<HostLostPolicy>,
    /// Name of its persistent home.
    pub home: Option<HomeName>,
    /// See [`SessionOptions::is_exclusive`].
    pub exclusive: bool,
    /// Users and groups that may open its pages.
    pub shared_with: Option<Audience>,
    /// See [`TemplateSettings`](crate::record::TemplateSettings). Copied, because the session keeps the template's secrets.
    pub forbids_exec: bool,
    /// True if its template, its size or its right to write was for certain users only. The session then stays closed if the
    /// template is deleted.
    pub is_restricted: bool,
    /// Id of its template's lock. The session uses only homes with the same one.
    pub lock_id: Option<Revision>,
    /// True if its template was locked, reserved or `restricted`. No other template can use its home afterwards.
    pub binds_home: bool,
    /// Limit of disk space in bytes.
    pub disk: Option<u64>,
    /// Variables from secrets of its template, without those that its creator has replaced.
    #[serde(with = "Since::<2>")]
    pub template_secrets: SecretReferences,
    /// [Id](crate::record::Template::id) of its template.
    #[serde(with = "Since::<3>")]
    pub template_id: Revision,
}

impl SessionOptions {
    /// Returns the room that the session needs while it is awake.
    pub fn reservation(&self) -> Reservation {
        Reservation {
            has_place: true,
            cpu: self.cpu_request.try_into().unwrap_or(u32::MAX),
            memory: self.memory,
            gpu: self.gpu,
        }
    }

    /// Returns true if the home directory outlives the session.
    pub fn has_persistent_home(&self) -> bool {
        self.home.is_some()
    }

    /// Returns true if a session with these options may get the files of one with the `old` options and the same template name.
    pub(crate) fn may_take_files_of(&self, old: &Self) -> bool {
        self.lock_id == old.lock_id && (!old.binds_home || self.template_id == old.template_id)
    }

    /// Returns true if the session moves to another agent when its own is lost or drained.
    pub fn is_movable(&self) -> bool {
        self.on_host_lost == Some(HostLostPolicy::Replace) || self.is_exclusive()
    }

    /// Returns true if the session has asked for `restart: never`. Only a request or its `onHostLost` then starts it again.
    pub fn runs_once(&self) -> bool {
        self.restart == Some(RestartPolicy::Never)
    }

    /// Returns true if the program may be interrupted and started on another agent without a request.
    pub fn may_start_elsewhere(&self) -> bool {
        !self.runs_once() || self.on_host_lost == Some(HostLostPolicy::Replace)
    }

    /// Returns true if at most one copy of the session may run.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive
    }
}

/// Constraints on the agent of a session.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Placement {
    /// Required platform.
    pub platform: Option<String>,
    /// Required region.
    pub region: Option<String>,
    /// Required labels.
    pub labels: Labels,
    /// Required shared folders. Only templates set them.
    pub folders: BTreeSet<String>,
    /// Required programs and local images. Only templates set them.
    pub software: BTreeSet<String>,
}

/// Exits after which a session's program starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say everything")]
pub enum RestartPolicy {
    Never,
    OnFailure,
    Always,
}

/// Behavior of a session whose machine is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HostLostPolicy {
    /// Waits for its agent.
    Wait,
    /// Starts on another agent.
    Replace,
    /// Starts on another agent if its home was protected, and waits otherwise.
    Restore,
}

/// Condition of the program of a hibernated session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sleep {
    /// It is frozen, with its memory.
    Paused,
    /// It has ended.
    Stopped,
}
