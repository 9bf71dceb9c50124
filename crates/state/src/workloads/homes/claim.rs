//! Gives homes to sessions, and takes them back.
//!
//! A request first selects a [`Claim`], which checks everything and changes nothing, and then [`take`]s it. A start learns
//! from [`for_start`] whether its home is new, and [`advance`] records what its agent did.

use std::sync::Arc;

use regent_types::{AgentId, HomeId, HomeName, Revision, SessionName};

use super::record::{Files, Home, HomeState, SessionHome};
use super::{
    check_leftover_limits, check_persistent_limits, discarded, expiring, put, release_name, remove,
    remove_saves, require_chosen, require_not_deleting, require_not_trashed, require_unused,
};
use crate::faults::{self, HomeFault};
use crate::limits::ENDED_RETENTION_MS;
use crate::outcome::Rejection;
use crate::record::{Agent, Payload, Saves, Session, Template, User};
use crate::state::State;
use crate::txn::Txn;

/// Home that a session is about to get.
#[derive(Debug, Clone)]
pub(crate) enum Claim {
    /// A new home, which is persistent if the session names one.
    New,
    /// A home without a record: that of the session itself, or of an ended one with the same name.
    Temporary(HomeId, Files),
    Recorded(Home),
}

/// Place of files that a session needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) agent: &'a AgentId,
    pub(crate) storage: Option<&'a str>,
    /// False if the agent never confirmed the files. A session then only prefers the place.
    pub(crate) is_binding: bool,
}

impl Place<'_> {
    /// Returns true if sessions on this agent find the files.
    pub(crate) fn includes(&self, agent: &Agent) -> bool {
        // The start was not confirmed, but its program may run. So no other agent may create the same home.
        if !self.is_binding {
            return agent.id == *self.agent;
        }
        match self.storage {
            Some(storage) => agent.capabilities.shared_storage.as_deref() == Some(storage),
            None => agent.id == *self.agent,
        }
    }
}

impl Claim {
    /// Returns the home that a session has. That is a new one if its persistent home was deleted or given to another user.
    pub(crate) fn of(state: &State, session: &Session) -> Self {
        match &session.home {
            SessionHome::Temporary(id, files) => Self::Temporary(*id, files.clone()),
            SessionHome::Recorded(id) => state
                .home(id)
                .filter(|home| {
                    home.user_id == Some(session.user_id)
                        && home.state != HomeState::Deleting
                        && !home.is_trashed()
                })
                .map_or(Self::New, |home| Self::Recorded(Home::clone(home))),
            SessionHome::Released => Self::New,
        }
    }

    /// Returns the place of the files, or `None` if they exist nowhere.
    pub(crate) fn place(&self) -> Option<Place<'_>> {
        let (files, storage) = match self {
            Self::New => return None,
            Self::Recorded(_) if faults::breaks(HomeFault::PlacedAnywhere) => return None,
            Self::Temporary(_, files) => (files, None),
            Self::Recorded(home) => (&home.files, home.storage.as_deref()),
        };
        Some(Place {
            agent: files.agent()?,
            storage,
            is_binding: matches!(files, Files::Created(_)),
        })
    }

    /// Returns the saves of the home if it can move with them.
    pub(crate) fn saves(&self, state: &State) -> Option<Arc<Saves>> {
        match self {
            Self::New | Self::Temporary(..) => None,
            Self::Recorded(home) => state.saves_of(home).filter(|saves| saves.is_enabled()),
        }
    }

    /// Returns true if other agents can get the files: from saves, or on shared storage.
    pub(crate) fn can_follow(&self, state: &State) -> bool {
        self.saves(state).is_some() || self.place().is_some_and(|place| place.storage.is_some())
    }

    /// Returns the id of a home that has a record.
    pub(crate) fn recorded_id(&self) -> Option<HomeId> {
        match self {
            Self::Recorded(home) => Some(home.id),
            Self::New | Self::Temporary(..) => None,
        }
    }
}

