//! Bodies with which agents save and restore homes.
//!
//! An agent follows its [`HomeWorkList`]. For a home that has work, it asks for a [`HomeJob`], runs that, and sends a
//! [`JobReport`]. The cluster derives list and job from its current state, so a lost message only causes a repetition.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::home::HomeReport;
use crate::id::FileName;
use crate::{HomeId, RepositoryId, Revision, SaveId, SessionName, StartId, UserId, UserName};

pub mod list;
pub mod plan;

/// Maximum size of a file of a repository. Most have 4 MiB, but the list of a folder is never split.
pub const MAX_FILE_BYTES: u32 = 64 << 20;
/// Intervals of changes that the loss of a machine may cost. A home with older changes that are not saved is *behind*.
pub const MAX_UNSAVED_INTERVALS: u32 = 3;
/// First byte of the stream of an export that has begun, and of one that has failed before that.
pub const EXPORT_FOLLOWS: u8 = b'+';
/// See [`EXPORT_FOLLOWS`].
pub const EXPORT_FAILED: u8 = b'-';
/// Seconds for which a node waits for a change of a [`HomeWorkList`].
pub const POLL_SECONDS: u64 = 25;

/// Response to `GET /agents/{id}/homes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HomeWorkList {
    /// Homes that may change, or for which a job is due.
    pub homes: Vec<HomeWork>,
    /// Hash of `homes`, for the parameter `seen`.
    pub version: String,
}

/// A home for which an agent has work.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HomeWork {
    /// Id of the home.
    pub home_id: HomeId,
    /// Last session that got the home.
    pub session_id: SessionName,
    /// Owner. Agents limit the jobs of each user.
    pub user: UserName,
    /// Start that may change the home; `null` if the home needs no periodic saves.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub start_id: Option<StartId>,
    /// Time between periodic saves, in milliseconds.
    pub interval_ms: u64,
    /// Revision of the home's saves if a job is due now; otherwise `null`.
    pub due: Option<Revision>,
    /// Revision of the last request of a user or a drain. A new one ends the backoff after a failure.
    pub requested: Revision,
    /// `true` if a snapshot or a stopped session waits for the job. It then overtakes the others.
    pub awaited: bool,
    /// `true` if a loss would restore the last exact save, so that other saves do not keep the home from falling behind.
    pub needs_exact: bool,
    /// `true` if the cluster has recorded that the home is behind.
    pub behind: bool,
}

impl HomeWork {
    /// Returns the age of unsaved changes from which the home is behind.
    pub fn max_unsaved(&self) -> Duration {
        Duration::from_millis(self.interval_ms).saturating_mul(MAX_UNSAVED_INTERVALS)
    }
}

/// Body of `POST /agents/{id}/homes/jobs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JobRequest {
    /// Id of the home.
    pub home_id: HomeId,
    /// Asks for a save although none is due.
    pub periodic: bool,
}

/// Proves that a request comes from the replica with a certain connection. `Debug` hides it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("...")]
pub struct ConnectionKey(pub String);

impl ConnectionKey {
    /// Header in which an agent sends the key with each request about homes.
    pub const HEADER: &str = "x-regent-connection-key";
}

/// One piece of work on a home.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HomeJob {
    /// Revision from which the job was derived. The cluster rejects its result if the home was saved, moved or reverted since.
    pub ticket: Revision,
    /// The home, as in the frame `homes`.
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub home: HomeReport,
    /// Id of the owner, or 0 if that user was deleted.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub user_id: UserId,
    /// Kind of the job.
    // openapi-python-client cannot refer to a union of nested objects.
    #[cfg_attr(feature = "openapi", schema(inline))]
    pub duty: Duty,
    /// Repository to use; `null` if the duty needs none, or if no store is online.
    pub repository: Option<RepositoryKey>,
    /// A folder with a lower origin does not have the current files. The *origin* of a folder is the ticket of the last job that
    /// has saved or restored it.
    pub origin: Revision,
    /// Revision of the last assignment of the home, or 0. The job must fail if the folder was used under a higher one.
    pub assignment: Revision,
    /// Lines as in `.gitignore`.
    pub exclude: Vec<String>,
    /// Limit of the summed lengths of all files.
    pub max_bytes: u64,
    /// Bytes that the stores and the quota can still take; `null` without a limit. An upload of all files begins only if it fits.
    pub room: Option<u64>,
    /// `true` if a user or a move waits for the job. It then runs with normal priority, and reports its progress.
    pub urgent: bool,
}

