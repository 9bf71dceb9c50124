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
//! | `manifests` | copies of the records in the stores, from which a restored cluster learns the later saves |
//!
//! Invariant: only [`change`] stores the record, so each repository knows the homes that need it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use regent_types::save::MAX_UNREPORTED_BYTES;
use regent_types::{AgentId, HomeId, Revision, TemplateName};

use self::record::{Folder, OldCopy, SaveFields, SaveHistory, SaveJobs, SaveProfile, SaveRequests, Saves};
use super::record::{Files, Home, HomeState, SessionHome};
use crate::limits::{MAX_OLD_COPIES, REPOSITORY_RETENTION_MS};
use crate::record::{Agent, Isolation, Move, MovePhase, Placement, SaveRules, Session};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::store::txn::Txn;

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
        // Two agents would take one shared folder for two copies, and delete one of them.
        if home.storage.is_some() {
            return None;
        }
        let agent = self.agent(agent)?;
        let session = self
            .session(&home.session)
            .filter(|session| session.template == home.template);
        let is_wanted = match home.state {
            HomeState::Persistent | HomeState::Trashed(_) => true,
            HomeState::Temporary if session.is_some_and(|session| session.options.is_movable()) => true,
            // A drain saves all homes, because its machine is about to be switched off.
            HomeState::Temporary | HomeState::Expiring { .. } => agent.is_draining(),
            HomeState::Unknown | HomeState::Deleting => false,
        };
        if !is_wanted || !self.would_save(agent, &home.template, !home.is_temporary()) {
            return None;
        }
        let profile = SaveProfile {
            is_container: agent.capabilities.isolation == Some(Isolation::Container),
            placement: session.map_or_else(Placement::default, |session| session.options.placement.clone()),
            needs: self.template(&home.template)?.manifest.needs,
            rules: self.save_rules(&home.template)?,
        };
        Some(Arc::new(Saves::new(home.id, agent.id.clone(), profile)))
    }

    /// Returns true if the agent would save a new home of this template.
    pub(crate) fn would_save(&self, agent: &Agent, template: &TemplateName, is_persistent: bool) -> bool {
        agent.can_save(is_persistent)
            && self.stores().next().is_some()
            && self.save_rules(template).is_some_and(|rules| !rules.is_disabled)
    }

    fn save_rules(&self, template: &TemplateName) -> Option<SaveRules> {
        Some(
            self.template(template)?
                .settings
                .saves
                .as_deref()
                .cloned()
                .unwrap_or_default(),
        )
    }

    /// Returns true if the log lets no program use the home on its writer.
    fn is_quiet(&self, home: &SavedHome) -> bool {
        let waits = |session: &Arc<Session>| session.is_queued() || session.state.is_restoring();
        home.session.as_ref().is_none_or(waits)
            && self
                .head_of_line(&home.saves.writer, Some(&home.record.session))
                .is_none()
    }

    /// Returns why the loss of one more machine could cost more than the changes of one interval.
    pub fn lack_of_protection(&self, saves: &Saves) -> Option<String> {
        let writer = &saves.writer;
        Some(match (saves.obstacle(), &saves.history.latest) {
            (Some(error), _) => error.clone(),
            (None, Some(save)) if !self.is_intact(save) => {
                "its last save is damaged, or only in stores that are offline".to_owned()
            }
            _ if self
                .home(&saves.id)
                .is_some_and(|home| self.is_only_in_stores(home)) =>
            {
                return None;
            }
            _ if saves.is_abandoned => {
                format!("agent {writer} is lost, and no other agent has restored the home")
            }
            _ if self.agent(writer).is_none_or(|agent| agent.is_lost) => {
                format!("agent {writer} is lost; if it does not return, run `regent agent lost {writer}`")
            }
            _ => {
                return saves
                    .lateness()
                    .or_else(|| self.failed_rescue(saves))
                    .or_else(|| self.damaged_history(saves));
            }
        })
    }

    fn damaged_history(&self, saves: &Saves) -> Option<String> {
        let damaged = saves
            .history
            .named()
            .filter(|one| !self.is_intact(&one.save))
            .count();
        (damaged > 0).then(|| format!(
"{damaged} of its earlier saves may be damaged, or are only in stores that are offline or lost. `regent home history` marks \
                 them; bring back such a store, or export what is needed and then delete them"))
    }

    /// Returns the error of an agent that cannot rescue an old copy, which may have files that nothing else has.
    pub fn failed_rescue(&self, saves: &Saves) -> Option<String> {
        saves.old_copies.iter().find_map(|(id, (_, copy))| {
            self.agent(id)
                .filter(|agent| !agent.is_lost && !matches!(copy, OldCopy::Partial(_)))?;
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
            optional: SaveFields::default(),
        }
    }

    /// Notes a copy that its agent has to delete. Beyond the limit, the oldest one stays on its machine.
    fn leave(&mut self, agent: AgentId, copy: OldCopy, revision: Revision) {
        self.old_copies.entry(agent).or_insert((revision, copy));
        if self.old_copies.len() > MAX_OLD_COPIES {
            let oldest = self.old_copies.values().map(|(since, _)| *since).min();
            self.old_copies.retain(|_, (since, _)| Some(*since) != oldest);
        }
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
            self.leave(old.agent, OldCopy::Partial(old.since), revision);
        }
        self.transfer.phase = MovePhase::Idle;
        if let Some(agent) = agent {
            self.requests.requested = revision;
            self.transfer.begin(agent.clone(), revision);
        }
    }
}

