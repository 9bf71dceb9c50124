//! Derives the jobs of agents from the saves of their homes, and applies the results.
//!
//! An agent has one [`Role`] for a home, which also decides the repositories that it can read and write. Invariant: a save
//! counts only if it comes from the writer, and its job began after the last save, move and revert. That is the whole fencing.

use regent_types::frame::HomeReport;
use regent_types::save::{Duty, HomeJob, HomeWork, RepositoryKey};
use regent_types::{AgentId, HomeId, RepositoryId, Revision, SaveId, SessionName};
use serde::{Deserialize, Serialize};

use super::record::{Folder, OldCopy, Password, Save, Saves, SnapshotKind, Target};
use super::{SavedHome, change, lose_files, snapshots, stores};
use crate::limits::{DEFAULT_SAVE_INTERVAL_MS, MAX_FAILED_TARGETS, MAX_SAVE_BYTES, TARGET_TIMEOUT_MS, cut};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::sessions::transfers;
use crate::state::State;
use crate::store::txn::Txn;
use crate::time::Timestamp;

/// Arguments of [`Operation::ReportJob`](crate::Operation::ReportJob), as in [`regent_types::save::JobReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the type of the API explains them")]
pub struct ReportJob {
    pub agent: AgentId,
    pub home: HomeId,
    pub ticket: Revision,
    pub repository: Option<RepositoryId>,
    pub stored_bytes: u64,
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
        exact: bool,
        last: bool,
    },
    Restored,
    Missing,
    Found,
    Failed {
        error: String,
        damaged: bool,
    },
}

/// Task of an agent for a home. An old copy is removed before its agent gets the home again.
#[derive(Clone, Copy)]
enum Role<'a> {
    Old(Revision, &'a OldCopy),
    Writer,
    Target(&'a Target),
}

impl Saves {
    fn role_of(&self, agent: &AgentId) -> Option<Role<'_>> {
        if let Some((since, copy)) = self.old_copies.get(agent) {
            Some(Role::Old(*since, copy))
        } else if self.writer == *agent && self.writer_has_files() {
            (!self.rules.is_disabled).then_some(Role::Writer)
        } else {
            self.target
                .as_ref()
                .filter(|target| target.agent == *agent)
                .map(Role::Target)
        }
    }

    fn repository_of<'a>(&'a self, role: Role<'a>) -> Option<&'a RepositoryId> {
        match role {
            Role::Old(_, OldCopy::Unsaved(repository)) => repository.as_ref(),
            Role::Old(_, OldCopy::Partial(_) | OldCopy::Former(_)) => None,
            Role::Writer => self.repository.as_ref(),
            Role::Target(_) => self.to_transfer().map(|save| &save.repository),
        }
    }
}

impl State {
    /// Returns the homes for which an agent has work.
    pub fn home_work(&self, agent: &AgentId) -> Vec<HomeWork> {
        let work = self.saved_homes_on(agent).filter_map(|home| {
            let (saves, role) = (&home.saves, home.saves.role_of(agent)?);
            let session = home
                .session
                .as_ref()
                .filter(|_| matches!(role, Role::Writer) && !self.is_quiet(&home));
            let rules = self
                .save_rules(&home.template)
                .unwrap_or_else(|| saves.rules.clone());
            Some(HomeWork {
                home_id: saves.id,
                start_id: session.map(|session| session.start()),
                interval_ms: rules.interval.unwrap_or(DEFAULT_SAVE_INTERVAL_MS),
                due: self.is_job_due(&home, agent).then_some(saves.changed),
                requested: saves.revisions.requested,
                awaited: !saves.pending.is_empty()
                    || (home.session.as_ref()).is_some_and(|session| session.state.is_restoring()),
                session_id: home.last_session,
                user: home.user,
            })
        });
        work.filter(|work| work.due.is_some() || work.start_id.is_some())
            .collect()
    }

