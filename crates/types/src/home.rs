//! REST bodies of `/homes`, and homes as agents report them.

use serde::{Deserialize, Serialize};

use crate::lenient::{self, Fallback};
use crate::{AgentId, HomeId, HomeName, SaveId, SessionName, SnapshotName, TemplateName, Time, UserName};

/// A home directory that does not end with a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Home {
    /// Name, unique for its user.
    pub name: HomeName,
    /// Id, which is part of the name of its folder, volume or claim.
    pub id: HomeId,
    /// Owner. For an `unknown` home, the user that its agent names.
    pub user: UserName,
    /// Template of its last session.
    pub template: TemplateName,
    /// `true` if no other template can use it, because its own is or was locked, reserved or `restricted`.
    #[serde(default)]
    pub bound: bool,
    /// `true` if the template had `allowExec: false` when it got the home. The files may then contain its secrets.
    pub locked: bool,
    /// Decides how long it is kept.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub state: HomeState,
    /// Time at which an `expiring` or `trashed` home is deleted; `null` for all others.
    pub kept_until: Option<Time>,
    /// Agent that has the files; `null` until a session has been started with it.
    pub agent_id: Option<AgentId>,
    /// Shared storage that has the files; `null` if only its agent has them.
    pub storage: Option<String>,
    /// Session that uses it; `null` if none does, and in events.
    pub session: Option<SessionName>,
    /// Size in bytes at its last save, or else at the end of its last session; `null` if it was not measured yet.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// Time at which the cluster recorded it.
    pub created_at: Time,
    /// State of its saves. Empty in events, except in those about saves, which have only these fields.
    #[serde(flatten)]
    pub saves: HomeSaves,
}

/// State of the saves of a home.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HomeSaves {
    /// Time of the save that it would have after the loss of its machine; `null` if there is none. An unchanged home is not
    /// saved again.
    pub saved_at: Option<Time>,
    /// Snapshots, oldest first.
    #[serde(default)]
    pub snapshots: Vec<Snapshot>,
    /// `true` until a requested save is committed or lost. During that time, `saveError` is only about that save.
    #[serde(default)]
    pub saving: bool,
    /// `true` if a requested save was never made, because the files or their machine were lost first. Stays until the next
    /// `POST /homes/{name}/save`.
    #[serde(default)]
    pub save_lost: bool,
    /// Progress of a requested save, a revert or a move, as text; `null` if there is none.
    pub transfer: Option<String>,
    /// Reason why the last save or restore has failed; `null` after a success.
    pub save_error: Option<String>,
    /// Entries that the last save could not read, with the reasons; `null` if it has all.
    pub skipped: Option<String>,
    /// Texts about lost and rescued work, oldest first. They stay until `DELETE /homes/{name}/notices`.
    #[serde(default)]
    pub notices: Vec<String>,
}

/// Header of an export whose save lacks files, or has earlier versions of them. Its value is a text in UTF-8 that names them.
pub const SKIPPED_HEADER: &str = "x-regent-skipped";

/// A named save of a home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    /// Name, unique for its home.
    pub name: SnapshotName,
    /// Time of the save.
    pub created_at: Time,
    /// Size of its files, without holes and further names of a file.
    pub bytes: u64,
    /// `false` if the files are from different moments, which can break a database.
    pub exact: bool,
    /// `true` if it lacks files that could not be read, or has earlier versions of them.
    #[serde(default)]
    pub partial: bool,
    /// `true` if no store that is online has it without damage. Always `false` in events.
    #[serde(default)]
    pub at_risk: bool,
}

/// Response to `GET /homes/{name}/history`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HomeHistory {
    /// Automatic saves and snapshots, newest first. Each request that takes a snapshot takes all of them.
    pub saves: Vec<Snapshot>,
}

/// Response to `GET /homes/{name}/files`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SavedFolder {
    /// Its entries, sorted by name. For a path that is no folder, only that entry.
    pub entries: Vec<SavedFile>,
    /// Number of all entries. Only the first 10,000 are listed.
    pub total: usize,
}

/// An entry of a folder in a save.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SavedFile {
    /// Name. Bytes that are not UTF-8 are replaced.
    pub name: String,
    /// `file`, `folder`, `link` or `other`.
    pub kind: String,
    /// Length of a file.
    pub bytes: u64,
    /// Time of its last modification.
    pub modified_at: Time,
}

/// Body of `POST /homes/{name}/save`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SaveHome {
    /// Keeps the save as a snapshot of this name.
    pub snapshot: Option<SnapshotName>,
}

/// Body of `POST /homes/{name}/revert`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RevertHome {
    /// Snapshot to restore.
    pub snapshot: SnapshotName,
}

/// Body of `POST /homes/{name}/clone`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CloneHome {
    /// Name of the new home.
    pub name: HomeName,
    /// Snapshot to copy [default: the save of `savedAt`].
    pub snapshot: Option<SnapshotName>,
}

/// Response to `GET /homes/{name}/key`: everything that `restic` needs to restore a save. Without `Debug`, because of the password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HomeKey {
    /// Value of `RESTIC_REPOSITORY`.
    pub repository: String,
    /// Value of `RESTIC_PASSWORD`. It also opens the later repositories of the home.
    pub password: String,
    /// Id of the save, for `restic restore`.
    pub save: SaveId,
    /// Nodes that have the store.
    pub nodes: Vec<crate::NodeId>,
}

/// State of a home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum HomeState {
    /// Kept until it is deleted on request.
    Persistent,
    /// A session left it behind, or its user was deleted. Kept until `keptUntil`, unless a session uses it before.
    Expiring,
    /// An agent has it, but the cluster had no record of it. Kept until an admin assigns or deletes it.
    Unknown,
    /// Its agent has not confirmed the deletion yet.
    Deleting,
    /// It was deleted, and can be undeleted until `keptUntil`.
    Trashed,
    /// A state of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Other,
}

impl Fallback for HomeState {
    const UNKNOWN: Self = Self::Other;
}

impl HomeState {
    /// Returns the JSON value of the state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Persistent => "persistent",
            Self::Expiring => "expiring",
            Self::Unknown => "unknown",
            Self::Deleting => "deleting",
            Self::Trashed => "trashed",
            Self::Other => "other",
        }
    }
}

/// Response to `GET /homes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HomeList {
    /// Homes on this page, oldest first.
    pub homes: Vec<Home>,
    /// Number of matching homes on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// Body of `POST /homes/{name}/assign`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AssignHome {
    /// New owner.
    pub user: UserName,
    /// New name [default: the current one].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<HomeName>,
}

/// Body of `POST /homes/{name}/undelete`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UndeleteHome {
    /// New name [default: the one that it had].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<HomeName>,
}

/// A home that an agent has, with the session that created it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HomeReport {
    /// Id of the home.
    pub home_id: HomeId,
    /// Name of the session.
    pub session_id: SessionName,
    /// Owner of the session.
    pub user: UserName,
    /// Template of the session.
    pub template: TemplateName,
    /// `true` if it was created as a persistent home.
    pub persistent: bool,
}
