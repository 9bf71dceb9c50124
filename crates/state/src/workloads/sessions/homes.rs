//! Operations on homes that also affect their sessions.
//!
//! `homes` changes the home and returns what has happened. The functions here then stop, start or inform the session.

use std::sync::Arc;

use regent_types::{AgentId, HomeId, SnapshotName};

use super::lifecycle::{self, EndCause};
use super::requests::wrong_state;
use super::{admission, placement, sleep, transfers};
use crate::core::commands;
use crate::limits::cut;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{AfterStop, Session, SessionHome, User};
use crate::state::State;
use crate::txn::Txn;
use crate::workloads::homes::saves::SavedHome;
use crate::workloads::homes::saves::manifests::Manifest;
use crate::workloads::homes::saves::manifests::adoption::{self, Adopted};
use crate::workloads::homes::saves::reports::{self, ReportJob, Reported};
use crate::workloads::homes::saves::requests::{self, SaveRequest};
use crate::workloads::homes::{self, HomePath, claim};

/// Applies the request of a user about saves. Returns the home, or the new one of a copy.
pub(crate) fn request_save(txn: &mut Txn<'_>, path: &HomePath, request: &SaveRequest) -> Applied {
    let home = requests::authorize(txn, path)?;
    match request {
        SaveRequest::Save(name) => requests::save(txn, &home, name.as_ref())?,
        SaveRequest::DeleteSnapshot(name) => requests::delete_snapshot(txn, &home, name)?,
        SaveRequest::DismissNotices => requests::dismiss_notices(txn, &home),
        SaveRequest::Revert(name) => revert(txn, &home, name)?,
        SaveRequest::Read(purpose) => {
            requests::read(txn, &home, purpose, fallback_reader(txn.state(), &home))?;
        }
        SaveRequest::Copy(snapshot, name) => {
            return Ok(requests::copy(txn, &home, snapshot.as_ref(), name)?.into());
        }
    }
    Ok(home.record.into())
}

/// Returns an agent that reads the saves of a home while the writer is offline. Only an agent that could also get the home
/// is chosen.
fn fallback_reader(state: &State, home: &SavedHome) -> Option<AgentId> {
    let is_online = |id: &AgentId| state.agent(id).is_some_and(|agent| agent.is_online());
    if is_online(&home.saves.writer) {
        return None;
    }
    // Keep the current reader while it is online, because a change would break running exports.
    let current = home.saves.jobs.reader.clone().filter(is_online);
    current.or_else(|| placement::choose_for_home(state, home))
}

fn revert(txn: &mut Txn<'_>, home: &SavedHome, snapshot: &SnapshotName) -> Result<(), Rejection> {
    let save = requests::check_revert(txn.state(), home, snapshot)?;
    if let Some(session) = &home.session {
        stop_for_revert(txn, session, snapshot)?;
    }
    requests::begin_revert(txn, &home.saves, save);
    transfers::settle(txn, home.record.id);
    Ok(())
}

/// Ends the program of a session before a revert of its home. The session then waits for its files, or stays asleep.
fn stop_for_revert(txn: &mut Txn<'_>, session: &Session, snapshot: &SnapshotName) -> Result<(), Rejection> {
    if session.state.keeps_program() {
        admission::require_startable(txn.state(), session, session.agent.as_ref())?;
    }
    match session.agent.clone() {
        Some(_) if session.state.is_restoring() => {}
        _ if session.state.sleep().is_some() => {
            let command = commands::derived_id(txn);
            sleep::leave_agent(
                txn,
                session,
                command,
                &format!("stopped for the revert to snapshot {snapshot}"),
            );
        }
        Some(agent) if session.state.is_settled() => {
            let command = commands::derived_id(txn);
            lifecycle::moving(
                txn,
                session,
                agent,
                command,
                AfterStop::Start,
                &format!("restarted for the revert to snapshot {snapshot}"),
            );
        }
        _ => return Err(wrong_state(session, "wait until that has finished")),
    }
    Ok(())
}

/// Moves a home to the trash, and frees its folder if the stores have its files.
pub(crate) fn trash(txn: &mut Txn<'_>, path: &HomePath) -> Applied {
    let home = homes::trash::delete(txn, path)?;
    transfers::settle(txn, home.id);
    Ok(home.into())
}