    /// Returns true if an agent must run a job without waiting for the interval.
    pub fn is_job_due(&self, home: &SavedHome, agent: &AgentId) -> bool {
        let saves = &home.saves;
        let needs_repair = saves
            .latest
            .as_ref()
            .is_some_and(|save| !self.is_intact(&save.repository));
        saves.role_of(agent).is_some_and(|role| match role {
            Role::Old(_, OldCopy::Unsaved(_)) => snapshots::has_room_for_rescue(saves),
            // Until the repair, an old copy may be the last one.
            Role::Old(_, OldCopy::Partial(_) | OldCopy::Former(_)) => !needs_repair,
            Role::Writer => {
                (saves.is_requested() && saves.revert_to.is_none())
                    || (saves.folder == Folder::Changed && self.is_quiet(home))
                    || (saves.errors.contains_key(agent)
                        && (saves.folder == Folder::Saved || saves.target.is_some()))
                    || needs_repair
            }
            // A save from before the move would cost a second restore, and its store may be lost.
            Role::Target(target) => !target.is_done() && saves.latest.is_some() && !saves.is_requested(),
        })
    }

    /// Returns the job of an agent for a home. Unless the agent asks for a `periodic` save, that job must be due.
    pub fn home_job(&self, home: &SavedHome, agent: &AgentId, periodic: bool) -> Option<HomeJob> {
        let (saves, role) = (&home.saves, home.saves.role_of(agent)?);
        let (repository, is_due) = (saves.repository_of(role), self.is_job_due(home, agent));
        let duty = match role {
            Role::Writer if is_due || periodic => Duty::Save {
                base: (saves.latest.as_ref())
                    .filter(|save| Some(&save.repository) == repository)
                    .map(|save| save.id.clone()),
                last: self.is_quiet(home),
                verify: saves.revert_to.is_some(),
            },
            Role::Writer => return None,
            _ if !is_due => return None,
            Role::Old(_, OldCopy::Partial(transfer)) => Duty::Cancel(*transfer),
            Role::Old(_, OldCopy::Former(save)) => Duty::Discard(save.clone()),
            Role::Old(_, OldCopy::Unsaved(_)) => Duty::Save {
                base: None,
                last: true,
                verify: false,
            },
            Role::Target(target) => Duty::Restore {
                save: saves.to_transfer()?.id.clone(),
                transfer: target.since,
                overwrite: saves.folder == Folder::Reverted && saves.writer == *agent,
            },
        };
        Some(self.job_with(home, duty, repository))
    }

    /// Returns a job with this duty.
    pub fn job_with(&self, home: &SavedHome, duty: Duty, repository: Option<&RepositoryId>) -> HomeJob {
        let saves = &home.saves;
        HomeJob {
            ticket: self.revision(),
            home: HomeReport {
                home_id: saves.id,
                session_id: home.last_session.clone(),
                user: home.user.clone(),
                template: home.template.clone(),
                persistent: home.record.is_some(),
            },
            user_id: home.user_id.unwrap_or_default(),
            duty,
            repository: repository
                .and_then(|id| self.repository(id))
                .map(|repository| RepositoryKey {
                    id: repository.id.clone(),
                    password: repository.password.0.clone(),
                }),
            exclude: self
                .save_rules(&home.template)
                .unwrap_or_else(|| saves.rules.clone())
                .exclude,
            max_bytes: MAX_SAVE_BYTES,
            urgent: saves.is_requested() || saves.target.is_some() || saves.revert_to.is_some(),
        }
    }

    /// Returns true if an agent may read the files of a repository, or add files to it.
    pub fn grants_repository(&self, agent: &AgentId, id: &RepositoryId, is_write: bool) -> bool {
        let homes = self
            .repository(id)
            .into_iter()
            .flat_map(|repository| &repository.homes);
        homes.filter_map(|home| self.saves(home)).any(|saves| {
            let role = saves.role_of(agent);
            let is_target = matches!(role, Some(Role::Target(_)));
            let is_own = !is_target && role.and_then(|role| saves.repository_of(role)) == Some(id);
            is_own || (!is_write && (is_target || saves.writer == *agent))
        })
    }
}

