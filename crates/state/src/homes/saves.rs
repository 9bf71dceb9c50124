//! Decides which homes are saved, and which copy of a home is the current one (decision 0046).
//!
//! A home is on one agent, its *writer*, and in a store. Nothing here is a command: each agent derives its `jobs` from the
//! record [`Saves`], and reports their results. A move has these steps:
//!
//! 1. The home gets a *target*, which restores each save of the writer.
//! 2. After the program has ended, the writer's last save makes the folder `Saved`. If the machine is lost instead, the home
//!    is *abandoned*.
//! 3. When the target has the final save, [`hand_over`] makes it the writer, in one entry.
//! 4. The former writer deletes its copy if that equals its last save. Otherwise the copy first becomes a snapshot.
//!
//! `sessions::transfers` chooses targets and starts the sessions. `snapshots` has the requests of users, and `stores` the
//! repositories. Invariant: until step 3, the writer's files are untouched, so each failure can return to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use regent_types::save::MAX_UNREPORTED_BYTES;
use regent_types::{AgentId, HomeId, Revision, SessionName, TemplateName, Time, UserId, UserName};

use self::record::{Folder, OldCopy, SaveFields, SaveRevisions, Saves, SnapshotKind, Target};
use super::record::{Files, Home, HomeState, SessionHome};
use crate::limits::{MAX_OLD_COPIES, REPOSITORY_RETENTION_MS};
use crate::record::{Agent, Isolation, Placement, SaveRules, Session};
use crate::sessions::lifecycle::update;
use crate::state::State;
use crate::store::tables::EventKind;
use crate::store::txn::Txn;

pub(crate) mod jobs;
pub(crate) mod record;
pub(crate) mod snapshots;
pub(crate) mod stores;

/// A home that is saved, whether it has a record or is part of a session.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct SavedHome {
    /// Not stored until the first job or move.
    pub saves: Arc<Saves>,
    pub user: UserName,
    pub user_id: Option<UserId>,
    pub template: TemplateName,
    /// Name of the last session that got the home.
    pub last_session: SessionName,
    /// Session that uses the home.
    pub session: Option<Arc<Session>>,
    /// `None` for a temporary home.
    pub record: Option<Arc<Home>>,
}

impl State {
    /// Returns a home if it is saved, or has saves. `session` is needed only for a temporary one without saves.
    pub fn saved_home(&self, id: HomeId, session: Option<&SessionName>) -> Option<SavedHome> {
        if let Some(home) = self.home(&id) {
            return Some(SavedHome {
                saves: self.saves_of_record(home)?,
                user: home.user.clone(),
                user_id: home.user_id,
                template: home.template.clone(),
                last_session: home.session.clone(),
                session: self.session_in(home).cloned(),
                record: Some(home.clone()),
            });
        }
        let session = self.session(self.saves(&id).map(|saves| &saves.session).or(session)?)?;
        let may_run = !session.state.is_final() || self.lease_of_copy(session).is_some();
        Some(SavedHome {
            saves: self.saves_of_session(session).filter(|saves| saves.id == id)?,
            user: session.user.clone(),
            user_id: Some(session.user_id),
            template: session.template.clone(),
            last_session: session.name.clone(),
            session: may_run.then(|| session.clone()),
            record: None,
        })
    }

    /// Returns the saved homes of which an agent has a copy, or is getting one.
    pub fn saved_homes_on(&self, agent: &AgentId) -> impl Iterator<Item = SavedHome> {
        let recorded = self.index.saves_of_agent.get(agent).into_iter().flatten();
        let mut homes: BTreeMap<_, _> = recorded.map(|id| (*id, None)).collect();
        if self.stores().next().is_some() {
            homes.extend(self.homes_of_agent(agent).map(|home| (home.id, None)));
            let sessions = self
                .sessions_of_agent(agent)
                .filter(|session| session.home.temporary_on() == Some(agent));
            homes.extend(sessions.filter_map(|session| Some((session.home.id()?, Some(&session.name)))));
        }
        homes
            .into_iter()
            .filter_map(|(id, session)| self.saved_home(id, session))
    }

    /// Returns the saves of a session's home, if that is saved.
    pub fn saves_of_session(&self, session: &Session) -> Option<Arc<Saves>> {
        match &session.home {
            SessionHome::Temporary(id, files) => self.saves_of_temporary(*id, files, session),
            SessionHome::Persistent(id) => self.saves_of_record(
                self.home(id)
                    .filter(|home| home.user_id == Some(session.user_id))?,
            ),
            SessionHome::Released => None,
        }
    }