/// Selects the home of a new session. `replaced` is the ended session of the same owner and name.
pub(crate) fn select(
    state: &State,
    session: &Session,
    owner: &User,
    replaced: Option<&Session>,
) -> Result<Claim, Rejection> {
    if let Some(ended) = replaced.filter(|ended| ended.has_temporary_files()) {
        return select_from_ended(state, session, ended);
    }
    let Some(name) = &session.options.home else {
        return Ok(Claim::New);
    };
    let Some(home) = state.home_named(owner.id, name) else {
        require_chosen(name, "home")?;
        check_persistent_limits(state, owner)?;
        return Ok(Claim::New);
    };
    // `take` makes the home persistent, so it begins to count against the limit.
    if home.state != HomeState::Persistent {
        check_persistent_limits(state, owner)?;
    }
    check_usable(state, home, session)?;
    Ok(Claim::Recorded(Home::clone(home)))
}

/// Selects the temporary home of the ended session that `session` replaces. Rejects a session that cannot use those files.
fn select_from_ended(state: &State, session: &Session, ended: &Session) -> Result<Claim, Rejection> {
    let still_has = |files: &str| {
        Rejection::SessionExists(format!(
            "the ended session {} still has {files}; choose another name, restart it, or delete it with its files",
            ended.name
        ))
    };
    let is_same = ended.template == session.template && session.options.may_take_files_of(&ended.options);
    if !is_same && !faults::breaks(HomeFault::TakenOverByName) {
        let files = format!("files of template {} as it was then", ended.template);
        return Err(still_has(&files));
    }
    if session.options.has_persistent_home() {
        return Err(still_has("a temporary home"));
    }
    let claim = Claim::of(state, ended);
    // A restore may have made the home persistent, so that other sessions can use it.
    if let Claim::Recorded(home) = &claim
        && !home.is_temporary()
    {
        check_usable(state, home, session)?;
    }
    Ok(claim)
}

/// Selects the home for the restart of a session. `is_empty` is the request's `--empty-home`.
pub(crate) fn select_again(state: &State, session: &Session, is_empty: bool) -> Result<Claim, Rejection> {
    let claim = Claim::of(state, session);
    // If the session no longer uses its home, the home may have another session or another lock by now.
    if let Claim::Recorded(home) = &claim
        && !home.is_temporary()
        && state
            .session_in(home)
            .is_none_or(|holder| holder.id != session.id)
    {
        check_usable(state, home, session)?;
    }

    if is_empty {
        check_replaceable(state, session, &claim)?;
        return Ok(Claim::New);
    }
    if let (Claim::New, Some(name)) = (&claim, &session.options.home) {
        return Err(Rejection::WrongState(format!(
            "home {name} of session {} was deleted or assigned to another user; restart it with an empty home",
            session.name
        )));
    }
    Ok(claim)
}

/// Rejects a restart with an empty home if the session cannot leave its `current` home behind.
fn check_replaceable(state: &State, session: &Session, current: &Claim) -> Result<(), Rejection> {
    if let Claim::Recorded(home) = current {
        state.require_recovered(home)?;
    }

    if let Some(place) = current.place() {
        let is_live = !session.state.is_final();
        let agent = state.agent(place.agent);
        // An agent of StreamSpace would find the old volume again, by the name of the session.
        let keeps_volume =
            agent.is_some_and(|agent| agent.is_streamspace() && (is_live || agent.is_online()));
        // On shared storage, the old program may go on writing.
        let may_still_write = is_live && place.storage.is_some();
        if keeps_volume || may_still_write {
            return Err(Rejection::WrongState(format!(
                "session {} cannot change its home on agent {}; delete it, and create a session with another home",
                session.name, place.agent
            )));
        }
    }

    let Some(owner) = state.owner_of(session) else {
        return Ok(());
    };
    if session.options.home.is_some() {
        check_persistent_limits(state, owner)
    } else {
        check_leftover_limits(state, owner)
    }
}

fn check_usable(state: &State, home: &Home, session: &Session) -> Result<(), Rejection> {
    require_not_deleting(home)?;
    require_not_trashed(home)?;
    if home.template == session.template {
        check_same_template(state, home, session)?;
    } else {
        check_other_template(state, home, session)?;
    }
    require_unused(state, home)
}

