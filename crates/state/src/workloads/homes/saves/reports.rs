//! Applies the results of agents' jobs, with one function for each role.
//!
//! Invariant: a save counts only if it comes from the writer, and its job began after the last save, move and revert. That is the
//! whole fencing.

use regent_types::{AgentId, HomeId, RepositoryId, Revision, SaveId};
use serde::{Deserialize, Serialize};

use super::jobs::{Role, outdated};
use super::record::{Folder, OldCopy, Save, Saves};
use super::snapshots::{self, Label};
use super::stores::mirrors::Upload;
use super::stores::record::RepositorySize;
use super::{SavedHome, change, history, moves, stores};
use crate::limits::{MAX_SAVE_BYTES, cut};
use crate::outcome::Rejection;
use crate::policy::Permission;
use crate::state::State;
use crate::txn::Txn;

/// Arguments of [`Operation::ReportJob`](crate::Operation::ReportJob), as in [`regent_types::save::JobReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the type of the API explains them")]
pub struct ReportJob {
    pub agent: AgentId,
    pub home: HomeId,
    pub ticket: Revision,
    pub repository: Option<RepositoryId>,
    /// Size of the repository, as the proposing node has measured it.
    pub size: Option<RepositorySize>,
    /// Files of a new save, as the proposing node has found them in the stores.
    pub upload: Option<Upload>,
    pub origin: Revision,
    pub result: JobResult,
}

/// Result of a job, as in [`regent_types::save::JobResult`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the type of the API explains them")]
pub enum JobResult {
    Progress(u64),
    Saved {
        save: SaveId,
        bytes: u64,
        used: u64,
        exact: bool,
        recent: bool,
        last: bool,
        changing: String,
        skipped: Option<String>,
        read_errors: bool,
    },
    Restored,
    Missing,
    Found,
    Failed {
        error: String,
        damaged: bool,
    },
    Behind,
}

impl JobResult {
    /// Returns the error text for a failure, or for a result that does not fit the agent's role.
    fn as_error(&self) -> &str {
        match self {
            Self::Failed { error, .. } => error,
            // On a shared storage that was not declared, a target finds the writer's own folder.
            Self::Found => {
                "it already has files of this home; if agents share a storage, set --shared-storage"
            }
            Self::Missing => {
                "it does not find the current files; a restart of the session restores the last save"
            }
            Self::Progress(_) | Self::Saved { .. } | Self::Restored | Self::Behind => {
                "it has sent the result of another job"
            }
        }
    }
}

/// Effect of a report.
pub(crate) enum Reported {
    /// For example the save of an idle home.
    Unchanged,
    Changed,
    /// An old copy was saved. Contains the place where the owner finds it.
    Rescued(String),
}

/// A report that is not outdated.
struct Report<'a> {
    op: &'a ReportJob,
    home: &'a SavedHome,
    role: Role<'a>,
    /// Repository of the job, unless the role has another one by now.
    repository: Option<&'a RepositoryId>,
    /// Save that the job has made.
    save: Option<Save>,
    /// True if no program has used the home since the job began.
    was_home_unused: bool,
}

/// Applies the result of a job.
pub(crate) fn apply(txn: &mut Txn<'_>, op: &ReportJob) -> Result<Reported, Rejection> {
    txn.authorize(Permission::ConnectAgent(&op.agent))?;
    let home = txn.state().saved_home(op.home).ok_or_else(outdated)?;
    if op.result == JobResult::Behind {
        return mark_behind(txn, &home.saves, &op.agent);
    }
    let report = Report::check(txn, op, &home).ok_or_else(outdated)?;
    let is_repository_changed = report.update_repository(txn);

    if matches!((report.role, &op.result), (Role::Writer, JobResult::Missing)) && report.was_home_unused {
        moves::lose_files(txn, &home);
        return Ok(Reported::Changed);
    }

    let mut rescued_as = None;
    let is_changed = change(txn, &home.saves, |txn, saves| {
        if let JobResult::Progress(bytes) = op.result {
            saves.jobs.progress = Some((op.agent.clone(), bytes));
            return;
        }
        saves.jobs.progress.take_if(|(agent, _)| *agent == op.agent);
        match report.role {
            Role::Writer => report.apply_to_writer(txn, saves),
            Role::Target(_) => report.apply_to_target(txn, saves),
            Role::Old(_, copy) => rescued_as = report.apply_to_old_copy(txn, saves, copy),
        }
    });
    Ok(match rescued_as {
        Some(place) => Reported::Rescued(place),
        None if is_changed || is_repository_changed => Reported::Changed,
        None => Reported::Unchanged,
    })
}

