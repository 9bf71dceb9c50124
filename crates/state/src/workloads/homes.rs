//! Decides what happens to homes. No other module changes one.
//!
//! It keeps three promises:
//!
//! 1. A session never starts with other files than those that the log names. A start carries the id of its home, and may
//!    create it only until an agent has confirmed that once ([`Files`]).
//! 2. Files are deleted only on request, or after a time that their owner can see. Only `discarded` homes can go earlier.
//! 3. Nothing passes from one session to another by way of a name. Agents know homes by ids, which are never reused.
//!
//! `claim` gives homes to sessions and takes them back, and `saves` keeps copies of each. `trash` lets owners undo a
//! deletion. This file has the requests about a home, and the final deletion: the record stays in the state `Deleting` until its
//! agent has confirmed that the files are gone.
//!
//! Nothing here stores a session. Functions return what has happened, and `sessions::homes` reacts.

use std::collections::BTreeSet;
use std::sync::Arc;

use regent_types::frame::HomeReport;
use regent_types::{AgentId, Epoch, HomeId, HomeName, Revision, SessionName, TemplateName, UserId, UserName};
use serde::{Deserialize, Serialize};

use self::record::{Files, Home, HomeState, SessionHome};
use crate::core::commands::{self, NewCommand};
use crate::limits::{
    ENDED_RETENTION_MS, MAX_HOMES, MAX_HOMES_EACH, MAX_SESSIONS_EACH, MAX_UNKNOWN_HOMES, ORPHAN_RETENTION_MS,
};
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::{Permission, has_limits, may_run_on};
use crate::record::{Action, Agent, Payload, Saves, Session, Template, Timestamp, User};
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::txn::Txn;

pub(crate) mod claim;
pub(crate) mod discarded;
pub(crate) mod record;
pub(crate) mod saves;
pub(crate) mod trash;

/// A home as requests name it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomePath {
    /// Owner. Ignored if the name contains the id.
    pub user: UserName,
    /// Name of the home.
    pub name: HomeName,
}

/// A home that an agent has, with the session that created it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct ReportedHome {
    pub id: HomeId,
    pub session: SessionName,
    pub user: UserName,
    pub template: TemplateName,
    pub is_persistent: bool,
}

impl From<HomeReport> for ReportedHome {
    fn from(report: HomeReport) -> Self {
        Self {
            id: report.home_id,
            session: report.session_id,
            user: report.user,
            template: report.template,
            is_persistent: report.persistent,
        }
    }
}

impl State {
    /// Returns the revision of the last change of a home or its saves.
    pub fn last_change_of(&self, home: &Home) -> Revision {
        let saves = self.saves(&home.id);
        home.changed.max(saves.map_or_default(|saves| saves.changed))
    }

    /// Returns a home by its name.
    pub fn find_home(&self, HomePath { user, name }: &HomePath) -> Result<&Arc<Home>, Rejection> {
        let found = match name.id() {
            Some(id) => self.home(&id),
            None => self.user(user).and_then(|user| self.home_named(user.id, name)),
        };
        found
            .filter(|home| home.name == *name && !home.is_temporary())
            .ok_or_else(|| Rejection::NotFound {
                noun: RecordKind::Home,
                name: name.to_string(),
            })
    }

    pub(crate) fn home_named(&self, user: UserId, name: &HomeName) -> Option<&Arc<Home>> {
        self.home(self.index.homes_of_user.get(&user)?.get(name)?)
    }

    /// Returns the homes of a user, except temporary ones.
    pub fn homes_of_user(&self, user: UserId) -> impl Iterator<Item = &Arc<Home>> {
        let named = self.index.homes_of_user.get(&user).into_iter().flatten();
        named.filter_map(|(_, id)| self.home(id))
    }

    /// Returns the homes that an agent has, or has used last.
    pub fn homes_of_agent(&self, agent: &AgentId) -> impl Iterator<Item = &Arc<Home>> {
        let ids = self.index.homes_of_agent.get(agent).into_iter().flatten();
        ids.filter_map(|id| self.home(id))
    }

    /// Returns the session that uses a home: it has not ended, or its program may still run.
    pub fn session_in(&self, home: &Home) -> Option<&Arc<Session>> {
        self.last_session_of(home)
            .filter(|session| !session.state.is_final() || self.lease_of_copy(session).is_some())
    }