/// Gives an agent that is about to save a home a repository, unless its current one will do.
pub(crate) fn prepare(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    id: HomeId,
    session: &SessionName,
    password: &Password,
) -> Applied {
    txn.authorize(Permission::ConnectAgent(agent))?;
    let home = txn.state().saved_home(id, Some(session)).ok_or_else(outdated)?;
    let old = &home.saves;
    let role = old.role_of(agent).ok_or_else(outdated)?;
    let is_save = matches!(role, Role::Writer | Role::Old(_, OldCopy::Unsaved(_)));
    if !is_save
        || old
            .repository_of(role)
            .is_some_and(|id| txn.state().takes_saves(id, old))
    {
        return Ok(Outcome::Stale);
    }
    let is_changed = change(txn, old, |txn, saves| {
        match (
            stores::create(txn, &home, agent, password),
            saves.old_copies.get_mut(agent),
        ) {
            (None, _) => {}
            (repository, Some((_, copy))) => *copy = OldCopy::Unsaved(repository),
            (repository, None) => saves.repository = repository,
        }
    });
    Ok(if is_changed { Outcome::Done } else { Outcome::Stale })
}

/// Applies the result of a job. Stale if it changes nothing, such as the save of an idle home.
pub(crate) fn report(txn: &mut Txn<'_>, op: &ReportJob) -> Applied {
    txn.authorize(Permission::ConnectAgent(&op.agent))?;
    let home = txn.state().saved_home(op.home, None).ok_or_else(outdated)?;
    let (old, revision) = (&home.saves, txn.revision());
    let role = old.role_of(&op.agent).ok_or_else(outdated)?;
    let (since, verb) = match role {
        Role::Old(since, _) => (since, "rescue or remove its old copy of"),
        Role::Writer => (old.revisions.based, "save"),
        Role::Target(target) => (target.since, "restore"),
    };
    let repository = op
        .repository
        .as_ref()
        .filter(|id| old.repository_of(role) == Some(id));
    let save = match (&op.result, repository) {
        _ if op.ticket < since || op.ticket >= revision => return Err(outdated()),
        (JobResult::Saved { .. } | JobResult::Failed { damaged: true, .. }, None) => return Err(outdated()),
        (
            JobResult::Saved {
                save, bytes, exact, ..
            },
            Some(repository),
        ) => Some(Save {
            repository: repository.clone(),
            id: save.clone(),
            at: txn.now(),
            bytes: *bytes,
            is_exact: *exact,
        }),
        _ => None,
    };
    let has_all_files = op.ticket >= old.revisions.started && txn.state().is_quiet(&home);
    let is_repository_changed = repository.is_some_and(|id| {
        stores::update(txn, id, |repository| {
            let is_new = save
                .as_ref()
                .is_some_and(|save| Some(&save.id) != old.held.as_ref());
            repository.saves = repository.saves.saturating_add(is_new.into());
            repository.bytes = repository.bytes.saturating_add(op.stored_bytes);
            repository.is_damaged |= matches!(op.result, JobResult::Failed { damaged: true, .. });
        })
    });
    if matches!((role, &op.result), (Role::Writer, JobResult::Missing)) && has_all_files {
        lose_files(txn, &home);
        transfers::settle(txn, op.home);
        return Ok(Outcome::Done);
    }
    let is_changed = change(txn, old, |txn, saves| {
        saves.progress.take_if(|(agent, _)| *agent == op.agent);
        let mut leave = |copy| drop(saves.old_copies.insert(op.agent.clone(), (revision, copy)));
        let mut error = None;
        match (role, &op.result, save) {
            (_, JobResult::Progress(bytes), _) => {
                saves.progress = Some((op.agent.clone(), *bytes));
                return;
            }
            // A later revert has chosen another save.
            (Role::Target(target), JobResult::Failed { .. }, _)
                if op.agent == old.writer && op.ticket < target.needed =>
            {
                return;
            }
            // The error would look like the answer to a later request.
            (Role::Writer, JobResult::Failed { .. }, _) if op.ticket < old.revisions.requested => {
                fail_save(txn.state(), saves, op.ticket, has_all_files);
                return;
            }
            (_, JobResult::Failed { error: text, .. }, _) => error = Some(text.as_str()),
            (Role::Writer, JobResult::Saved { last, .. }, Some(save)) => {
                commit(
                    txn.state(),
                    &home,
                    saves,
                    save,
                    (op.ticket, revision),
                    *last && has_all_files,
                );
            }
            (Role::Old(..), _, Some(save)) if snapshots::has_room_for_rescue(old) => {
                leave(OldCopy::Former(Some(save.id.clone())));
                snapshots::offer(txn, &home, saves, (SnapshotKind::Rescued, "rescued"), save);
            }
            (Role::Old(_, OldCopy::Former(_)), JobResult::Found, _) => {
                leave(OldCopy::Unsaved(None));
                error = (!snapshots::has_room_for_rescue(old))
                    .then_some("the home has too many rescued snapshots; delete one");
            }
            (Role::Old(..), JobResult::Missing, _) => drop(saves.old_copies.remove(&op.agent)),
            (Role::Target(target), JobResult::Restored, _) => {
                saves.optional.target_deadline = None;
                if let Some(failed) = &mut saves.optional.failed_targets {
                    failed.retain(|agent| *agent != op.agent);
                }
                saves.target = Some(Target {
                    restored: op.ticket.max(target.restored),
                    ..target.clone()
                });
            }
            (Role::Target(_), JobResult::Found, _)
                if old.writer == op.agent || txn.state().predates_restore(old.id) =>
            {
                leave(OldCopy::Former(old.held.clone()));
            }
            // It may be the writer's own folder.
            (_, JobResult::Found, _) => {
                error =
                    Some("it already has files of this home; if agents share a storage, set --home-storage");
            }
            (_, JobResult::Missing, _) => {
                error = Some("it does not find the files; `regent session restart` restores the last save");
            }
            (_, JobResult::Saved { .. } | JobResult::Restored, _) => {
                error = Some("it has sent the result of another job");
            }
        }
        saves.errors.remove(&op.agent);
        if let Some(error) = error {
            let text = format!(
                "agent {} cannot {verb} the home: {}",
                op.agent,
                error.replace(char::is_control, " ")
            );
            saves.errors.insert(op.agent.clone(), cut(text));
            match role {
                Role::Writer => fail_save(txn.state(), saves, op.ticket, has_all_files),
                Role::Target(_) if repository.is_some_and(|id| txn.state().is_intact(id)) => {
                    fail_restore(saves, &op.agent, txn.now());
                }
                Role::Target(_) | Role::Old(..) => {}
            }
        }
    });
    transfers::settle(txn, op.home);
    Ok(if is_changed || is_repository_changed {
        Outcome::Done
    } else {
        Outcome::Stale
    })
}

