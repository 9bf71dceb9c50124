//! Derives the jobs of agents from the saves of their homes.
//!
//! Invariant: an agent has one [`Role`] for a home, which also decides the repositories that it can read and write.

use regent_types::frame::HomeReport;
use regent_types::save::{Duty, HomeJob, HomeWork, RepositoryKey};
use regent_types::{AgentId, HomeId, RepositoryId, Revision};

use super::stores::forks;
use super::{SavedHome, change, quota, snapshots};
use crate::limits::{DEFAULT_SAVE_INTERVAL_MS, MAX_SAVE_BYTES};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{Folder, OldCopy, Repository, Saves, Target};
use crate::state::State;
use crate::txn::Txn;

/// Task of an agent for a home. An old copy is removed before its agent gets the home again.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    /// Rescues or deletes a copy that has had its state since this revision.
    Old(Revision, &'a OldCopy),
    /// Saves the home.
    Writer,
    /// Restores the home.
    Target(&'a Target),
}

impl Saves {
    pub(super) fn role_of(&self, agent: &AgentId) -> Option<Role<'_>> {
        if let Some((since, copy)) = self.old_copies.get(agent) {
            Some(Role::Old(*since, copy))
        } else if self.writer == *agent && self.writer_has_files() {
            self.is_enabled().then_some(Role::Writer)
        } else {
            self.target()
                .filter(|target| target.agent == *agent)
                .map(Role::Target)
        }
    }

    pub(super) fn repository_of<'a>(&'a self, role: Role<'a>) -> Option<&'a RepositoryId> {
        match role {
            Role::Old(_, OldCopy::Unsaved { repository, .. }) => repository.as_ref(),
            Role::Old(_, OldCopy::Partial(_) | OldCopy::Former { .. }) => None,
            Role::Writer => self.history.repository.as_ref(),
            Role::Target(_) => self.to_transfer().map(|save| &save.repository),
        }
    }
}

impl State {
    /// Returns the homes for which an agent has work.
    pub fn home_work(&self, agent: &AgentId) -> Vec<HomeWork> {
        let work = self.saved_homes_on(agent).filter_map(|home| {
            let saves = &home.saves;
            let role = self.role_for(saves, agent)?;
            let start_id = match (role, &home.session) {
                (Role::Writer, Some(session)) if !self.is_quiet(&home) => Some(session.start()),
                // The agent still lists a stopped session, and must know that this does not hold up the last save.
                (Role::Writer, Some(session))
                    if session.state.sleep().is_some() && session.agent.is_some() =>
                {
                    Some(session.start())
                }
                _ => None,
            };
            let rules = self
                .save_rules(&home.record)
                .unwrap_or_else(|| saves.profile.rules.clone());
            let session = home.session.as_ref();
            let is_session_waiting = session.is_some_and(|session| session.state.is_restoring());
            Some(HomeWork {
                home_id: saves.id,
                start_id,
                interval_ms: rules.interval.unwrap_or(DEFAULT_SAVE_INTERVAL_MS),
                due: self.is_job_due(&home, agent).then_some(saves.changed),
                requested: saves.requests.requested,
                awaited: !saves.requests.names.is_empty() || is_session_waiting,
                needs_exact: saves.profile.rules.needs_exact,
                behind: saves.jobs.is_behind,
                session_id: home.record.session.clone(),
                user: home.record.user.clone(),
            })
        });
        work.filter(|work| work.due.is_some() || work.start_id.is_some())
            .collect()
    }

