//! Decides which homes are saved, and which copy of a home is the current one (decision 0046).
//!
//! A home is on one agent, its *writer*, and its saves are in stores. Nothing here is a command: each agent derives its jobs from
//! the record [`Saves`], and reports their results.
//!
//! | module | task |
//! | --- | --- |
//! | `jobs`, `reports` | derive the jobs of agents, and apply their results |
//! | `moves` | give a home to another agent |
//! | `requests`, `snapshots` | requests of users; saves with a name |
//! | `history`, `events` | the saves that are kept without a request; the names of changes |
//! | `stores`, `quota` | repositories, the stores that have them, and their limit |
//! | `tolerance` | the machines that can be lost, and the homes that this does not cover |
//! | `manifests` | copies of the records in the stores, from which a restored cluster learns the later saves |
//!
//! An agent has at most one role for a home. The writer saves it, the *target* of a move restores it, and an agent with an *old
//! copy* deletes that copy. If an old copy has files that no save has, its agent first *rescues* them into a snapshot.
//!
//! | save | meaning |
//! | --- | --- |
//! | *latest* | The newest one that was committed. |
//! | *exact* | All its files are from one moment. |
//! | *partial* | It lacks an entry that could not be read, or has an earlier version of that. |
//! | *final* | A move need not wait for another: it was made after the end of the program, or the writer was given up. |
//! | *restore point* | The one to restore after a loss: the latest, or the newest exact one if the template requires that. |
//!
//! Each job has a *ticket*: the revision from which it was derived. A transition that makes running jobs outdated records its own
//! revision, for example in [`SaveJobs::based`], and reports with an older ticket are rejected.
//!
//! Invariant: only [`change`] stores the record, so each repository knows the homes that need it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use regent_types::{AgentId, HomeId, Revision, TemplateName};

use self::record::{Folder, OldCopy, SaveHistory, SaveJobs, SaveProfile, SaveRequests, Saves};
use super::record::{Files, Home, HomeState, SessionHome};
use crate::limits::{MAX_OLD_COPIES, REPOSITORY_RETENTION_MS};
use crate::record::{Agent, Isolation, Move, MovePhase, Placement, SaveRules, Session, Sleep};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

mod events;
mod history;
pub(crate) mod jobs;
pub(crate) mod manifests;
pub(crate) mod moves;
mod quota;
pub(crate) mod record;
pub(crate) mod reports;
pub(crate) mod requests;
pub(crate) mod snapshots;
pub(crate) mod stores;
pub(crate) mod tolerance;

/// A home that is saved.
#[derive(Debug, Clone)]
pub struct SavedHome {
    /// The home.
    pub record: Arc<Home>,
    /// Its saves. They are not stored until the first job or move.
    pub saves: Arc<Saves>,
    /// Session that uses the home.
    pub session: Option<Arc<Session>>,
}

impl SavedHome {
    /// Returns the session that decides where the home is. One that sleeps without an agent does not.
    pub(crate) fn placed_session(&self) -> Option<&Arc<Session>> {
        self.session
            .as_ref()
            .filter(|session| !session.sleeps_without_agent())
    }
}

impl State {
    /// Returns a home if it is saved, or has saves.
    pub fn saved_home(&self, id: HomeId) -> Option<SavedHome> {
        let home = self.home(&id)?;
        Some(SavedHome {
            saves: self.saves_of(home)?,
            session: self.session_in(home).cloned(),
            record: home.clone(),
        })
    }

    /// Returns the saved homes of which an agent has a copy, or is getting one.
    pub fn saved_homes_on(&self, agent: &AgentId) -> impl Iterator<Item = SavedHome> {
        let with_saves = self.index.saves_of_agent.get(agent).into_iter().flatten();
        let mut homes: BTreeSet<_> = with_saves.copied().collect();
        if self.stores().next().is_some() {
            homes.extend(self.homes_of_agent(agent).map(|home| home.id));
        }
        homes.into_iter().filter_map(|id| self.saved_home(id))
    }

    /// Returns the saves of a session's home, if that is saved.
    pub fn saves_of_session(&self, session: &Session) -> Option<Arc<Saves>> {
        let SessionHome::Recorded(id) = &session.home else {
            return None;
        };
        let home = self
            .home(id)
            .filter(|home| home.user_id == Some(session.user_id))?;
        self.saves_of(home)
    }

    /// Returns the saves of a home, if that is saved.
    pub fn saves_of(&self, home: &Home) -> Option<Arc<Saves>> {
        self.saves(&home.id).cloned().or_else(|| self.first_saves(home))
    }

