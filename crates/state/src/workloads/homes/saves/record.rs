//! Saves and copies of a home. The log has only these pointers; the files are in the stores and on the agents.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::{AgentId, HomeId, RepositoryId, Revision, SaveId, SnapshotName, Time};
use serde::{Deserialize, Serialize};

use crate::faults::{self, HomeFault};
use crate::limits::{MAX_HOME_NOTICES, cut};
use crate::record::{Move, MovePhase, Needs, Placement, SaveRules, StateVersion, Target};
use crate::store::record::Record;
use crate::time::{Correct, Correction, Timestamp};

/// Saves and copies of a home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saves {
    /// Id of the home.
    pub id: HomeId,
    /// Agent of the home. Only its saves count.
    pub writer: AgentId,
    /// Relation of the writer's files to the latest save.
    pub folder: Folder,
    /// True if the home may move without the writer's last changes. Ends when the writer connects.
    pub is_abandoned: bool,
    /// Decides which files are saved, and which agents can take them.
    pub profile: SaveProfile,
    /// Committed saves.
    pub history: SaveHistory,
    /// Requests that wait for a save.
    pub requests: SaveRequests,
    /// Move to another agent.
    pub transfer: Move,
    /// Copies that are not the home, with the revision since which they have their state.
    pub old_copies: BTreeMap<AgentId, (Revision, OldCopy)>,
    /// Fencing and results of the agents' jobs.
    pub jobs: SaveJobs,
    /// Version of the newest manifest that was adopted after a restore.
    pub recovered: Option<StateVersion>,
    /// Revision of the last change.
    pub changed: Revision,
}

impl Saves {
    /// Returns false if the template had `save: false` at the last start.
    pub fn is_enabled(&self) -> bool {
        !self.profile.rules.is_disabled
    }

    /// Returns true unless only a store has the current state.
    pub fn writer_has_files(&self) -> bool {
        matches!(self.folder, Folder::Changed | Folder::Saved)
    }

    /// Returns true if a session can start on this agent without a restore.
    pub(crate) fn is_ready_on(&self, agent: &AgentId) -> bool {
        let needs_restore = !self.writer_has_files() && self.history.latest.is_some();
        self.writer == *agent && self.requests.revert_to.is_none() && !needs_restore
    }

    /// Returns the lowest origin of a folder with the current files. Without saves, the folder is all that there is.
    pub fn required_origin(&self) -> Option<Revision> {
        if !self.is_enabled() || faults::breaks(HomeFault::AnyFolderTrusted) {
            return None;
        }
        Some(self.jobs.origin)
    }

    /// Returns true if no further save has to be awaited before a move or a revert.
    pub fn is_final(&self) -> bool {
        self.folder != Folder::Changed || self.is_abandoned
    }

    /// Returns true while a requested save is missing.
    pub fn is_requested(&self) -> bool {
        self.requests.requested > self.requests.answered
    }

    /// Returns the save that the home would have after the loss of its machine.
    pub fn restore_point(&self) -> Option<&Save> {
        match &self.history.exact {
            Some(exact) if self.profile.rules.needs_exact => Some(exact),
            _ => self.history.latest.as_ref(),
        }
    }

    /// Returns the agent that is about to get the home.
    pub fn target(&self) -> Option<&Target> {
        match &self.transfer.phase {
            MovePhase::Idle => None,
            MovePhase::Restoring { target, .. } | MovePhase::Restored(target) => Some(target),
        }
    }

    /// Returns the save that the target needs.
    pub(crate) fn to_transfer(&self) -> Option<&Save> {
        if self.is_final() {
            self.restore_point()
        } else {
            self.history.latest.as_ref()
        }
    }

    /// Returns true if the target has a save from after the beginning of the move, so that little remains to be copied.
    pub(crate) fn is_prefetched(&self) -> bool {
        if self.is_requested() || self.obstacle().is_some() {
            return false;
        }
        match &self.transfer.phase {
            MovePhase::Idle => false,
            MovePhase::Restoring { target, .. } => target.restored >= self.requests.answered,
            MovePhase::Restored(_) => true,
        }
    }

    /// Returns the error that keeps the home from being saved or moved.
    pub fn obstacle(&self) -> Option<&String> {
        let of_target = || self.jobs.errors.get(&self.target()?.agent);
        self.jobs.errors.get(&self.writer).or_else(of_target)
    }