/// Changes the saves of a home, with everything that follows from that. Returns false if nothing has changed.
fn change(txn: &mut Txn<'_>, old: &Saves, edit: impl FnOnce(&mut Txn<'_>, &mut Saves)) -> bool {
    let mut new = old.clone();
    edit(txn, &mut new);
    if new.to_transfer().map(|save| &save.id) != old.to_transfer().map(|save| &save.id) {
        new.transfer.save_changed(txn.revision());
    }
    if new.is_final() {
        new.jobs.is_late = false;
    }
    // No further save can come, so an open request ends here.
    if new.is_final() && new.is_requested() {
        new.requests.answered = txn.revision();
        new.requests.names.clear();
        if old.is_requested() {
            new.requests.is_lost = true;
        }
    }
    let agents: BTreeSet<_> = new.agents().cloned().collect();
    new.jobs.errors.retain(|agent, _| agents.contains(agent));
    new.jobs.progress.take_if(|(agent, _)| !agents.contains(agent));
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
    let saves = txn.state().saves(&session.home.id()?)?.clone();
    change(txn, &saves, |txn, saves| {
        saves.folder = Folder::Changed;
        saves.history.fallback_note = None;
        saves.jobs.started = txn.revision();
        saves.profile.placement = session.options.placement.clone();
        saves.profile.needs = session.manifest.needs;
        if let Some(rules) = txn.state().save_rules(&session.template) {
            saves.profile.rules = rules;
        }
    });
    saves.history.fallback_note.clone()
}

/// Lets an agent rescue a copy that the log did not know.
pub(super) fn found(txn: &mut Txn<'_>, saves: &Saves, agent: &AgentId) {
    change(txn, saves, |txn, saves| {
        saves.leave(
            agent.clone(),
            OldCopy::Former(saves.history.held.clone()),
            txn.revision(),
        );
    });
}

/// Drops the automatic history of a home. An operator who assigns it across a lock has checked only its current files.
pub(super) fn forget_history(txn: &mut Txn<'_>, id: HomeId) {
    let Some(saves) = txn.state().saves(&id).cloned() else {
        return;
    };
    change(txn, &saves, |_, saves| {
        saves.history.automatic.clear();
        saves.history.exact = saves.history.latest.clone().filter(|save| save.is_exact);
    });
}

/// Gives the later saves of a home another password, and charges its repositories to its owner.
pub(super) fn change_password(txn: &mut Txn<'_>, id: HomeId) {
    let Some(saves) = txn.state().saves(&id).cloned() else {
        return;
    };
    for repository in saves.repositories() {
        stores::update(txn, &repository, |repository| {
            if repository.is_of(id) {
                repository.is_exposed = true;
            }
        });
    }
    change(txn, &saves, |_, saves| saves.history.repository = None);
}

/// Deletes the saves of a home. Returns the agents besides its writer that may have a copy.
pub(super) fn forget(txn: &mut Txn<'_>, id: HomeId) -> Vec<AgentId> {
    manifests::remember_deletion(txn, id);
    let Some(saves) = txn.state().saves(&id).cloned() else {
        return Vec::new();
    };
    if let Some(current) = &saves.history.repository {
        // A running save ends without a report, and a copy of the home may keep the repository.
        stores::update(txn, current, |repository| {
            repository.bytes = repository.bytes.saturating_add(MAX_UNREPORTED_BYTES);
        });
    }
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
            saves.set_target(None, txn.revision());
            for (_, copy) in saves.old_copies.values_mut() {
                *copy = OldCopy::Former(saves.history.held.clone());
            }
            saves.folder = if saves.writer_has_files() {
                Folder::Changed
            } else {
                Folder::Missing
            };
            saves.is_abandoned = false;
            saves.history.repository = None;
            saves.requests.revert_to = None;
            saves.requests.requested = txn.revision();
            saves.jobs.based = txn.revision();
        });
    }
}