    /// Returns the last session that got a home, unless that was deleted or has another home by now.
    pub(crate) fn last_session_of(&self, home: &Home) -> Option<&Arc<Session>> {
        self.session(&home.session)
            .filter(|session| session.home == SessionHome::Recorded(home.id))
    }

    /// Returns the time at which the record of an ended session is deleted, and with it a temporary home. A restore begins
    /// that time again, because the session may have run since the backup.
    pub fn kept_until(&self, session: &Session) -> Option<Timestamp> {
        let restored_at = self.restored().map(|restored| restored.at);
        let since = session.state.ended_at()?.max(restored_at.unwrap_or_default());
        Some(since.plus(ENDED_RETENTION_MS))
    }

    /// Returns the reported homes that need a record. Ids that were never issued get none.
    pub fn unknown_homes(&self, reported: &[ReportedHome]) -> BTreeSet<HomeId> {
        let is_of_named_session = |home: &ReportedHome| {
            self.session(&home.session)
                .is_some_and(|session| session.home.id() == Some(home.id) && session.has_temporary_files())
        };
        let mut unknown: BTreeSet<_> = reported
            .iter()
            .filter(|home| self.home(&home.id).is_none() && !is_of_named_session(home))
            .map(|home| home.id)
            .filter(|id| *id <= self.last_home || self.predates_restore(*id))
            .collect();
        if unknown.is_empty() {
            return unknown;
        }
        // The agent has chosen the name of the session, so only a search by id shows that no other session has the home.
        for session in self.sessions().values() {
            match &session.home {
                // That session gets a new id when it starts, because the former cluster may have used this one.
                SessionHome::Temporary(id, Files::None) if self.predates_restore(*id) => {}
                SessionHome::Temporary(id, _) => {
                    unknown.remove(id);
                }
                SessionHome::Recorded(_) | SessionHome::Released => {}
            }
        }
        unknown
    }

    /// Returns the saves of a home if the log does not know this agent's copy.
    pub fn saves_of_unknown_copy(&self, agent: &AgentId, home: &ReportedHome) -> Option<Arc<Saves>> {
        let agent_record = self.agent(agent)?;
        if !agent_record.can_save(home.is_persistent) {
            return None;
        }
        let home = self.home(&home.id)?;
        let owner = self.user(&home.user)?;
        if !may_run_on(owner, agent_record) {
            return None;
        }
        let saves = self.saves_of(home)?;
        if !saves.was_written_by(agent) {
            return None;
        }
        let is_unknown = saves.agents().all(|known| known != agent);
        is_unknown.then_some(saves)
    }

    /// Returns true if the cluster was restored from a backup, and a former cluster may have issued this id.
    fn predates_restore(&self, id: HomeId) -> bool {
        self.restored().is_some_and(|restored| id.0 < restored.revision.0)
    }
}

/// Deletes a home on request. Repeating that sends the command again if it has failed.
pub(crate) fn delete(txn: &mut Txn<'_>, path: &HomePath) -> Applied {
    let home = find_unused(txn, path, |home| Permission::DeleteHome(home))?;
    if has_saves(txn.state(), &home) {
        txn.authorize(Permission::EraseSaves)?;
    }
    Ok(remove(txn, home).into())
}

fn has_saves(state: &State, home: &Home) -> bool {
    let Some(saves) = state.saves(&home.id) else {
        return false;
    };
    saves.restore_point().is_some() || saves.history.named().next().is_some()
}