    pub(crate) fn saves_of_temporary(
        &self,
        id: HomeId,
        files: &Files,
        session: &Session,
    ) -> Option<Arc<Saves>> {
        self.saves(&id).cloned().or_else(|| {
            let agent = self.saving_agent(files, session.options.is_movable())?;
            self.new_saves(id, agent, &session.template, &session.name, false)
        })
    }

    /// Returns the saves of a home with a record, if that is saved.
    pub fn saves_of_record(&self, home: &Home) -> Option<Arc<Saves>> {
        self.saves(&home.id).cloned().or_else(|| {
            let agent = match home.state {
                HomeState::Persistent => self.saving_agent(&home.files, true),
                HomeState::Expiring { .. } => self.saving_agent(&home.files, false),
                HomeState::Unknown | HomeState::Deleting => None,
            };
            self.new_saves(
                home.id,
                agent.filter(|_| home.storage.is_none())?,
                &home.template,
                &home.session,
                true,
            )
        })
    }

    /// A drain saves all homes, because its machine is about to be switched off.
    fn saving_agent(&self, files: &Files, is_wanted: bool) -> Option<&Arc<Agent>> {
        let Files::Created(agent) = files else { return None };
        self.agent(agent).filter(|agent| is_wanted || agent.is_draining())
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
                .optional
                .saves
                .as_deref()
                .cloned()
                .unwrap_or_default(),
        )
    }

    fn new_saves(
        &self,
        id: HomeId,
        agent: &Agent,
        template: &TemplateName,
        name: &SessionName,
        is_persistent: bool,
    ) -> Option<Arc<Saves>> {
        let template = self
            .template(template)
            .filter(|_| self.would_save(agent, template, is_persistent))?;
        let session = self
            .session(name)
            .filter(|session| session.template == template.name);
        let placement = session.map_or_else(Placement::default, |session| session.options.placement.clone());
        Some(Arc::new(Saves {
            is_container: agent.optional.isolation == Some(Isolation::Container),
            demands: (placement, template.manifest.needs),
            rules: self.save_rules(&template.name)?,
            ..Saves::new(id, name.clone(), agent.id.clone())
        }))
    }

    /// Returns true if the log lets no program use the home on its writer.
    fn is_quiet(&self, home: &SavedHome) -> bool {
        let waits = |session: &Arc<Session>| session.is_queued() || session.state.is_restoring();
        home.session.as_ref().is_none_or(waits)
            && self
                .head_of_line(&home.saves.writer, Some(&home.last_session))
                .is_none()
    }

    /// Returns why the loss of one more machine could cost more than the changes of one interval.
    pub fn lack_of_protection(&self, saves: &Saves) -> Option<String> {
        let writer = &saves.writer;
        Some(match (saves.obstacle(), &saves.latest) {
            (Some(error), _) => error.clone(),
            (None, Some(save)) if !self.is_intact(&save.repository) => {
                "its last save is damaged, or in a store that is offline".to_owned()
            }
            _ if saves.is_abandoned => {
                format!("agent {writer} is lost, and no other agent has restored the home")
            }
            _ if self.agent(writer).is_none_or(|agent| agent.is_lost) => {
                format!("agent {writer} is lost; if it does not return, run `regent agent lost {writer}`")
            }
            _ => return self.failed_rescue(saves),
        })
    }

    /// Returns the error of an agent that cannot rescue an old copy, which may have files that nothing else has.
    pub fn failed_rescue(&self, saves: &Saves) -> Option<String> {
        saves.old_copies.iter().find_map(|(id, (_, copy))| {
            self.agent(id)
                .filter(|agent| !agent.is_lost && !matches!(copy, OldCopy::Partial(_)))?;
            saves.errors.get(id).cloned()
        })
    }
}