/// Applies the result of a job, and continues the move that has waited for it. Stale if it changes nothing.
pub(crate) fn report_job(txn: &mut Txn<'_>, op: &ReportJob) -> Applied {
    let outcome = match reports::apply(txn, op)? {
        Reported::Unchanged => Outcome::Stale,
        Reported::Changed => Outcome::Done,
        Reported::Rescued(place) => {
            announce_rescue(txn, op.home, &place);
            Outcome::Done
        }
    };
    transfers::settle(txn, op.home);
    Ok(outcome)
}

/// Tells the owner, in the reason of the session that uses a home, where the files of another copy were rescued to.
fn announce_rescue(txn: &mut Txn<'_>, home: HomeId, place: &str) {
    let Some(session) = txn.state().saved_home(home).and_then(|home| home.session) else {
        return;
    };
    if !session.state.has_program() && !session.state.is_restoring() {
        return;
    }
    let mut reason = format!("the files of another copy of its home were rescued as {place}");
    if !session.reason.is_empty() {
        reason = format!("{reason}; before that: {}", session.reason);
    }
    lifecycle::update(txn, &session, |session| session.reason = cut(reason).into());
}

/// Gives records to the temporary homes on an agent, so that its drain can save them.
pub(super) fn record_for_drain(txn: &mut Txn<'_>, agent: &AgentId) {
    let state = txn.state();
    let sessions = state.sessions_of_agent(agent).chain(state.waiting_sessions());
    let unrecorded: Vec<_> = sessions
        .filter(|session| session.home.unrecorded_on() == Some(agent))
        .cloned()
        .collect();
    for old in unrecorded {
        let mut session = Session::clone(&old);
        claim::record_if_saved(txn, &mut session);
        if session.home != old.home {
            lifecycle::update(txn, &old, |stored| stored.home = session.home);
        }
    }
}

/// Takes the homes from a user who is being deleted. The end of her sessions then deletes no files.
pub(crate) fn orphan(txn: &mut Txn<'_>, user: &User) {
    homes::orphan(txn, user);
    let sessions: Vec<_> = txn.state().sessions_of_user(&user.name).cloned().collect();
    for session in sessions.iter().filter(|session| session.has_temporary_files()) {
        lifecycle::update(txn, session, |session| session.home = SessionHome::Released);
    }
}

/// Adapts the homes to a restore from a backup.
pub(crate) fn restore(txn: &mut Txn<'_>) {
    for (session, home) in homes::restore(txn) {
        lifecycle::update(txn, &session, |session| {
            session.home = SessionHome::Recorded(home);
        });
    }
}

/// Applies a manifest of a former cluster, and lets the session of the home follow it.
pub(crate) fn adopt_manifest(txn: &mut Txn<'_>, manifest: &Manifest) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let session = session_of_manifest(txn.state(), manifest).cloned();
    match (adoption::adopt(txn, manifest), session) {
        (Adopted::Nothing, _) => return Ok(Outcome::Stale),
        (Adopted::Records, Some(session)) => follow_home(txn, &session, manifest.id),
        (Adopted::Snapshots(Some(place)), _) => announce_rescue(txn, manifest.id, &place),
        (Adopted::Records | Adopted::Snapshots(None), _) => {}
    }
    Ok(Outcome::Done)
}

/// Returns the session that has the home which a manifest describes.
fn session_of_manifest<'a>(state: &'a State, manifest: &Manifest) -> Option<&'a Arc<Session>> {
    let name = match state.home(&manifest.id) {
        Some(home) => &home.session,
        // A temporary home may have got its record after the backup, so that only the manifest has that record.
        None => &manifest.records.as_ref()?.home.session,
    };
    state
        .session(name)
        .filter(|session| session.home.id() == Some(manifest.id))
}

/// Adapts a session from a backup to the newer records of its home. The session ends if the home is no longer its own, and is
/// placed again if its agent has only an old copy.
fn follow_home(txn: &mut Txn<'_>, old: &Session, id: HomeId) {
    let mut session = old.clone();
    session.home = SessionHome::Recorded(id);
    if session.home != old.home {
        lifecycle::update(txn, old, |stored| stored.home = SessionHome::Recorded(id));
    }
    if session.state.is_final() {
        return;
    }

    if !claim::is_valid(txn.state(), &session) {
        let reason = "its home was deleted, replaced or assigned anew after the backup from which the cluster was restored";
        lifecycle::end(txn, session, EndCause::Exited { failed: true }, reason);
        return;
    }

    if let Some(agent) = &session.agent
        && !session.state.is_ending()
        && let Some(saves) = txn.state().saves(&id)
        && !saves.is_ready_on(agent)
    {
        let reason = "its home has moved after the backup from which the cluster was restored";
        lifecycle::unassign(txn, session, reason);
    }
}