/// Gives a home to a user as a persistent one. The operator confirms with this that the files fit the template as it is now.
pub(crate) fn assign(
    txn: &mut Txn<'_>,
    path: &HomePath,
    user: &UserName,
    name: Option<&HomeName>,
) -> Applied {
    txn.authorize(Permission::AssignHome)?;
    let home = find_unused(txn, path, |home| Permission::ReadHome(home))?;
    require_not_deleting(&home)?;
    let state = txn.state();
    let owner = state.require::<User>(user)?;
    let template = state.require::<Template>(&home.template)?;
    let name = name.unwrap_or(&home.name).clone();
    if name != home.name {
        require_chosen(&name, "name")?;
    }
    require_free_name(state, owner.id, &name, home.id)?;

    let is_locked = template.settings.forbids_exec;
    let has_new_lock = home.is_locked != is_locked || home.lock_id != template.lock_id();
    let has_snapshots = state
        .saves(&home.id)
        .is_some_and(|saves| !saves.history.snapshots.is_empty());
    if has_new_lock && has_snapshots {
        return Err(Rejection::WrongState(format!(
            "the snapshots of home {} are from before `allowExec` of its template changed, so they could reveal its secrets; \
             export and delete them first",
            home.name
        )));
    }

    // Another lock erases the automatic saves.
    if has_new_lock && has_saves(state, &home) {
        txn.authorize(Permission::EraseSaves)?;
    }

    let reason = format!("{} of {} to {user}", home.name, home.user);
    let has_new_owner = home.user_id != Some(owner.id);
    let home = Home {
        name,
        user: owner.name.clone(),
        user_id: Some(owner.id),
        is_locked,
        is_bound: template.binds_homes(),
        state: HomeState::Persistent,
        lock_id: template.lock_id(),
        lost_owner: None,
        assignment: txn.revision(),
        template_id: template.id,
        ..home
    };
    let home = txn.put_with_reason(EventKind::HomeAssigned, home, &reason);

    if has_new_lock {
        saves::forget_history(txn, home.id);
    }
    // A key that was printed under the former owner or lock must not open later saves.
    if has_new_owner || has_new_lock {
        saves::change_password(txn, home.id);
    }
    Ok(home.into())
}

/// Binds the homes of a template that is about to be deleted. Some may have had no session since it was locked or reserved.
pub(crate) fn bind_all(txn: &mut Txn<'_>, template: &TemplateName) {
    let homes = txn.state().homes().values();
    let unbound: Vec<_> = homes
        .filter(|home| home.template == *template && !home.is_bound)
        .cloned()
        .collect();
    for home in unbound {
        put(
            txn,
            Home {
                is_bound: true,
                ..Home::clone(&home)
            },
        );
    }
}

fn find_unused(
    txn: &Txn<'_>,
    path: &HomePath,
    permission: fn(&Home) -> Permission<'_>,
) -> Result<Home, Rejection> {
    txn.authorize(Permission::ListHomes(Some(&path.user)))?;
    let home = txn.state().find_home(path)?;
    txn.authorize(permission(home))?;
    txn.state().require_recovered(home)?;
    require_unused(txn.state(), home)?;
    discarded::require_measured(txn.state(), home)?;
    Ok(Home::clone(home))
}

/// Records the homes of an agent that the log does not know. Returns their number.
pub(crate) fn report(txn: &mut Txn<'_>, agent: &AgentId, epoch: Epoch, homes: &[ReportedHome]) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let storage = txn
        .state()
        .require_led_by(agent, epoch)?
        .capabilities
        .shared_storage
        .clone();

    // Homes without a record get one, as far as the limits of the agent and of the cluster allow.
    let recorded = txn.state().homes_of_agent(agent);
    let already_unknown = recorded.filter(|home| home.state == HomeState::Unknown).count();
    let room_on_agent = MAX_UNKNOWN_HOMES.saturating_sub(already_unknown);
    let room_in_cluster = MAX_HOMES.saturating_sub(txn.state().homes().len());
    let ids = txn.state().unknown_homes(homes);
    let unknown: Vec<_> = homes
        .iter()
        .filter(|home| ids.contains(&home.id))
        .take(room_on_agent.min(room_in_cluster))
        .collect();
    for home in &unknown {
        let home = Home {
            id: home.id,
            name: HomeName::generated(home.session.as_str(), home.id),
            user: home.user.clone(),
            user_id: None,
            template: home.template.clone(),
            is_locked: false,
            is_bound: false,
            has_changed_template: false,
            files: Files::Created(agent.clone()),
            storage: if home.is_persistent { storage.clone() } else { None },
            session: home.session.clone(),
            state: HomeState::Unknown,
            created_at: txn.now(),
            changed: Revision(0),
            lock_id: None,
            bytes: None,
            former_name: None,
            lost_owner: None,
            assignment: Revision(0),
            template_id: Revision(0),
        };
        put(txn, home);
    }

    // An unknown copy of a saved home may have files that no save has.
    for home in homes {
        if let Some(saves) = txn.state().saves_of_unknown_copy(agent, home) {
            saves::record_unknown_copy(txn, &saves, agent);
        }
    }
    Ok(Outcome::Count(unknown.len() as u64))
}