fn check_other_template(state: &State, home: &Home, session: &Session) -> Result<(), Rejection> {
    let name = &home.name;
    if state.is_bound(home) {
        return Err(Rejection::WrongState(format!(
            "home {name} belongs to template {}, which is or was locked, reserved or `restricted`; choose another home",
            home.template
        )));
    }
    // Files that a user has prepared could run her programs beside the secrets of the template.
    if !state.allows_exec(session) {
        return Err(Rejection::WrongState(format!(
            "template {} has `allowExec: false`, so it cannot use home {name} of another template; choose another home",
            session.template
        )));
    }
    Ok(())
}

fn check_same_template(state: &State, home: &Home, session: &Session) -> Result<(), Rejection> {
    let name = &home.name;
    let template = &home.template;
    // Secrets must not leave a locked template, and files that a user has prepared must not enter one.
    if !has_lock_of(home, session) {
        return Err(Rejection::WrongState(format!(
            "template {template} has changed `allowExec`, or was created anew, since it got home {name}; choose another home \
             with --home, or ask an operator to run `regent home assign`"
        )));
    }
    if !has_binding_of(home, session) {
        return Err(Rejection::WrongState(format!(
            "home {name} belongs to a deleted template {template}, which was reserved or `restricted`; choose another home \
             with --home, or ask an operator to run `regent home assign`"
        )));
    }
    // An ended session must not bring back the wider network of an earlier version.
    let is_current = state
        .template(template)
        .is_some_and(|now| now.version == session.options.template_version);
    if home.is_bound && home.session != session.name && !is_current {
        return Err(Rejection::WrongState(format!(
            "another session has used home {name}, and template {template} has changed; update the session"
        )));
    }
    Ok(())
}

impl State {
    /// Returns the template of a home. A later one of the same name is not that of a bound home.
    pub(crate) fn template_of_home(&self, home: &Home) -> Option<&Arc<Template>> {
        self.template(&home.template)
            .filter(|template| !home.is_bound || template.id == home.template_id)
    }

    /// Returns true if only its own template can use a home.
    pub fn is_bound(&self, home: &Home) -> bool {
        home.is_bound
            || self
                .template(&home.template)
                .is_some_and(|template| template.binds_homes())
    }
}

/// Returns true if the recorded home of a session still has its owner, its template and its lock, and is not due for deletion.
pub(crate) fn is_valid(state: &State, session: &Session) -> bool {
    let Claim::Recorded(home) = Claim::of(state, session) else {
        return false;
    };
    let has_template = home.template == session.template && has_binding_of(&home, session);
    has_template && has_lock_of(&home, session) && home.kept_until().is_none()
}

/// Returns false if a home is bound to another template with the name of the session's.
fn has_binding_of(home: &Home, session: &Session) -> bool {
    !home.is_bound || home.template_id == session.options.template_id
}

fn has_lock_of(home: &Home, session: &Session) -> bool {
    home.is_locked == is_locked(session) && home.lock_id == session.options.lock_id
}

fn is_locked(session: &Session) -> bool {
    session.options.forbids_exec
}

/// Gives a session the home that was selected for it. A home that it had before is left behind.
pub(crate) fn take(txn: &mut Txn<'_>, session: &mut Session, claim: Claim) {
    session.home = match claim {
        Claim::Temporary(id, files) => SessionHome::Temporary(id, files),
        Claim::Recorded(mut home) => {
            home.session = session.name.clone();
            home.has_changed_template |= home.template != session.template;
            home.template = session.template.clone();
            home.template_id = session.options.template_id;
            if session.options.binds_home && !home.is_bound {
                home.is_bound = true;
                // A cluster that is restored from an earlier backup must not open these files to other templates.
                home.assignment = txn.revision();
            }
            if !home.is_temporary() {
                home.state = HomeState::Persistent;
            }
            SessionHome::Recorded(put(txn, home).id)
        }
        Claim::New => {
            leave(txn, session);
            create(txn, session)
        }
    };
}

/// Creates a home without files. It is persistent if the session names a home.
fn create(txn: &mut Txn<'_>, session: &Session) -> SessionHome {
    let id = txn.next_home_id();
    let Some(name) = &session.options.home else {
        return SessionHome::Temporary(id, Files::None);
    };
    let is_free = name.id().is_none() && txn.state().home_named(session.user_id, name).is_none();
    let name = if is_free {
        name.clone()
    } else {
        HomeName::generated(name.as_str(), id)
    };
    let home = record(txn, session, id, name, Files::None);
    SessionHome::Recorded(put(txn, home).id)
}

