//! Saves of a home, repositories and stores. The log has only these pointers; the files are in the stores.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use regent_types::{
    AgentId, HomeId, RepositoryId, Revision, SaveId, SessionName, SnapshotName, StoreId, UserId,
};
use serde::{Deserialize, Serialize};

use crate::level::FIRST_LEVEL;
use crate::record::{Needs, Placement, SaveRules};
use crate::store::optional::optional_fields;
use crate::store::record::Record;
use crate::time::{Correct, Correction, Deadline, Timestamp};

/// Saves and copies of a temporary or persistent home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saves {
    /// Id of the home.
    pub id: HomeId,
    /// Session that has the home while that is temporary.
    pub session: SessionName,
    /// Agent of the home. Only its saves count.
    pub writer: AgentId,
    /// Relation of the writer's files to `latest`.
    pub folder: Folder,
    /// True if the home may move without the writer's last changes. Ends when the writer connects.
    pub is_abandoned: bool,
    /// True if the files have the owners of a container, which mean nothing to processes.
    pub is_container: bool,
    /// Demands of its last session. They also apply to a move without a session.
    pub demands: (Placement, Needs),
    /// Rules of the template at the last start.
    pub rules: SaveRules,
    /// Repository for the next save.
    pub repository: Option<RepositoryId>,
    /// Current state of the home, as far as a store has it.
    pub latest: Option<Save>,
    /// Last save with all files from one moment.
    pub exact: Option<Save>,
    /// Last save that the writer has made or restored.
    pub held: Option<SaveId>,
    /// Named saves, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// Names for the requested save.
    pub pending: Vec<SnapshotName>,
    /// Save that replaces the files once they are saved.
    pub revert_to: Option<Save>,
    /// Time of the save to which the home fell back after a loss. The next start tells the owner.
    pub fell_back_to: Option<Timestamp>,
    /// Agent that is about to get the home.
    pub target: Option<Target>,
    /// Copies that are not the home, with the revision since which they have their state.
    pub old_copies: BTreeMap<AgentId, (Revision, OldCopy)>,
    /// Error of the last job of each agent.
    pub errors: BTreeMap<AgentId, String>,
    /// Agent of an urgent job, with the bytes that it has processed.
    pub progress: Option<(AgentId, u64)>,
    /// Earliest time at which a drain stops the program again, after a failed move.
    pub retry_at: Option<Deadline>,
    /// Revisions with which the tickets of jobs are compared.
    pub revisions: SaveRevisions,
    /// Revision of the last change.
    pub changed: Revision,
    /// Optional fields.
    pub optional: SaveFields,
}

optional_fields! {
    /// Optional fields of the saves of a home.
    SaveFields {
        /// Time from which another failed restore makes the move look for another target.
        target_deadline: Deadline = FIRST_LEVEL,
        /// Targets that have missed that deadline since the last complete move, the latest last.
        failed_targets: Vec<AgentId> = FIRST_LEVEL,
        /// Set if the files were lost while a save was requested. Only the next request of a user clears it.
        is_request_lost: bool = FIRST_LEVEL,
    }
}

impl Saves {
    /// Returns true unless only a store has the current state.
    pub fn writer_has_files(&self) -> bool {
        matches!(self.folder, Folder::Changed | Folder::Saved)
    }

    /// Returns true if a session can start on this agent without a restore.
    pub(crate) fn is_ready_on(&self, agent: &AgentId) -> bool {
        self.writer == *agent
            && self.revert_to.is_none()
            && (self.writer_has_files() || self.latest.is_none())
    }

    /// Returns true if no further save has to be awaited before a move or a revert.
    pub fn is_final(&self) -> bool {
        self.folder != Folder::Changed || self.is_abandoned
    }

    /// Returns true while a requested save is missing.
    pub fn is_requested(&self) -> bool {
        self.revisions.requested > self.revisions.answered
    }

    /// Returns the save that the home would have after the loss of its machine.
    pub fn restore_point(&self) -> Option<&Save> {
        self.exact.as_ref().or(self.latest.as_ref())
    }

    /// Returns the save that the target needs.
    pub(crate) fn to_transfer(&self) -> Option<&Save> {
        if self.is_final() {
            self.restore_point()
        } else {
            self.latest.as_ref()
        }
    }

    /// Returns true if the target has a save from after the beginning of the move, so that little remains to be copied.
    pub(crate) fn is_prefetched(&self) -> bool {
        let is_recent = |target: &Target| target.is_done() || target.restored >= self.revisions.answered;
        !self.is_requested() && self.obstacle().is_none() && self.target.as_ref().is_some_and(is_recent)
    }

    /// Returns the error that keeps the home from being saved or moved.
    pub fn obstacle(&self) -> Option<&String> {
        let of_target = || self.errors.get(&self.target.as_ref()?.agent);
        self.errors.get(&self.writer).or_else(of_target)
    }

    /// Returns the agents that a move avoids, because their restores keep failing.
    pub(crate) fn failed_targets(&self) -> &[AgentId] {
        self.optional.failed_targets.as_deref().unwrap_or_default()
    }

    /// Returns the agents that have a copy, or are getting one.
    pub fn agents(&self) -> impl Iterator<Item = &AgentId> {
        let target = self.target.iter().map(|target| &target.agent);
        target.chain(self.old_copies.keys()).chain([&self.writer])
    }