    /// Returns the record with which the saves of a home begin, or `None` if it needs none.
    fn first_saves(&self, home: &Home) -> Option<Arc<Saves>> {
        let Files::Created(agent) = &home.files else {
            return None;
        };
        // A home on shared storage is not saved: two agents would take one shared folder for two copies, and delete one of them.
        if home.storage.is_some() {
            return None;
        }
        let agent = self.agent(agent)?;
        let session = self
            .session(&home.session)
            .filter(|session| session.template == home.template);
        let is_wanted = match home.state {
            HomeState::Persistent => true,
            HomeState::Trashed(_) => !home.is_discarded(),
            HomeState::Temporary if session.is_some_and(|session| session.options.is_movable()) => true,
            // A drain saves all homes, because its machine is about to be switched off.
            HomeState::Temporary | HomeState::Expiring { .. } => agent.is_draining(),
            HomeState::Unknown | HomeState::Deleting => false,
        };
        if !is_wanted || !self.can_save_on(agent, !home.is_temporary()) {
            return None;
        }
        // The home of a deleted template is saved only for a drain.
        let rules = self
            .save_rules(home)
            .or_else(|| agent.is_draining().then(SaveRules::default));
        let manifest = (self.template(&home.template).map(|template| &template.manifest))
            .or(session.map(|session| &session.manifest));
        let profile = SaveProfile {
            is_container: agent.capabilities.isolation == Some(Isolation::Container),
            placement: session.map_or_else(Placement::default, |session| session.options.placement.clone()),
            needs: manifest.map_or_default(|manifest| manifest.needs),
            rules: rules.filter(|rules| !rules.is_disabled)?,
        };
        Some(Arc::new(Saves::new(home.id, agent.id.clone(), profile)))
    }

    /// Returns true if the agent would save a new home of this template.
    pub(crate) fn would_save(&self, agent: &Agent, template: &TemplateName, is_persistent: bool) -> bool {
        self.can_save_on(agent, is_persistent)
            && self
                .rules_of_template(template)
                .is_some_and(|rules| !rules.is_disabled)
    }

    fn can_save_on(&self, agent: &Agent, is_persistent: bool) -> bool {
        agent.can_save(is_persistent) && self.stores().next().is_some()
    }

    /// Returns the rules for a home, or `None` if its template was deleted.
    fn save_rules(&self, home: &Home) -> Option<SaveRules> {
        let mut rules = self.rules_of_template(&home.template)?;
        // A template knows which of its own files are dispensable, but not those of other templates.
        if home.has_changed_template {
            rules.is_disabled = false;
            rules.exclude.clear();
        }
        Some(rules)
    }

    fn rules_of_template(&self, template: &TemplateName) -> Option<SaveRules> {
        let settings = &self.template(template)?.settings;
        Some(settings.saves.as_deref().cloned().unwrap_or_default())
    }

    /// Returns true if the log lets no program use the home on its writer.
    fn is_quiet(&self, home: &SavedHome) -> bool {
        if let Some(session) = &home.session {
            let waits_for_start = session.is_queued() || session.state.is_restoring();
            if !waits_for_start && session.state.sleep() != Some(Sleep::Stopped) {
                return false;
            }
        }
        let open_command = self.head_of_line(&home.saves.writer, Some(&home.record.session));
        open_command.is_none()
    }

    /// Returns true if the home has a latest save, and no online store has all of its files.
    fn is_latest_unreadable(&self, saves: &Saves) -> bool {
        let latest = saves.history.latest.as_ref();
        latest.is_some_and(|save| !self.is_intact(save))
    }

    /// Returns why the loss of one more machine could cost more than the changes of three intervals.
    pub fn lack_of_protection(&self, saves: &Saves) -> Option<String> {
        if let Some(error) = saves.obstacle() {
            return Some(error.clone());
        }
        if self.is_latest_unreadable(saves) {
            return Some("its last save is damaged, or only in stores that are offline".to_owned());
        }
        // A trashed home without a folder does not depend on its writer.
        if self
            .home(&saves.id)
            .is_some_and(|home| self.is_only_in_stores(home))
        {
            return None;
        }

        let writer = &saves.writer;
        if saves.is_abandoned
            && saves.history.latest.is_none()
            && let Some(home) = self
                .home(&saves.id)
                .filter(|home| home.state == HomeState::Persistent)
        {
            let mut commands = format!("`regent home delete {} --user {} --now`", home.name, home.user);
            if let Some(session) = self.session_in(home) {
                commands = format!("`regent session delete {} --wait` and {commands}", session.name);
            }
            return Some(format!(
                "agent {writer} was lost before the first save; if its disk is gone, run {commands}"
            ));
        }
        if saves.is_abandoned {
            return Some(format!(
                "agent {writer} is lost, and no other agent has restored the home"
            ));
        }
        if self.agent(writer).is_none_or(|agent| agent.is_lost) {
            return Some(format!(
                "agent {writer} is lost; if it does not return, run `regent agent lost {writer}`"
            ));
        }
        saves
            .shortfall()
            .or_else(|| self.failed_rescue(saves))
            .or_else(|| self.damaged_history(saves))
    }