/// Keeps the files of a session that continues without them. Those that were persistent remain so, under another name.
fn leave(txn: &mut Txn<'_>, session: &Session) {
    let home = match Claim::of(txn.state(), session) {
        Claim::Recorded(home) => Some(home),
        Claim::New | Claim::Temporary(..) => record_of_temporary(txn, session),
    };
    let is_persistent =
        |home: &Home| session.options.has_persistent_home() || home.state == HomeState::Persistent;
    match home {
        None => {}
        Some(home) if home.files == Files::None => drop(remove(txn, home)),
        Some(home) if is_persistent(&home) && matches!(home.files, Files::Created(_)) => {
            release_name(txn, home, HomeState::Persistent);
        }
        Some(home) => {
            let state = expiring(txn, ENDED_RETENTION_MS);
            release_name(txn, home, state);
        }
    }
}

/// Returns the home for a start on this agent. Placement has decided whether the session may leave its files behind; if it
/// does, this also returns a sentence for its owner.
pub(crate) fn for_start(
    txn: &mut Txn<'_>,
    session: &mut Session,
    agent: &AgentId,
) -> (Payload, Option<String>) {
    let state = txn.state();
    let claim = Claim::of(state, session);
    let home_id = |session: &Session| session.home.id().unwrap_or_default();

    let Some(place) = claim.place() else {
        // The log knows no files. After a restore, the former cluster may have created some under this id, so use a new id.
        if matches!(claim, Claim::Temporary(id, _) if state.predates_restore(id)) {
            take(txn, session, Claim::New);
        }
        return (Payload::CreateHome(home_id(session)), None);
    };
    let is_here = state.agent(agent).is_some_and(|agent| place.includes(agent));

    // No agent has confirmed the files. No user has seen them either, so leaving them behind needs no note.
    if !place.is_binding {
        if !is_here {
            take(txn, session, Claim::New);
        }
        return (Payload::CreateHome(home_id(session)), None);
    }

    // If a persistent home is not here, the agent has changed its storage. The start fails unless it still finds the files.
    if is_here || session.options.has_persistent_home() {
        return (Payload::UseHome(home_id(session)), None);
    }

    // The session leaves its temporary home on another agent.
    let note = session.home.id().map(|id| {
        let left = HomeName::generated(base_name(session), id);
        format!(
            "with an empty home; agent {} keeps its previous files for 24 hours, as home {left}",
            place.agent
        )
    });
    take(txn, session, Claim::New);
    (Payload::CreateHome(home_id(session)), note)
}

fn base_name(session: &Session) -> &str {
    let home = session.options.home.as_ref();
    home.map_or(session.name.as_str(), HomeName::as_str)
}

/// Records that the start of a session was sent, or that its agent has the files.
pub(crate) fn advance(txn: &mut Txn<'_>, session: &mut Session, files: Files) {
    // Confirmed files never become unconfirmed, because a start could then create the home again.
    let is_progress = |old: &Files| !matches!(old, Files::Created(_)) || matches!(files, Files::Created(_));
    match Claim::of(txn.state(), session) {
        Claim::Temporary(id, old) if is_progress(&old) => session.home = SessionHome::Temporary(id, files),
        Claim::Recorded(mut home) if is_progress(&home.files) => {
            if home.files == Files::None {
                let agent = files.agent().and_then(|id| txn.state().agent(id));
                home.storage = agent.and_then(|agent| agent.capabilities.shared_storage.clone());
            }
            put(txn, Home { files, ..home });
        }
        Claim::New | Claim::Temporary(..) | Claim::Recorded(_) => {}
    }
    record_if_saved(txn, session);
}

/// Gives a temporary home a record if it may be saved: its session is movable, or its agent is being drained.
pub(crate) fn record_if_saved(txn: &mut Txn<'_>, session: &mut Session) {
    let SessionHome::Temporary(_, Files::Created(agent)) = &session.home else {
        return;
    };
    let is_drained = txn.state().agent(agent).is_some_and(|agent| agent.is_draining());
    if is_drained || session.options.is_movable() {
        record_temporary(txn, session);
    }
}