/// Records the size of a home. Only the agent that has used it last can report that.
pub(crate) fn measured(txn: &mut Txn<'_>, agent: &AgentId, epoch: Epoch, id: HomeId, bytes: u64) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    txn.state().require_led_by(agent, epoch)?;
    let Some(home) = txn
        .state()
        .home(&id)
        .filter(|home| home.files.agent() == Some(agent) && !home.is_temporary())
    else {
        return Ok(Outcome::Stale);
    };
    let mut home = Home::clone(home);
    home.bytes = Some(bytes);
    Ok(put(txn, home).into())
}

/// Ends the retention of a home. One that a session has left behind goes to the trash.
pub(crate) fn expire(txn: &mut Txn<'_>, home: Home) {
    if home.is_trashed() || home.user_id.is_none() {
        remove(txn, home);
    } else {
        discarded::add(txn, home);
    }
}

/// Deletes a home, at once or as soon as an agent can.
pub(crate) fn remove(txn: &mut Txn<'_>, home: Home) -> Arc<Home> {
    let home = release_name(txn, home, HomeState::Deleting);
    remove_saves(txn, &home);

    let agents = agents_with_access(txn.state(), &home);
    if agents.is_empty() {
        // No agent is left to delete the files. An agent that is registered again reports the home as unknown.
        finish_deletion(txn, home.id);
        return home;
    }
    // If none of the agents is connected, `continue_deletions` queues the command later.
    let connected = agents.into_iter().find(|agent| agent.leading().is_some());
    if let Some(agent) = connected.map(|agent| agent.id.clone()) {
        queue_removal(txn, &agent, &home);
    }
    home
}

/// Rejects the deletion of an agent that has persistent, used or unknown homes on its own disk.
pub(crate) fn require_no_homes(state: &State, id: &AgentId) -> Result<(), Rejection> {
    let local_homes = || state.homes_of_agent(id).filter(|home| home.storage.is_none());
    let kept = local_homes()
        .filter(|home| home.state == HomeState::Persistent || state.session_in(home).is_some())
        .count();
    if kept > 0 {
        return Err(Rejection::WrongState(format!(
            "agent {id} has {kept} persistent homes or homes of sleeping sessions; see `regent home list --agent {id}`. \
             A drain, or `regent agent lost`, moves those that are saved: try again once they have moved. Delete those that \
             stay, or leave them behind with `regent agent delete {id} --force`"
        )));
    }

    let set_aside = state
        .saved_homes_on(id)
        .find(|home| home.saves.is_set_aside_on(id));
    if let Some(home) = set_aside {
        return Err(Rejection::WrongState(format!(
            "agent {id} keeps the former folder of home {} (id {}) of {}, because no save has some of its files. Make those \
             readable or delete them, or leave them behind with `regent agent delete {id} --force`: {}",
            home.record.name, home.record.id, home.record.user, home.saves.jobs.errors[id]
        )));
    }

    let unknown = local_homes()
        .filter(|home| home.state == HomeState::Unknown)
        .count();
    if unknown > 0 {
        return Err(Rejection::WrongState(format!(
            "agent {id} has {unknown} unknown homes, which may have no other copy. An admin sees them in \
             `regent home list --agent {id}`, and can assign or delete them. \
             `regent agent delete {id} --force` leaves them behind"
        )));
    }
    Ok(())
}

/// Returns the agents that can reach the files of a home: first its own agent, then all agents with its shared storage.
fn agents_with_access<'a>(state: &'a State, home: &Home) -> Vec<&'a Arc<Agent>> {
    let own = home.files.agent().and_then(|id| state.agent(id));
    let mut agents: Vec<_> = own.into_iter().collect();
    if home.storage.is_some() {
        let all = state.agents().values();
        agents.extend(all.filter(|agent| agent.capabilities.shared_storage == home.storage));
    }
    agents
}

/// Deletes the saves of a home, and its copies on other agents than its own.
fn remove_saves(txn: &mut Txn<'_>, home: &Home) {
    for agent in saves::forget(txn, home.id) {
        queue_removal(txn, &agent, home);
    }
}

/// Handles a deletion that an agent has completed. That agent may have had only an old copy.
pub(crate) fn removed_by(txn: &mut Txn<'_>, id: HomeId, agent: &AgentId) {
    let Some(home) = txn.state().home(&id) else {
        return;
    };
    let had_current_files = home.storage.is_some() || home.files.agent() == Some(agent);
    if !had_current_files {
        return;
    }
    if home.is_discarded() {
        remove_saves(txn, &Home::clone(home));
        txn.remove::<Home>(EventKind::HomeDeleted, &id, "it was empty");
    } else {
        finish_deletion(txn, id);
    }
}