    /// Returns a warning if the loss of the writer would cost more than three intervals, although its last job has succeeded.
    pub fn shortfall(&self) -> Option<String> {
        let writer = &self.writer;
        if self.is_behind() && self.needs_quiet_moment() {
            let files = &self.history.changing;
            let goes_back = match &self.history.exact {
                Some(exact) => format!("a loss would restore the save of {}", Time::from(exact.at)),
                None => "it has no exact save".to_owned(),
            };
            return Some(format!(
                "{goes_back}, because files change faster than they can be copied in a pause ({files}); stop the program for a \
                 save, or exclude these files and let it write dumps"
            ));
        }
        if self.is_behind() {
            return Some(format!(
                "agent {writer} has not finished a save for three intervals; if that lasts, exclude files or raise `saveInterval`"
            ));
        }
        if !self.history.latest.as_ref()?.is_partial || !self.writer_has_files() {
            return None;
        }
        let skipped = &self.history.skipped;
        if self.history.has_read_errors {
            return Some(format!(
                "the disk of agent {writer} fails to read files, so an operator should drain it; saves keep their last versions: \
                 {skipped}"
            ));
        }
        Some(format!(
            "agent {writer} cannot save every file of the home, and keeps the last saved versions: {skipped}"
        ))
    }

    /// Returns true if a loss would restore only an exact save, and the latest one is not exact.
    pub fn needs_quiet_moment(&self) -> bool {
        self.profile.rules.needs_exact && self.history.latest.as_ref().is_some_and(|save| !save.is_exact)
    }

    /// Returns the size of the files in the latest save.
    pub fn bytes(&self) -> u64 {
        self.history.latest.as_ref().map_or(0, |save| save.bytes)
    }

    /// Returns another agent that is getting the home, with the bytes that it needs for that.
    pub(crate) fn incoming(&self) -> Option<(&AgentId, u64)> {
        let agent = &self.target()?.agent;
        (*agent != self.writer && self.bytes() > 0).then(|| (agent, self.bytes()))
    }

    /// Returns true if an agent keeps its old copy, because that has entries which no save could read.
    pub fn is_set_aside_on(&self, agent: &AgentId) -> bool {
        let save = match self.old_copies.get(agent) {
            Some((_, OldCopy::Former { save, .. } | OldCopy::Unsaved { base: save, .. })) => save.as_ref(),
            Some((_, OldCopy::Partial(_))) | None => None,
        };
        save.is_some_and(|save| save.is_partial) && self.jobs.errors.contains_key(agent)
    }

    /// Returns true if the home was on this agent before. Only such an agent can add a rescued snapshot to the home. A restored
    /// cluster learns the later writers from the manifests, and not from the agents' claims.
    pub(crate) fn was_written_by(&self, agent: &AgentId) -> bool {
        self.history.former_writers.contains(agent)
    }

    /// Returns the agents that have a copy, or are getting one.
    pub fn agents(&self) -> impl Iterator<Item = &AgentId> {
        let target = self.target().into_iter().map(|target| &target.agent);
        target.chain(self.old_copies.keys()).chain([&self.writer])
    }

    /// Returns the saves that the home needs. One save can appear several times.
    pub fn kept(&self) -> impl Iterator<Item = &Save> {
        let current = [
            &self.history.latest,
            &self.history.exact,
            &self.requests.revert_to,
        ];
        let snapshots = self.history.named().map(|snapshot| &snapshot.save);
        current.into_iter().flatten().chain(snapshots)
    }

    /// Returns the repositories that the home needs.
    pub(crate) fn repositories(&self) -> BTreeSet<RepositoryId> {
        let rescues = self.old_copies.values().filter_map(|(_, copy)| match copy {
            OldCopy::Unsaved { repository, .. } => repository.as_ref(),
            OldCopy::Partial(_) | OldCopy::Former { .. } => None,
        });
        self.kept()
            .map(|save| &save.repository)
            .chain(&self.history.repository)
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
        let history = &mut self.history;
        let current = [
            &mut history.latest,
            &mut history.exact,
            &mut history.held,
            &mut self.requests.revert_to,
        ];
        let snapshots = history
            .snapshots
            .iter_mut()
            .chain(&mut history.automatic)
            .map(|snapshot| &mut snapshot.save);
        for save in current.into_iter().flatten().chain(snapshots) {
            save.at.correct(correction);
        }
        for (_, copy) in self.old_copies.values_mut() {
            if let OldCopy::Former { save: Some(save), .. } | OldCopy::Unsaved { base: Some(save), .. } = copy
            {
                save.at.correct(correction);
            }
        }
        self.transfer.correct(correction);
    }
}

/// Properties that a home keeps from its last session. They also apply to a move without a session.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveProfile {
    /// True if the files have the owners of a container, which mean nothing to processes.
    pub is_container: bool,
    /// Agents that the session has asked for.
    pub placement: Placement,
    /// Features that its template needs from an agent.
    pub needs: Needs,
    /// Rules of its template.
    pub rules: SaveRules,
}