/// Gives a temporary home a record, if an agent may have files of it.
pub(crate) fn record_temporary(txn: &mut Txn<'_>, session: &mut Session) {
    if session.home.unrecorded_on().is_some()
        && let Some(home) = record_of_temporary(txn, session)
    {
        session.home = SessionHome::Recorded(put(txn, home).id);
    }
}

/// Returns the payload of the stop command that deletes a session.
pub(crate) fn for_deletion(state: &State, session: &Session) -> Payload {
    if faults::breaks(HomeFault::DeletedByName)
        && let Some(home) = state.homes().values().find(|home| home.session == session.name)
    {
        return Payload::RemoveHome(home.id);
    }
    let (id, files) = match Claim::of(state, session) {
        Claim::Temporary(id, files) => (id, files),
        Claim::Recorded(home) if home.is_temporary() => (home.id, home.files),
        Claim::New | Claim::Recorded(_) => return Payload::None,
    };
    if files.agent() != session.agent.as_ref() {
        return Payload::None;
    }
    if !goes_to_trash(state, session, &files) {
        return Payload::RemoveHome(id);
    }
    // An empty folder says nothing about the files in its saves.
    if state.saves(&id).is_some() || state.feature_level() < 3 {
        return Payload::None;
    }
    Payload::MeasureHome(id)
}

/// Returns true if the temporary home of a session is kept after the session, and false if it is erased with it.
fn goes_to_trash(state: &State, session: &Session, files: &Files) -> bool {
    // No user has seen unconfirmed files, and an agent of `StreamSpace` keeps none.
    let Files::Created(agent) = files else {
        return false;
    };
    if state.agent(agent).is_some_and(|agent| agent.is_streamspace()) {
        return false;
    }
    let chosen = session.options.chosen.persistent_home;
    chosen.or_else(|| session.manifest.spec().persistent_home) != Some(false)
}

/// Takes the home from a session that is deleted or has expired. A temporary one goes to the trash, or is erased. `done` is the
/// payload of the stop command that its agent has completed.
pub(crate) fn release(txn: &mut Txn<'_>, session: &mut Session, done: &Payload) {
    match record_of_temporary(txn, session) {
        Some(home) if *done == Payload::RemoveHome(home.id) => {
            remove_saves(txn, &home);
            txn.remove_without_event::<Home>(&home.id);
        }
        Some(home) if goes_to_trash(txn.state(), session, &home.files) => drop(discarded::add(txn, home)),
        Some(home) => drop(remove(txn, home)),
        None => {}
    }
    // An exclusive program that may still run keeps other sessions from its persistent home.
    let keeps_home = session.options.has_persistent_home() && txn.state().lease_of_copy(session).is_some();
    if !keeps_home {
        session.home = SessionHome::Released;
    }
}

/// Returns a record for the temporary home of a session, if an agent may have files of it.
pub(super) fn record_of_temporary(txn: &Txn<'_>, session: &Session) -> Option<Home> {
    match Claim::of(txn.state(), session) {
        Claim::New | Claim::Temporary(_, Files::None) => None,
        Claim::Recorded(home) => home.is_temporary().then_some(home),
        Claim::Temporary(id, files) => {
            let name = HomeName::generated(session.name.as_str(), id);
            Some(Home {
                state: HomeState::Temporary,
                ..record(txn, session, id, name, files)
            })
        }
    }
}

fn record(txn: &Txn<'_>, session: &Session, id: HomeId, name: HomeName, files: Files) -> Home {
    Home {
        id,
        name,
        user: session.user.clone(),
        user_id: Some(session.user_id),
        template: session.template.clone(),
        is_locked: is_locked(session),
        is_bound: session.options.binds_home,
        has_changed_template: false,
        files,
        storage: None,
        session: session.name.clone(),
        state: HomeState::Persistent,
        created_at: txn.now(),
        changed: Revision(0),
        lock_id: session.options.lock_id,
        bytes: None,
        former_name: None,
        lost_owner: None,
        assignment: Revision(0),
        template_id: session.options.template_id,
    }
}

/// Returns the session name under which an agent of StreamSpace keeps a home.
pub(crate) fn name_on_streamspace(state: &State, home: &Home) -> Option<SessionName> {
    let agent = state.agent(home.files.agent()?)?;
    agent.is_streamspace().then(|| home.session.clone())
}