/// Records that the saves of a home do not keep up. The next save corrects a report that has come too late.
fn mark_behind(txn: &mut Txn<'_>, saves: &Saves, agent: &AgentId) -> Result<Reported, Rejection> {
    if !matches!(txn.state().role_for(saves, agent), Some(Role::Writer)) {
        return Err(outdated());
    }
    let is_changed = change(txn, saves, |_, saves| saves.jobs.is_behind = true);
    Ok(if is_changed {
        Reported::Changed
    } else {
        Reported::Unchanged
    })
}

impl<'a> Report<'a> {
    /// Returns `None` if the job is outdated.
    fn check(txn: &Txn<'_>, op: &'a ReportJob, home: &'a SavedHome) -> Option<Self> {
        let saves = &home.saves;
        let role = txn.state().role_for(saves, &op.agent)?;
        let since = match role {
            Role::Old(since, _) => since,
            Role::Writer => saves.jobs.based,
            Role::Target(target) => target.since,
        };
        // The job is from before the agent got its current task, or its ticket was never issued.
        if op.ticket < since || op.ticket >= txn.revision() {
            return None;
        }

        let repository = saves
            .repository_of(role)
            .filter(|id| op.repository.as_ref() == Some(id));
        // The damage is in a repository that the role no longer uses.
        let is_damage = matches!(op.result, JobResult::Failed { damaged: true, .. });
        if repository.is_none() && is_damage {
            return None;
        }
        // The restore was of a save that another one has replaced since.
        let is_restore = matches!(role, Role::Target(_));
        if is_restore && is_damage && !saves.transfer.waits_for(op.ticket) {
            return None;
        }

        let mut report = Self {
            op,
            home,
            role,
            repository,
            save: None,
            was_home_unused: op.ticket >= saves.jobs.started && txn.state().is_quiet(home),
        };
        if let JobResult::Saved {
            save,
            bytes,
            exact,
            skipped,
            ..
        } = &op.result
        {
            let repository = txn.state().repository(repository?)?;
            let number = match (&op.upload, &saves.history.latest) {
                (Some(upload), _) if repository.accepts(upload) => repository.head.saves.saturating_add(1),
                // Only an unchanged home needs no upload.
                (None, Some(latest)) if latest.id == *save && latest.repository == repository.id => {
                    latest.number
                }
                _ => return None,
            };
            report.save = Some(Save {
                repository: repository.id.clone(),
                number,
                id: save.clone(),
                at: txn.now(),
                bytes: MAX_SAVE_BYTES.min(*bytes),
                is_exact: *exact,
                is_partial: skipped.is_some(),
            });
        }
        Some(report)
    }

    /// Records the size, the upload and any damage in the repository. Returns false if it stays the same.
    fn update_repository(&self, txn: &mut Txn<'_>) -> bool {
        let Some(id) = self.repository else {
            return false;
        };
        let now = txn.now();
        // A restore of a save that no store claims to have whole shows nothing new about the other saves.
        let was_expected_to_fail = matches!(self.role, Role::Target(_))
            && (self.home.saves.to_transfer()).is_some_and(|save| !txn.state().is_intact(save));
        let is_damaged =
            matches!(self.op.result, JobResult::Failed { damaged: true, .. }) && !was_expected_to_fail;
        let base = txn
            .state()
            .repository(id)
            .and_then(|fork| fork.open_base().cloned());
        if is_damaged && let Some(base) = base {
            stores::update(txn, &base.repository, |base| base.request_checks(now));
        }
        stores::update(txn, id, |repository| {
            if let Some(size) = self.op.size {
                // The files of an unfinished save count as used. Otherwise its retry would begin a fork, and upload them again.
                let added = size.bytes.saturating_sub(repository.size.bytes);
                repository.used_bytes = size.bytes.min(repository.used_bytes.saturating_add(added));
                repository.size.bytes = size.bytes;
                // Later on, a file can also have a second name because a fork has taken it.
                if repository.head.saves == 0 {
                    repository.size.shared = size.shared;
                }
            }
            if let (Some(upload), JobResult::Saved { used, .. }) = (&self.op.upload, &self.op.result) {
                repository.commit(upload);
                repository.used_bytes = repository.size.bytes.min(*used);
            }
            if is_damaged && !repository.is_damaged {
                repository.is_damaged = true;
                repository.request_checks(now);
            }
        })
    }