/// Committed saves of a home.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveHistory {
    /// Repository for the next save.
    pub repository: Option<RepositoryId>,
    /// Current state of the home, as far as a store has it.
    pub latest: Option<Save>,
    /// Last save with all files from one moment.
    pub exact: Option<Save>,
    /// Last save that the writer has made or restored.
    pub held: Option<Save>,
    /// Named saves, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// Recent saves, in the order of their commits and named by their times.
    pub automatic: Vec<Snapshot>,
    /// Agents that have had the home before, the latest last. One of their disks may bring a copy back.
    pub former_writers: Vec<AgentId>,
    /// Some of the files that were changing during the latest save.
    pub changing: String,
    /// Entries that the last save could not read, with the reasons.
    pub skipped: String,
    /// True if the disk of the writer has failed to read one of them.
    pub has_read_errors: bool,
    /// Tells the owner at the next start to which save the home fell back after a loss, and which files a move has omitted.
    pub fallback_note: Option<String>,
    /// Tell the owner about lost and rescued work until she dismisses them, oldest first.
    pub notices: Vec<String>,
}

impl SaveHistory {
    /// Adds a notice, and drops the oldest one beyond the limit.
    pub(super) fn notify(&mut self, now: Timestamp, text: &str) {
        if self.notices.len() >= MAX_HOME_NOTICES {
            self.notices.remove(0);
        }
        self.notices.push(cut(format!("{}: {text}", Time::from(now))));
    }

    /// Returns all saves that a request can name.
    pub fn named(&self) -> impl Iterator<Item = &Snapshot> {
        self.automatic.iter().chain(&self.snapshots)
    }
}

/// Requests of users and moves that wait for a save.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveRequests {
    /// Revision of the last request. A job with an older ticket does not answer it.
    pub requested: Revision,
    /// Revision of the last answer.
    pub answered: Revision,
    /// Names of the snapshots that the requested save becomes.
    pub names: Vec<SnapshotName>,
    /// Save that replaces the files once they are saved.
    pub revert_to: Option<Save>,
    /// True if the files were lost while a save was requested. Only the next request of a user clears it.
    pub is_lost: bool,
}

/// Fencing and results of the jobs on a home.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveJobs {
    /// Last change of the writer, the password or the latest save. A job with an older ticket cannot commit.
    pub based: Revision,
    /// Last start of a program. A job with an older ticket does not have all files.
    pub started: Revision,
    /// Origin that the writer has last reported: the ticket of its folder's last save or restore.
    pub origin: Revision,
    /// Agent that serves exports because the writer was offline at the last request. Ends with the next save or move.
    pub reader: Option<AgentId>,
    /// See [`Saves::is_behind`].
    pub(crate) is_behind: bool,
    /// Error of the last job of each agent.
    pub errors: BTreeMap<AgentId, String>,
    /// Agent of an urgent job, with the bytes that it has processed.
    pub progress: Option<(AgentId, u64)>,
}

/// Relation of the writer's files to the latest save.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Folder {
    /// The files may be newer than the save.
    Changed,
    /// The files were saved after the last program had ended.
    Saved,
    /// The writer does not have the current files. If it finds some, it rescues them.
    Missing,
    /// The files are in a snapshot, and a restore may overwrite them.
    Reverted,
}

/// A complete state of a home in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct Save {
    pub repository: RepositoryId,
    /// Position in that repository, from 1.
    pub number: u32,
    pub id: SaveId,
    pub at: Timestamp,
    /// Size of its files, without holes and further names of a file.
    pub bytes: u64,
    /// True if all files are from one moment.
    pub is_exact: bool,
    /// True if it lacks entries that could not be read, or has earlier versions of them.
    pub is_partial: bool,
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
    /// Committed at some time, and kept by the rule of `history`.
    Automatic,
    /// Set aside by a revert, or by the fallback to a save after a loss.
    Undo,
    /// Files of a machine that has returned.
    Rescued,
}

/// A copy that its agent has to delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OldCopy {
    /// Left by the move that began at this revision. No program has used it.
    Partial(Revision),
    /// Files of a former writer.
    Former {
        /// They are deleted if they equal this save.
        save: Option<Save>,
        /// True if the log knows that the agent has made or restored that save.
        is_known: bool,
    },
    /// Files that no save has.
    Unsaved {
        /// They are first rescued into this repository.
        repository: Option<RepositoryId>,
        /// Save that the agent is known to have had, so that the rescue may share its files.
        base: Option<Save>,
    },
}