/// Kind of a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub enum Duty {
    /// Save the home.
    Save {
        /// Previous save in this repository, or in its base.
        base: Option<SaveId>,
        /// Take only the well-used packs of the base, and store the used rest again.
        compact: bool,
        /// Begin only when no program uses the home.
        last: bool,
        /// Read the whole save back, because the files are about to be overwritten.
        verify: bool,
    },
    /// Make the agent's copy equal to a save.
    Restore {
        /// Id of the save.
        save: SaveId,
        /// Identifies the move. Its restores may overwrite each other.
        transfer: Revision,
        /// Overwrite any copy, because it was saved before.
        overwrite: bool,
    },
    /// Delete the copy if this move has created it.
    Cancel(Revision),
    /// Delete the copy if it equals this save, and otherwise report `found`.
    Discard(Option<SaveId>),
    /// Write a part of a save to a stream. The first byte is [`EXPORT_FOLLOWS`], or else an error follows as text.
    Export {
        /// Id of the save.
        save: SaveId,
        /// File or folder, relative to the home. Empty for the whole home.
        path: String,
        /// Kind of the output.
        form: ExportForm,
    },
}

/// Output of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub enum ExportForm {
    /// A tar archive.
    Archive,
    /// A tar archive without the damaged files. Its last file lists them.
    IntactFiles,
    /// The entries of a folder, as [`SavedFolder`](crate::home::SavedFolder) in JSON.
    Listing,
}

impl RepositoryId {
    /// Returns `HOME-FIRST`. The repositories of a series share their password, and `FIRST` is the revision of the first one.
    pub fn series(&self) -> &str {
        let id = self.as_str();
        id.match_indices('-').nth(1).map_or(id, |(end, _)| &id[..end])
    }

    /// Returns the revision at which the repository was created, which follows the series in its id.
    pub fn created(&self) -> Option<Revision> {
        self.as_str().split('-').nth(2)?.parse().ok()
    }
}

/// A repository with its password.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Debug)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[debug("{id:?}")]
pub struct RepositoryKey {
    /// Id of the repository.
    pub id: RepositoryId,
    /// Password for `restic`.
    pub password: String,
    /// List of the files of its last save; `null` before the first one.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub list: Option<FileName>,
    /// Repository from which the first save can read and take files; `null` after that save, or if it uploads all files.
    pub base: Option<RepositoryId>,
}

// Not derived, so that the password does not appear in logs.
/// Body of `POST /agents/{id}/homes/reports`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JobReport {
    /// Id of the home.
    pub home_id: HomeId,
    /// Ticket of the job.
    pub ticket: Revision,
    /// Repository of the job.
    pub repository: Option<RepositoryId>,
    /// List of the files that a new save has added, which the agent has stored last; otherwise `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub list: Option<FileName>,
    /// Origin that the folder has now, durably.
    #[serde(default)]
    pub origin: Revision,
    /// Result so far.
    // openapi-python-client cannot refer to a union of nested objects.
    #[cfg_attr(feature = "openapi", schema(inline))]
    pub result: JobResult,
}

/// Result of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub enum JobResult {
    /// The job goes on, and has read or written this many bytes.
    Progress(u64),
    /// The store has a complete save.
    Saved {
        /// Id of the save.
        save: SaveId,
        /// Size of its files, without holes and further names of a file.
        bytes: u64,
        /// Bytes of the repository that it needs.
        used: u64,
        /// `true` if all files are from one moment.
        exact: bool,
        /// `true` if the home is not behind with this save.
        recent: bool,
        /// As in the duty.
        last: bool,
        /// Some of the files that were changing, if the save is not exact.
        #[serde(default)]
        changing: String,
        /// Entries that could not be read, with the reasons; `null` if the save has all.
        skipped: Option<String>,
        /// `true` if the disk has failed to read one of them.
        #[serde(rename = "readErrors")]
        read_errors: bool,
    },
    /// The home may have changes that are three intervals old, and that a loss would not restore. Belongs to no job.
    Behind,
    /// The copy equals the save, durably.
    Restored,
    /// The agent has no copy, a part of one, or an outdated one.
    Missing,
    /// The agent has a copy that may contain unsaved files, and has not touched it.
    Found,
    /// The job has failed.
    Failed {
        /// Reason for the owner.
        error: String,
        /// `true` if files of the repository are missing or wrong.
        damaged: bool,
    },
}