    fn apply_to_writer(&self, txn: &Txn<'_>, saves: &mut Saves) {
        let mut error = self.op.result.as_error().to_owned();
        if let Some(save) = &self.save {
            saves.jobs.errors.remove(&self.op.agent);
            self.commit(txn, saves, save);
            // A revert must not overwrite files that no save has.
            if !save.is_partial || saves.requests.revert_to.is_none() {
                return;
            }
            error.clone_from(&saves.history.skipped);
        }

        drop_failed_upload(txn.state(), saves);
        // A save was requested after this job began. Ignore the error, which would look like the answer to that request.
        if self.op.ticket < saves.requests.requested {
            return;
        }
        // A wake has started the program during the last save, which then fails because files change.
        if self.op.ticket < saves.jobs.started {
            return;
        }
        self.set_error(saves, &error);
        saves.requests.names.clear();
        // The save after the end of the program has failed. Cancel a revert, which must not overwrite unsaved files.
        if self.was_home_unused {
            saves.requests.revert_to = None;
        }
    }

    /// Commits a save of the writer, and answers the requests that wait for it.
    fn commit(&self, txn: &Txn<'_>, saves: &mut Saves, save: &Save) {
        let JobResult::Saved {
            recent,
            last,
            skipped,
            read_errors,
            ..
        } = &self.op.result
        else {
            return;
        };
        if *recent {
            saves.jobs.is_behind = false;
        }
        saves.history.skipped = skipped.clone().unwrap_or_default().replace(char::is_control, " ");
        saves.history.has_read_errors = *read_errors;
        let is_last = self.was_home_unused && save.is_exact && *last;
        if is_last {
            saves.folder = Folder::Saved;
        }

        // A job from before a request answers it only if the files cannot have changed since.
        let began_after_request = self.op.ticket >= saves.requests.requested;
        let answers_request = saves.is_requested() && (is_last || began_after_request);
        let latest = saves.history.latest.as_ref();
        let is_unchanged =
            latest.is_some_and(|latest| latest.id == save.id && latest.is_partial == save.is_partial);
        if answers_request {
            saves.requests.answered = txn.revision();
            snapshots::complete(saves, save);
        } else if is_unchanged {
            // An unchanged home needs no entry in the log.
            return;
        }

        if self.op.upload.is_some() {
            history::record(saves, save);
        }
        self.set_latest(txn, saves, save);
    }

    /// Makes a save the current state of the home. Jobs that began before can no longer commit.
    fn set_latest(&self, txn: &Txn<'_>, saves: &mut Saves, save: &Save) {
        if save.is_exact {
            saves.history.exact = Some(save.clone());
        } else {
            // An inexact save is a better restore point than one that cannot be read.
            saves.history.exact.take_if(|exact| !txn.state().is_intact(exact));
        }
        saves.history.latest = Some(save.clone());
        saves.history.held = Some(save.clone());
        if let JobResult::Saved { changing, .. } = &self.op.result {
            saves.history.changing = changing.replace(char::is_control, " ");
        }
        saves.jobs.based = txn.revision();
        saves.jobs.reader = None;
        saves.jobs.origin = saves.jobs.origin.max(self.op.origin);
    }