    fn damaged_history(&self, saves: &Saves) -> Option<String> {
        let damaged = saves
            .history
            .named()
            .filter(|snapshot| !self.is_intact(&snapshot.save))
            .count();
        if damaged == 0 {
            return None;
        }
        Some(format!(
            "{damaged} of its earlier saves may be damaged, or are only in stores that are offline or lost. `regent home history` marks \
             them; bring back such a store, or export what is needed and then delete them"
        ))
    }

    /// Returns the error of an agent that cannot rescue an old copy, which may have files that nothing else has.
    pub fn failed_rescue(&self, saves: &Saves) -> Option<String> {
        saves.old_copies.iter().find_map(|(id, (_, copy))| {
            if self.agent(id)?.is_lost || matches!(copy, OldCopy::Partial(_)) {
                return None;
            }
            saves.jobs.errors.get(id).cloned()
        })
    }
}

impl Saves {
    fn new(id: HomeId, writer: AgentId, profile: SaveProfile) -> Self {
        Self {
            id,
            writer,
            folder: Folder::Changed,
            is_abandoned: false,
            profile,
            history: SaveHistory::default(),
            requests: SaveRequests::default(),
            transfer: Move::default(),
            old_copies: BTreeMap::new(),
            jobs: SaveJobs::default(),
            recovered: None,
            changed: Revision(0),
        }
    }

    /// Notes a copy that its agent has to delete. Beyond the limit, the oldest one stays on its machine.
    fn add_old_copy(&mut self, agent: AgentId, copy: OldCopy, revision: Revision) {
        self.old_copies.entry(agent).or_insert((revision, copy));
        if self.old_copies.len() > MAX_OLD_COPIES {
            let oldest = self.old_copies.values().map(|(since, _)| *since).min();
            self.old_copies.retain(|_, (since, _)| Some(*since) != oldest);
        }
    }

    /// Notes the folder of the writer, which it may delete only if that equals the last save that it has made or restored.
    fn add_former_copy(&mut self, writer: AgentId, revision: Revision) {
        let copy = OldCopy::Former {
            save: self.history.held.clone(),
            is_known: true,
        };
        self.add_old_copy(writer, copy, revision);
    }

    /// Returns the state of a copy whose past the log does not know.
    fn unknown_copy(&self) -> OldCopy {
        OldCopy::Former {
            save: self.history.held.clone(),
            is_known: false,
        }
    }

    /// Records that the writer does not have the current files. Its running saves can no longer commit.
    fn mark_folder_missing(&mut self, revision: Revision) {
        self.folder = Folder::Missing;
        self.jobs.based = revision;
    }

    /// Keeps an exact save only if it is the latest save, so that no other save can be the restore point.
    fn reset_exact_save(&mut self) {
        self.history.exact = self.history.latest.clone().filter(|save| save.is_exact);
    }

    /// Begins a move, and asks for a save. Cancels the move to any other agent.
    fn set_target(&mut self, agent: Option<&AgentId>, revision: Revision) {
        if self.target().map(|target| &target.agent) == agent {
            return;
        }
        if let Some(old) = self.target().cloned()
            && old.agent != self.writer
        {
            self.jobs.errors.remove(&old.agent);
            self.add_old_copy(old.agent, OldCopy::Partial(old.since), revision);
        }
        self.transfer.phase = MovePhase::Idle;
        if let Some(agent) = agent {
            self.requests.requested = revision;
            self.transfer.begin(agent.clone(), revision);
        }
    }

    /// Drops all assumptions about folders and jobs, because the former cluster may have used any copy since the backup.
    fn reset_after_restore(&mut self, revision: Revision) {
        self.set_target(None, revision);
        let unknown = self.unknown_copy();
        for (_, copy) in self.old_copies.values_mut() {
            *copy = unknown.clone();
        }
        self.folder = if self.writer_has_files() {
            Folder::Changed
        } else {
            Folder::Missing
        };
        self.is_abandoned = false;

        // The former cluster may have continued or deleted the repository. Ask for a save into a fork.
        self.history.repository = None;
        self.requests.revert_to = None;
        self.requests.requested = revision;
        self.jobs.based = revision;
    }