    /// Returns the repositories that the home needs.
    pub(crate) fn repositories(&self) -> BTreeSet<RepositoryId> {
        let saves = [&self.latest, &self.exact, &self.revert_to].into_iter().flatten();
        let saves = saves.chain(self.snapshots.iter().map(|snapshot| &snapshot.save));
        let rescues = self.old_copies.values().filter_map(|(_, copy)| match copy {
            OldCopy::Unsaved(repository) => repository.as_ref(),
            OldCopy::Partial(_) | OldCopy::Former(_) => None,
        });
        saves
            .map(|save| &save.repository)
            .chain(&self.repository)
            .chain(rescues)
            .cloned()
            .collect()
    }
}

impl Record for Saves {
    type Key = HomeId;

    fn key(&self) -> HomeId {
        self.id
    }

    fn subject(&self) -> String {
        self.id.to_string()
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
    }
}

impl Correct for Saves {
    fn correct(&mut self, correction: Correction) {
        let saves = [&mut self.latest, &mut self.exact, &mut self.revert_to]
            .into_iter()
            .flatten();
        for save in saves.chain(self.snapshots.iter_mut().map(|snapshot| &mut snapshot.save)) {
            save.at.correct(correction);
        }
        self.fell_back_to.correct(correction);
        self.retry_at.correct(correction);
        self.optional.correct(correction);
    }
}

/// Revisions of the last changes of a home. A job with an older ticket has not seen that change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveRevisions {
    /// Change of the writer or of the latest save. An older job cannot commit.
    pub based: Revision,
    /// Start of a program. An older job does not have all files.
    pub started: Revision,
    /// Request for a save.
    pub requested: Revision,
    /// Commit of that save.
    pub answered: Revision,
}

/// Relation of the writer's files to the latest save.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Folder {
    /// They may be newer.
    Changed,
    /// They were saved after the last program had ended.
    Saved,
    /// The writer does not have them. If it finds some, it rescues them.
    Missing,
    /// They are in a snapshot, and a restore may overwrite them.
    Reverted,
}

/// A complete state of a home in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct Save {
    pub repository: RepositoryId,
    pub id: SaveId,
    pub at: Timestamp,
    /// Summed lengths of its files.
    pub bytes: u64,
    /// True if all files are from one moment.
    pub is_exact: bool,
}

/// A named save.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct Snapshot {
    pub name: SnapshotName,
    pub kind: SnapshotKind,
    pub save: Save,
}

/// Origin of a snapshot, which decides how long it is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// Requested by a user.
    Named,
    /// Last save of a day.
    Daily,
    /// State before a step back.
    Undo,
    /// Files of a machine that has returned.
    Rescued,
}

/// An agent that is about to get a home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The agent. It is the writer itself in a revert, or if that has lost its files.
    pub agent: AgentId,
    /// Revision at which it was chosen. Identifies the move.
    pub since: Revision,
    /// Revision since which it needs the current save.
    pub needed: Revision,
    /// Ticket of its last complete restore.
    pub restored: Revision,
}

impl Target {
    /// Returns true if it has the current save.
    pub fn is_done(&self) -> bool {
        self.restored >= self.needed
    }
}

/// A copy that its agent has to delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OldCopy {
    /// Left by the move that began at this revision. No program has used it.
    Partial(Revision),
    /// Files of a former writer. They are deleted if they equal this save.
    Former(Option<SaveId>),
    /// Files that no save has. They are first rescued into this repository.
    Unsaved(Option<RepositoryId>),
}

/// A repository in restic's format. It has no events, because it contains a password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct Repository {
    /// Also the name of its folder in the store.
    pub id: RepositoryId,
    pub store: StoreId,
    pub password: Password,
    /// Homes that need it: the one that wrote it, and copies of that.
    pub homes: BTreeSet<HomeId>,
    /// Number of committed saves.
    pub saves: u32,
    /// Size, as agents have reported it.
    pub bytes: u64,
    pub is_damaged: bool,
    /// Time from which nodes delete it. Set when the last home leaves; no home can return then.
    pub delete_at: Option<Deadline>,
    pub optional: RepositoryFields,
}

optional_fields! {
    /// Optional fields of a repository.
    RepositoryFields {
        /// Set if later repositories must not get its password, because a former owner or a rescuing agent knows that.
        is_exposed: bool = FIRST_LEVEL,
        /// User against whose quota it counts until it is deleted.
        payer: UserId = FIRST_LEVEL,
    }
}

impl Repository {
    /// Returns true if this home has written it. A copy only borrows a save, and may get another owner.
    pub fn is_of(&self, home: HomeId) -> bool {
        self.id.as_str().starts_with(&format!("{home}-"))
    }
}

impl Record for Repository {
    type Key = RepositoryId;

    fn key(&self) -> RepositoryId {
        self.id.clone()
    }

    fn subject(&self) -> String {
        self.id.to_string()
    }
}

impl Correct for Repository {
    fn correct(&mut self, correction: Correction) {
        self.delete_at.correct(correction);
    }
}

/// Password of a repository, which `Debug` hides.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("...")
    }
}

/// Store of a member. Members that share one have the same id.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Store {
    /// Random id in the root of the store. An emptied store gets a new one.
    pub id: StoreId,
    /// Folder or bucket, as `restic` writes it.
    pub location: String,
    /// Boot id of the machine with the folder; empty for a bucket.
    pub machine: String,
    /// True if it takes no more files.
    pub is_full: bool,
    /// Reason why the member has not been able to serve it for some time.
    pub problem: Option<String>,
    /// Some of its repositories that the log does not know.
    pub unknown: Vec<RepositoryId>,
    /// Optional fields.
    pub optional: StoreFields,
}

optional_fields! {
    /// Optional fields of a store.
    StoreFields {}
}

impl Correct for Store {}