    /// Returns the role in which an agent can get jobs for a home now.
    pub(super) fn role_for<'a>(&self, saves: &'a Saves, agent: &AgentId) -> Option<Role<'a>> {
        if self.is_waiting_for_stores(saves.id) {
            return None;
        }
        saves.role_of(agent)
    }

    /// Returns true if an agent must run a job without waiting for the interval.
    pub fn is_job_due(&self, home: &SavedHome, agent: &AgentId) -> bool {
        let saves = &home.saves;
        let Some(role) = self.role_for(saves, agent) else {
            return false;
        };
        match role {
            Role::Old(_, OldCopy::Unsaved { .. }) => snapshots::has_room_for_rescue(saves),
            // While the latest save cannot be read, an old copy may be the last copy of the files.
            Role::Old(_, OldCopy::Partial(_) | OldCopy::Former { .. }) => !self.is_latest_unreadable(saves),
            Role::Writer => self.is_save_due(home),
            // Wait for the requested save. A save from before the move would cost a second restore, and its store may be lost.
            Role::Target(_) => {
                saves.transfer.is_restoring() && saves.history.latest.is_some() && !saves.is_requested()
            }
        }
    }

    /// Returns true if the writer must save a home without waiting for the interval.
    fn is_save_due(&self, home: &SavedHome) -> bool {
        let saves = &home.saves;
        // A user or a move waits for a save. A revert needs the save after the end of the program, which is the next case.
        if saves.is_requested() && saves.requests.revert_to.is_none() {
            return true;
        }
        // The program has ended, and its last changes are not saved yet.
        if saves.folder == Folder::Changed && self.is_quiet(home) {
            return true;
        }
        // The last job has failed. Retry if no periodic save will follow, or if the error blocks a move.
        let has_failed = saves.jobs.errors.contains_key(&saves.writer);
        if has_failed && (saves.folder == Folder::Saved || saves.target().is_some()) {
            return true;
        }
        self.is_latest_unreadable(saves)
    }

    /// Returns the job of an agent for a home. Unless the agent asks for a `periodic` save, that job must be due.
    pub fn home_job(&self, home: &SavedHome, agent: &AgentId, periodic: bool) -> Option<HomeJob> {
        let saves = &home.saves;
        let role = self.role_for(saves, agent)?;
        let repository = saves.repository_of(role);
        let is_due = self.is_job_due(home, agent);
        let is_periodic_save = periodic && matches!(role, Role::Writer);
        if !is_due && !is_periodic_save {
            return None;
        }

        let record = repository.and_then(|id| self.repository(id));
        let base = record.and_then(|fork| fork.open_base());
        let previous = (saves.history.latest.as_ref()).filter(|save| Some(&save.repository) == repository);
        let duty = match role {
            Role::Writer => Duty::Save {
                base: base.or(previous).map(|save| save.id.clone()),
                compact: base
                    .and_then(|save| self.repository(&save.repository))
                    .is_some_and(|base| self.is_worth_compacting(base)),
                last: self.is_quiet(home),
                verify: saves.requests.revert_to.is_some(),
            },
            Role::Old(_, OldCopy::Partial(transfer)) => Duty::Cancel(*transfer),
            Role::Old(_, OldCopy::Former { save, .. }) => {
                Duty::Discard(save.as_ref().map(|save| save.id.clone()))
            }
            Role::Old(_, OldCopy::Unsaved { .. }) => Duty::Save {
                base: base.map(|save| save.id.clone()),
                compact: false,
                last: true,
                verify: false,
            },
            Role::Target(target) => Duty::Restore {
                save: saves.to_transfer()?.id.clone(),
                transfer: target.since,
                overwrite: saves.folder == Folder::Reverted && saves.writer == *agent,
            },
        };
        let is_save = matches!(duty, Duty::Save { .. });
        let mut job = self.job_with(home, duty, repository);
        if is_save {
            job.room = record.and_then(|record| self.room_in(record));
        }
        // An old copy needs no origin, because a rescue must save an outdated folder, too.
        if !matches!(role, Role::Old(..)) {
            job.origin = saves.required_origin().unwrap_or_default();
        }
        Some(job)
    }

    /// Returns a job with this duty.
    pub fn job_with(&self, home: &SavedHome, duty: Duty, repository: Option<&RepositoryId>) -> HomeJob {
        let saves = &home.saves;
        HomeJob {
            ticket: self.revision(),
            home: HomeReport {
                home_id: saves.id,
                session_id: home.record.session.clone(),
                user: home.record.user.clone(),
                template: home.record.template.clone(),
                persistent: !home.record.is_temporary(),
            },
            user_id: home.record.user_id.unwrap_or_default(),
            duty,
            repository: repository.and_then(|id| self.repository_key(id)),
            exclude: self.exclusions(home),
            assignment: home.record.assignment,
            origin: Revision(0),
            max_bytes: MAX_SAVE_BYTES,
            room: None,
            urgent: saves.is_requested() || saves.target().is_some() || saves.requests.revert_to.is_some(),
        }
    }

    /// Returns the lines that decide which files a job ignores. A line with `!` includes files again.
    ///
    /// A change of the template that saves more applies immediately. A change that saves less waits for the next start, so that
    /// idle homes do not lose files unnoticed.
    fn exclusions(&self, home: &SavedHome) -> Vec<String> {
        let at_start = &home.saves.profile.rules.exclude;
        let Some(now) = self.save_rules(&home.record) else {
            return at_start.clone();
        };
        let kept = at_start
            .iter()
            .filter(|line| line.starts_with('!') || now.exclude.contains(line));
        let added = now
            .exclude
            .iter()
            .filter(|line| line.starts_with('!') && !at_start.contains(line));
        kept.chain(added).cloned().collect()
    }

    fn repository_key(&self, id: &RepositoryId) -> Option<RepositoryKey> {
        let repository = self.repository(id)?;
        Some(RepositoryKey {
            id: id.clone(),
            password: self.password_of(id)?,
            list: repository.head.list.clone(),
            base: repository.open_base().map(|save| save.repository.clone()),
        })
    }

    /// Returns a repository if an agent may add files to it: its next save or rescue goes there.
    pub fn writable_repository(&self, agent: &AgentId, id: &RepositoryId) -> Option<&Repository> {
        self.repository_if(id, |saves| match saves.role_of(agent) {
            Some(role @ (Role::Writer | Role::Old(..))) => saves.repository_of(role) == Some(id),
            Some(Role::Target(_)) | None => false,
        })
    }

    /// Returns a repository if an agent may read it: it writes to it or forks it, or has, gets or exports a home that needs it.
    pub fn readable_repository(&self, agent: &AgentId, id: &RepositoryId) -> Option<&Repository> {
        let has_home = |saves: &Saves| {
            saves.writer == *agent
                || saves.jobs.reader.as_ref() == Some(agent)
                || matches!(saves.role_of(agent), Some(Role::Target(_)))
        };
        let is_forked_by_agent = |fork: &Repository| {
            fork.open_base().is_some_and(|base| base.repository == *id)
                && self.writable_repository(agent, &fork.id).is_some()
        };
        self.repository_if(id, has_home)
            .or_else(|| self.writable_repository(agent, id))
            .or_else(|| {
                let base = self.repository(id)?;
                self.relatives_of(id).any(is_forked_by_agent).then_some(&**base)
            })
    }

    /// Returns a repository if one of its homes grants access to it.
    fn repository_if(&self, id: &RepositoryId, grants: impl Fn(&Saves) -> bool) -> Option<&Repository> {
        let repository = self.repository(id)?;
        let mut homes = repository.homes.iter().filter_map(|home| self.saves(home));
        homes.any(|saves| grants(saves)).then_some(repository)
    }
}