    /// Updates the move, the requests and the job results after an edit. `old` is the record before that edit.
    fn update_dependent_fields(&mut self, old: &Self, revision: Revision) {
        if self.to_transfer().map(|save| &save.id) != old.to_transfer().map(|save| &save.id) {
            self.transfer.save_changed(revision);
        }

        if self.folder != Folder::Changed {
            self.jobs.is_behind = false;
        }
        // No further save can come, so an open request ends here.
        if self.is_final() && self.is_requested() {
            self.requests.answered = revision;
            self.requests.names.clear();
            if old.is_requested() {
                self.requests.is_lost = true;
            }
        }

        // An agent without a copy gets no further job that would clear its error or its progress.
        let agents: BTreeSet<_> = self.agents().cloned().collect();
        self.jobs.errors.retain(|agent, _| agents.contains(agent));
        self.jobs.progress.take_if(|(agent, _)| !agents.contains(agent));
    }
}

/// Changes the saves of a home, with everything that follows from that. Returns false if nothing has changed.
fn change(txn: &mut Txn<'_>, old: &Saves, edit: impl FnOnce(&mut Txn<'_>, &mut Saves)) -> bool {
    let mut new = old.clone();
    edit(txn, &mut new);
    new.update_dependent_fields(old, txn.revision());

    // Compare with the stored record instead of `old`, which is not stored yet at the first change.
    if txn.state().saves(&new.id).is_some_and(|stored| **stored == new) {
        return false;
    }
    stores::track(
        txn,
        new.id,
        &old.repositories(),
        &new.repositories(),
        REPOSITORY_RETENTION_MS,
    );
    let new = txn.put_without_event(new);
    events::emit(txn, old, &new);
    true
}

/// Records that a program is about to change a home. Returns a note for its owner if changes were lost before.
pub(crate) fn started(txn: &mut Txn<'_>, session: &Session) -> Option<String> {
    let old = txn.state().saves(&session.home.id()?)?.clone();
    change(txn, &old, |txn, saves| {
        saves.folder = Folder::Changed;
        saves.history.fallback_note = None;
        saves.jobs.started = txn.revision();
        saves.profile.placement = session.options.placement.clone();
        saves.profile.needs = session.manifest.needs;
        let state = txn.state();
        if let Some(rules) = state.home(&saves.id).and_then(|home| state.save_rules(home)) {
            saves.profile.rules = rules;
        }
    });
    old.history.fallback_note.clone()
}

/// Lets an agent rescue a copy that the log did not know.
pub(super) fn record_unknown_copy(txn: &mut Txn<'_>, saves: &Saves, agent: &AgentId) {
    change(txn, saves, |txn, saves| {
        saves.add_old_copy(agent.clone(), saves.unknown_copy(), txn.revision());
    });
}

/// Drops the automatic history of a home. An operator who assigns it across a lock has checked only its current files.
pub(super) fn forget_history(txn: &mut Txn<'_>, id: HomeId) {
    let Some(saves) = txn.state().saves(&id).cloned() else {
        return;
    };
    change(txn, &saves, |_, saves| {
        saves.history.automatic.clear();
        saves.reset_exact_save();
    });
}

/// Gives the later saves of a home another password, and charges its repositories to its owner.
pub(super) fn change_password(txn: &mut Txn<'_>, id: HomeId) {
    let Some(saves) = txn.state().saves(&id).cloned() else {
        return;
    };
    // `update` also sets the payer, so it runs for borrowed repositories, too.
    for repository in saves.repositories() {
        stores::update(txn, &repository, |repository| {
            if repository.is_of(id) {
                repository.is_exposed = true;
            }
        });
    }
    change(txn, &saves, |txn, saves| {
        saves.history.repository = None;
        // The stores now refuse a running save. Its failure must not count as an error of the home.
        saves.jobs.based = txn.revision();
    });
}

/// Deletes the saves of a home. Returns the agents besides its writer that may have a copy.
pub(super) fn forget(txn: &mut Txn<'_>, id: HomeId) -> Vec<AgentId> {
    manifests::remember_deletion(txn, id);
    let Some(saves) = txn.state().saves(&id).cloned() else {
        return Vec::new();
    };
    stores::track(txn, id, &saves.repositories(), &BTreeSet::new(), 0);
    stores::delete_retired(txn, id);
    txn.remove::<Saves>(EventKind::HomeSavesDeleted, &id, "");
    saves
        .agents()
        .filter(|agent| **agent != saves.writer && txn.state().agent(agent).is_some())
        .cloned()
        .collect()
}

/// Adapts the saves to a restore. The former cluster may have used any copy, and deleted any repository.
pub(super) fn restore(txn: &mut Txn<'_>) {
    for saves in txn.state().all_saves().clone().values() {
        change(txn, saves, |txn, saves| {
            saves.reset_after_restore(txn.revision());
        });
    }
}