/// Deletes the record of a home after its files are gone.
fn finish_deletion(txn: &mut Txn<'_>, id: HomeId) {
    if txn
        .state()
        .home(&id)
        .is_some_and(|home| home.state == HomeState::Deleting)
    {
        txn.remove::<Home>(EventKind::HomeDeleted, &id, "");
    }
}

/// Continues the deletions that wait for an agent which has connected, or which was deleted. They include those of offline
/// agents with the same storage.
pub(crate) fn continue_deletions(txn: &mut Txn<'_>, agent: &AgentId) {
    let state = txn.state();
    let storage = state
        .agent(agent)
        .and_then(|agent| agent.capabilities.shared_storage.as_ref());
    let mut agents = Vec::new();
    if storage.is_some() {
        for other in state.agents().values() {
            if !other.is_online() && other.capabilities.shared_storage.as_ref() == storage {
                agents.push(&other.id);
            }
        }
    }
    agents.push(agent);

    let homes = agents.into_iter().flat_map(|agent| state.homes_of_agent(agent));
    let waiting: Vec<_> = homes
        .filter(|home| home.state == HomeState::Deleting)
        .cloned()
        .collect();
    for home in waiting {
        remove(txn, Home::clone(&home));
    }
}

/// Moves the deletions in the line of a name behind a stop that was just queued. An agent deletes no home that a program uses,
/// so the deletion and the stop could otherwise wait for each other.
pub(crate) fn defer_removals(txn: &mut Txn<'_>, agent: &AgentId, name: &SessionName) {
    let line = txn.state().commands_named(name);
    let open = line.filter(|command| command.agent == *agent && !command.state.is_final());
    let removals: Vec<_> = open
        .filter(|command| command.action == Action::RemoveHome)
        .cloned()
        .collect();
    for removal in removals {
        let state = commands::cancelled(txn, "queued again behind the stop of an unexpected program");
        let removal = commands::finish(txn, &removal, state);
        commands::delete_if_stray(txn, &removal);
        let again = NewCommand::new(
            commands::derived_id(txn),
            agent.clone(),
            Some(name.clone()),
            Action::RemoveHome,
        );
        commands::queue(txn, again.with(removal.payload.clone()));
    }
}

fn queue_removal(txn: &mut Txn<'_>, agent: &AgentId, home: &Home) {
    let payload = Payload::RemoveHome(home.id);
    // The command is queued under the name of the home's last session, so that it runs after the stop of that session.
    let is_queued = txn
        .state()
        .commands_named(&home.session)
        .any(|command| command.payload == payload && command.agent == *agent && !command.state.is_final());
    if !is_queued {
        let id = commands::derived_id(txn);
        let name = Some(home.session.clone());
        commands::queue(
            txn,
            NewCommand::new(id, agent.clone(), name, Action::RemoveHome).with(payload),
        );
    }
}

/// Keeps all homes of a user who is being deleted for [`ORPHAN_RETENTION_MS`], including the temporary ones.
pub(crate) fn orphan(txn: &mut Txn<'_>, user: &User) {
    let sessions = txn.state().sessions_of_user(&user.name);
    let mut homes: Vec<_> = sessions
        .filter_map(|session| claim::record_of_temporary(txn, session))
        .collect();
    homes.extend(txn.state().homes_of_user(user.id).map(|home| Home::clone(home)));
    homes.retain(|home| home.state != HomeState::Deleting);
    for mut home in homes {
        home.disown();
        if home.is_discarded() {
            put(txn, home);
            continue;
        }
        let state = expiring(txn, ORPHAN_RETENTION_MS);
        release_name(txn, home, state);
    }
}