/// Gives an agent that is about to save a home a repository, unless its current one will do.
pub(crate) fn prepare(txn: &mut Txn<'_>, agent: &AgentId, id: HomeId) -> Applied {
    txn.authorize(Permission::ConnectAgent(agent))?;
    let home = txn.state().saved_home(id).ok_or_else(outdated)?;
    let role = txn.state().role_for(&home.saves, agent).ok_or_else(outdated)?;
    if !matches!(role, Role::Writer | Role::Old(_, OldCopy::Unsaved { .. })) {
        return Ok(Outcome::Stale);
    }
    let current = home.saves.repository_of(role);
    let mut is_changed = quota::make_room(txn, &home);

    // Read the home again, because making room may have shortened its history.
    let home = txn
        .state()
        .saved_home(id)
        .expect("making room deletes only other homes");
    if current.is_none_or(|id| !txn.state().takes_saves(id, &home.saves, agent)) {
        is_changed |= change(txn, &home.saves, |txn, saves| {
            let Some(repository) = forks::create(txn, &home, agent, current) else {
                return;
            };
            match saves.old_copies.get_mut(agent) {
                Some((
                    _,
                    OldCopy::Unsaved {
                        repository: rescue, ..
                    },
                )) => *rescue = Some(repository),
                Some(_) | None => saves.history.repository = Some(repository),
            }
        });
    }
    Ok(if is_changed { Outcome::Done } else { Outcome::Stale })
}

pub(super) fn outdated() -> Rejection {
    Rejection::WrongState("the job is outdated; ask for the next one".to_owned())
}