impl Saves {
    fn new(id: HomeId, session: SessionName, writer: AgentId) -> Self {
        Self {
            id,
            session,
            writer,
            folder: Folder::Changed,
            is_abandoned: false,
            is_container: false,
            demands: Default::default(),
            rules: SaveRules::default(),
            repository: None,
            latest: None,
            exact: None,
            held: None,
            snapshots: Vec::new(),
            pending: Vec::new(),
            revert_to: None,
            fell_back_to: None,
            target: None,
            old_copies: BTreeMap::new(),
            errors: BTreeMap::new(),
            progress: None,
            retry_at: None,
            revisions: SaveRevisions::default(),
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

    fn set_target(&mut self, agent: Option<&AgentId>, revision: Revision) {
        if let Some(old) = self.target.take_if(|target| Some(&target.agent) != agent)
            && old.agent != self.writer
        {
            self.errors.remove(&old.agent);
            self.leave(old.agent, OldCopy::Partial(old.since), revision);
        }
        if let Some(agent) = agent.filter(|_| self.target.is_none()) {
            (self.revisions.requested, self.optional.target_deadline) = (revision, None);
            self.target = Some(Target {
                agent: agent.clone(),
                since: revision,
                needed: revision,
                restored: Revision(0),
            });
        }
    }
}

/// Changes the saves of a home, with everything that follows from that. Returns false if nothing has changed.
fn change(txn: &mut Txn<'_>, old: &Saves, edit: impl FnOnce(&mut Txn<'_>, &mut Saves)) -> bool {
    let mut new = old.clone();
    edit(txn, &mut new);
    let is_other_save = new.to_transfer().map(|save| &save.id) != old.to_transfer().map(|save| &save.id);
    if let Some(target) = new.target.as_mut().filter(|_| is_other_save) {
        target.needed = txn.revision();
    }
    if new.is_final() && new.is_requested() {
        new.revisions.answered = txn.revision();
        new.pending.clear();
        if old.is_requested() {
            new.optional.is_request_lost = Some(true);
        }
    }
    let agents: BTreeSet<_> = new.agents().cloned().collect();
    new.errors.retain(|agent, _| agents.contains(agent));
    new.progress.take_if(|(agent, _)| !agents.contains(agent));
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
    txn.put(EventKind::HomeSaves, new);
    true
}

/// Chooses the agent that gets a home, and asks for a save. `None` cancels the move.
pub(crate) fn aim(txn: &mut Txn<'_>, saves: &Saves, agent: Option<&AgentId>) {
    change(txn, saves, |txn, saves| saves.set_target(agent, txn.revision()));
}

/// Lets the home of a session move to the agent on which that was placed. Returns false if the session need not wait.
pub(crate) fn fetch(txn: &mut Txn<'_>, session: &Session, agent: &AgentId) -> bool {
    let Some(saves) = txn.state().saves_of_session(session) else {
        return false;
    };
    // Placement has decided that an offline writer need not be awaited.
    let is_abandoned = saves.is_abandoned
        || !txn
            .state()
            .agent(&saves.writer)
            .is_some_and(|writer| writer.is_online());
    let can_arrive =
        !saves.rules.is_disabled && (saves.latest.is_some() || !(is_abandoned || saves.is_final()));
    let waits = can_arrive && !saves.is_ready_on(agent);
    if waits {
        change(txn, &saves, |txn, saves| {
            saves.is_abandoned = is_abandoned;
            saves.set_target(Some(agent), txn.revision());
        });
    }
    waits
}

/// Records that a program is about to change a home. Returns a note for its owner if changes were lost before.
pub(crate) fn started(txn: &mut Txn<'_>, session: &Session) -> Option<String> {
    let saves = txn.state().saves(&session.home.id()?)?.clone();
    change(txn, &saves, |txn, saves| {
        (saves.folder, saves.fell_back_to, saves.revisions.started) = (Folder::Changed, None, txn.revision());
        saves.demands = (session.options.placement.clone(), session.manifest.needs);
        if let Some(rules) = txn.state().save_rules(&session.template) {
            saves.rules = rules;
        }
    });
    let at = Time::from(saves.fell_back_to?);
    let warning = if saves.exact.is_some() {
        ""
    } else {
        ", which is not exact"
    };
    Some(format!(
        "from the save of {at}{warning}; any later changes are missing"
    ))
}

/// Keeps a drain from stopping the program again for some time.
pub(crate) fn postpone(txn: &mut Txn<'_>, saves: &Saves, ms: u64) {
    change(txn, saves, |txn, saves| {
        saves.retry_at = Some(txn.now().after(ms));
    });
}

/// Makes the target the writer. It must have the final save.
pub(crate) fn hand_over(txn: &mut Txn<'_>, home: &SavedHome, agent: &AgentId) {
    change(txn, &home.saves, |txn, saves| {
        fall_back(txn, home, saves);
        let former = std::mem::replace(&mut saves.writer, agent.clone());
        if former != *agent {
            saves.errors.remove(&former);
            saves.leave(former, OldCopy::Former(saves.held.clone()), txn.revision());
        }
        saves.held = saves.latest.as_ref().map(|save| save.id.clone());
        (saves.folder, saves.is_abandoned, saves.target, saves.progress) = (Folder::Saved, false, None, None);
        (saves.revisions.based, saves.optional.failed_targets) = (txn.revision(), None);
    });
    let files = Files::Created(agent.clone());
    if let Some(record) = &home.record {
        txn.put(
            EventKind::HomeUpdated,
            Home {
                files,
                ..Home::clone(record)
            },
        );
    } else if let Some(session) = txn.state().session(&home.last_session).cloned() {
        update(txn, &session, |session| {
            session.home = SessionHome::Temporary(home.saves.id, files);
        });
    }
}

/// Gives up the changes since the restore point. A newer, inexact save becomes a snapshot.
fn fall_back(txn: &mut Txn<'_>, home: &SavedHome, saves: &mut Saves) {
    if saves.folder == Folder::Changed {
        let point = saves.restore_point().cloned();
        saves.fell_back_to = point.as_ref().map(|save| save.at);
        if let Some(newer) =
            std::mem::replace(&mut saves.latest, point).filter(|save| Some(save) != saves.latest.as_ref())
        {
            snapshots::offer(txn, home, saves, (SnapshotKind::Undo, "inexact"), newer);
        }
    }
}

/// Records that the writer does not find its files.
pub(crate) fn lose_files(txn: &mut Txn<'_>, home: &SavedHome) {
    change(txn, &home.saves, |txn, saves| {
        fall_back(txn, home, saves);
        saves.errors.remove(&saves.writer);
        (saves.folder, saves.revisions.based) = (Folder::Missing, txn.revision());
    });
}

/// Lets the selected homes of an agent move without its last changes.
pub(crate) fn abandon(txn: &mut Txn<'_>, agent: &AgentId, is_selected: fn(&SavedHome) -> bool) {
    let homes = txn.state().saved_homes_on(agent);
    for home in homes
        .filter(|home| home.saves.writer == *agent && is_selected(home))
        .collect::<Vec<_>>()
    {
        change(txn, &home.saves, |_, saves| {
            saves.errors.remove(agent);
            (saves.is_abandoned, saves.progress) = (true, None);
        });
    }
}

/// Waits for the last changes of an agent again, because it has returned before its homes were handed over.
pub(crate) fn agent_returned(txn: &mut Txn<'_>, agent: &AgentId) {
    for id in txn
        .state()
        .index
        .saves_of_agent
        .get(agent)
        .cloned()
        .unwrap_or_default()
    {
        if let Some(saves) = txn
            .state()
            .saves(&id)
            .filter(|saves| saves.is_abandoned && saves.writer == *agent)
            .cloned()
        {
            change(txn, &saves, |_, saves| saves.is_abandoned = false);
        }
    }
}

/// Lets an agent rescue a copy that the log did not know.
pub(super) fn found(txn: &mut Txn<'_>, saves: &Saves, agent: &AgentId) {
    change(txn, saves, |txn, saves| {
        saves.leave(agent.clone(), OldCopy::Former(saves.held.clone()), txn.revision());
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
                repository.optional.is_exposed = Some(true);
            }
        });
    }
    change(txn, &saves, |_, saves| saves.repository = None);
}

/// Deletes the saves of a home. Returns the agents besides its writer that may have a copy.
pub(super) fn forget(txn: &mut Txn<'_>, id: HomeId) -> Vec<AgentId> {
    let Some(saves) = txn.state().saves(&id).cloned() else {
        return Vec::new();
    };
    if let Some(current) = &saves.repository {
        // A running save ends without a report, and a copy of the home may keep the repository.
        stores::update(txn, current, |repository| {
            repository.bytes = repository.bytes.saturating_add(MAX_UNREPORTED_BYTES);
        });
    }
    stores::track(txn, id, &saves.repositories(), &BTreeSet::new(), 0);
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
                *copy = OldCopy::Former(saves.held.clone());
            }
            saves.folder = if saves.writer_has_files() {
                Folder::Changed
            } else {
                Folder::Missing
            };
            (saves.repository, saves.revert_to, saves.is_abandoned) = (None, None, false);
            (saves.revisions.based, saves.revisions.requested) = (txn.revision(), txn.revision());
        });
    }
}