    fn apply_to_target(&self, txn: &Txn<'_>, saves: &mut Saves) {
        let ReportJob {
            agent,
            ticket,
            result,
            ..
        } = self.op;
        let is_writer = *agent == saves.writer;
        match result {
            JobResult::Restored => {
                saves.jobs.errors.remove(agent);
                saves.transfer.restore_succeeded(*ticket, self.op.origin);
            }
            // The target has files from an earlier use of the home. They are rescued or deleted before the restore.
            JobResult::Found if is_writer || saves.was_written_by(agent) => {
                saves.jobs.errors.remove(agent);
                let copy = OldCopy::Former {
                    save: saves.history.held.clone(),
                    is_known: is_writer,
                };
                self.set_old_copy(txn, saves, copy);
            }
            // A later revert has chosen another save.
            JobResult::Failed { .. } if is_writer && !saves.transfer.waits_for(*ticket) => {}
            JobResult::Failed { damaged: true, .. } => {
                self.set_error(saves, "the save is damaged in all stores; `regent home revert` chooses another one, and `regent home export --skip-damaged` gets the intact files");
            }
            JobResult::Failed { .. }
            | JobResult::Found
            | JobResult::Missing
            | JobResult::Behind
            | JobResult::Progress(_)
            | JobResult::Saved { .. } => {
                self.set_error(saves, result.as_error());
                // Another target helps only if the save can be read.
                let is_readable = |save: &Save| txn.state().is_intact(save);
                if self.repository.is_some() && saves.to_transfer().is_some_and(is_readable) {
                    saves.transfer.restore_failed(txn.now());
                }
            }
        }
    }

    /// Returns the place of the files if they were rescued.
    fn apply_to_old_copy(&self, txn: &mut Txn<'_>, saves: &mut Saves, copy: &OldCopy) -> Option<String> {
        saves.jobs.errors.remove(&self.op.agent);
        let has_room = snapshots::has_room_for_rescue(saves);
        if let Some(save) = &self.save
            && has_room
        {
            // The rescue is complete. The agent's next job compares the copy with this save, and deletes it.
            let copy = OldCopy::Former {
                save: Some(save.clone()),
                is_known: true,
            };
            self.set_old_copy(txn, saves, copy);
            let place = snapshots::offer(txn, &self.home.record, saves, Label::Rescued, save.clone());
            let notice = format!("the files of another copy of the home were rescued as {place}");
            saves.history.notify(txn.now(), &notice);
            return Some(place);
        }

        match (&self.op.result, copy) {
            (JobResult::Missing, _) => {
                saves.old_copies.remove(&self.op.agent);
            }
            // The copy differs from its save, so the agent has kept it for a rescue.
            (JobResult::Found, OldCopy::Former { save, is_known }) => {
                let unsaved = OldCopy::Unsaved {
                    repository: None,
                    base: if *is_known { save.clone() } else { None },
                };
                self.set_old_copy(txn, saves, unsaved);
                if !has_room {
                    self.set_error(saves, "the home has too many rescued snapshots; delete one");
                }
            }
            (result, _) => self.set_error(saves, result.as_error()),
        }
        None
    }

    fn set_old_copy(&self, txn: &Txn<'_>, saves: &mut Saves, copy: OldCopy) {
        saves
            .old_copies
            .insert(self.op.agent.clone(), (txn.revision(), copy));
    }

    fn set_error(&self, saves: &mut Saves, error: &str) {
        let verb = match self.role {
            Role::Old(..) => "rescue or remove its old copy of",
            Role::Writer if self.save.is_some() => "save every file of",
            Role::Writer => "save",
            Role::Target(_) => "restore",
        };
        let agent = &self.op.agent;
        let error = error.replace(char::is_control, " ");
        let text = format!("agent {agent} cannot {verb} the home: {error}");
        saves.jobs.errors.insert(agent.clone(), cut(text));
    }
}

/// Detaches a repository whose first save has failed for lack of room, so that `change` has it deleted.
/// After other failures, the retry reuses its files.
fn drop_failed_upload(state: &State, saves: &mut Saves) {
    let Some(repository) = saves
        .history
        .repository
        .as_ref()
        .and_then(|id| state.repository(id))
    else {
        return;
    };
    let are_stores_full = state.stores_with(repository, 0).iter().all(|store| store.is_full);
    let lacks_room = are_stores_full || state.is_at_store_quota(repository.payer);
    if repository.head.saves == 0 && repository.size.own() > 0 && lacks_room {
        saves.history.repository = None;
    }
}