/// Adapts the homes to a restore. The former cluster may have used any of them since the backup. Returns the sessions whose homes
/// got a new id.
pub(crate) fn restore(txn: &mut Txn<'_>) -> Vec<(Arc<Session>, HomeId)> {
    let mut renumbered = Vec::new();
    for home in txn.state().homes().clone().values() {
        let mut home = Home::clone(home);
        if home.files == Files::None {
            // The home had no files at the backup, but the former cluster may have created some under its id. Use a new id.
            let holder = txn.state().last_session_of(&home).cloned();
            txn.remove_without_event::<Home>(&home.id);
            home.id = txn.next_home_id();
            if home.name.id().is_some() {
                home.name = HomeName::generated(home.name.as_str(), home.id);
            }
            if let Some(session) = holder {
                renumbered.push((session, home.id));
            }
        }
        // The agent may have confirmed the start after the backup, so no later start may create the home again.
        if let Files::Requested(agent) = &home.files {
            home.files = Files::Created(agent.clone());
        }
        home.restart_retention(txn.now());
        txn.put_without_event(home);
    }
    saves::restore(txn);
    renumbered
}

fn expiring(txn: &Txn<'_>, for_ms: u64) -> HomeState {
    let since = txn.now();
    HomeState::Expiring { since, for_ms }
}

/// Sets the state of a home, and frees its name for another one.
fn release_name(txn: &mut Txn<'_>, home: Home, state: HomeState) -> Arc<Home> {
    let name = HomeName::generated(home.name.as_str(), home.id);
    put(txn, Home { name, state, ..home })
}

/// Stores a home if it has changed. A temporary home has no events, so watchers see it as created when it stops being temporary.
fn put(txn: &mut Txn<'_>, home: Home) -> Arc<Home> {
    match txn.state().home(&home.id) {
        Some(old) if **old == home => old.clone(),
        _ if home.is_temporary() => txn.put_without_event(home),
        Some(old) if !old.is_temporary() => txn.put(EventKind::HomeUpdated, home),
        Some(_) | None => txn.put(EventKind::HomeCreated, home),
    }
}

fn require_unused(state: &State, home: &Home) -> Result<(), Rejection> {
    let Some(session) = state.session_in(home) else {
        return Ok(());
    };
    Err(Rejection::HomeInUse {
        home: home.name.clone(),
        session: session.name.clone(),
        is_ending: session.state.is_ending(),
    })
}

fn require_not_deleting(home: &Home) -> Result<(), Rejection> {
    if home.state == HomeState::Deleting {
        return Err(Rejection::WrongState(format!(
            "home {} is being deleted",
            home.name
        )));
    }
    Ok(())
}

fn require_not_trashed(home: &Home) -> Result<(), Rejection> {
    if !home.is_trashed() {
        return Ok(());
    }
    Err(Rejection::WrongState(format!(
        "home {} is in the trash; `regent home undelete` gets it back, and `regent home delete --now` erases it, which needs an admin if it has saves",
        home.name
    )))
}

/// Rejects a new name that only the cluster may choose.
fn require_chosen(name: &HomeName, field: &str) -> Result<(), Rejection> {
    if name.id().is_some() {
        let message = format!("there is no home {name}, and a new name cannot contain `~`");
        return Err(Rejection::invalid(field, message));
    }
    Ok(())
}

/// Rejects a name for the home `id` if another home of the owner has that name.
fn require_free_name(state: &State, owner: UserId, name: &HomeName, id: HomeId) -> Result<(), Rejection> {
    if state.home_named(owner, name).is_some_and(|other| other.id != id) {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Home,
            name: name.to_string(),
        });
    }
    Ok(())
}

/// Rejects one more persistent home if the cluster or the user is at the limit.
fn check_persistent_limits(state: &State, user: &User) -> Result<(), Rejection> {
    let homes = state.homes_of_user(user.id);
    let persistent = homes.filter(|home| home.state == HomeState::Persistent).count();
    check_limits(state, user, persistent, MAX_HOMES_EACH)
}

/// Rejects one more home that a session leaves behind if the cluster or the user is at the limit.
fn check_leftover_limits(state: &State, user: &User) -> Result<(), Rejection> {
    let homes = state.homes_of_user(user.id);
    let counted = homes.filter(|home| !home.is_discarded()).count();
    check_limits(state, user, counted, MAX_SESSIONS_EACH)
}

fn check_limits(state: &State, user: &User, counted: usize, max: usize) -> Result<(), Rejection> {
    check_limit(state.homes().len(), MAX_HOMES, "homes")?;
    if has_limits(user.role) && counted >= max {
        return Err(Rejection::QuotaExceeded(format!(
            "{} has {counted} homes, which is the maximum; `regent home list` shows them, `regent home delete` deletes one",
            user.name
        )));
    }
    Ok(())
}