/// Makes a save of the writer the latest one.
fn commit(
    state: &State,
    home: &SavedHome,
    saves: &mut Saves,
    save: Save,
    (ticket, revision): (Revision, Revision),
    is_last: bool,
) {
    let is_last = is_last && save.is_exact;
    let is_answer = saves.is_requested() && (is_last || ticket >= saves.revisions.requested);
    if is_answer {
        saves.revisions.answered = revision;
        snapshots::complete(saves, &save);
    }
    if is_last {
        saves.folder = Folder::Saved;
    }
    if is_answer || saves.latest.as_ref().is_none_or(|latest| latest.id != save.id) {
        if home.record.is_some() {
            snapshots::keep_daily(saves, &save);
        }
        let earlier = saves
            .exact
            .take()
            .filter(|exact| state.is_intact(&exact.repository));
        saves.exact = save.is_exact.then(|| save.clone()).or(earlier);
        (saves.held, saves.revisions.based) = (Some(save.id.clone()), revision);
        saves.latest = Some(save);
    }
}

/// Cancels the requests that have waited for a failed save, and frees the room of a failed first upload.
fn fail_save(state: &State, saves: &mut Saves, ticket: Revision, is_last: bool) {
    if ticket >= saves.revisions.requested {
        saves.pending.clear();
        saves.revert_to.take_if(|_| is_last);
    }
    saves.repository.take_if(|id| {
        state
            .repository(id)
            .is_some_and(|repository| repository.saves == 0 && repository.bytes > 0)
    });
}

/// Lets the move avoid a target that has been failing for some time.
fn fail_restore(saves: &mut Saves, agent: &AgentId, now: Timestamp) {
    let deadline = saves
        .optional
        .target_deadline
        .get_or_insert(now.after(TARGET_TIMEOUT_MS));
    if deadline.0 <= now.0 {
        let failed = saves.optional.failed_targets.get_or_insert_default();
        failed.retain(|other| other != agent);
        failed.push(agent.clone());
        failed.drain(..failed.len().saturating_sub(MAX_FAILED_TARGETS));
    }
}

fn outdated() -> Rejection {
    Rejection::WrongState("the job is outdated; ask for the next one".to_owned())
}
