//! Decides whether a session leaves a lost machine by itself. `hosts` acts on that.

use crate::record::{HostLostPolicy, Session, Sleep};
use crate::state::State;
use crate::workloads::homes::saves::SavedHome;

/// Returns true if a session does not wait for the unsaved changes on a lost machine, wherever the session is by now.
pub(super) fn gives_up_changes(state: &State, session: &Session) -> bool {
    session.options.is_movable() || is_restored_automatically(state, session)
}

/// Returns true if a session [may be restored](may_be_restored), and a store has that save whole.
pub(super) fn is_restored_automatically(state: &State, session: &Session) -> bool {
    let has_whole_save = |home: SavedHome| {
        home.saves
            .restore_point()
            .is_some_and(|save| state.is_intact(save))
    };
    may_be_restored(state, session) && restorable_home(state, session).is_some_and(has_whole_save)
}

/// Returns true if a session has `onHostLost: restore`, and its last save lacks only the most recent changes.
pub(crate) fn may_be_restored(state: &State, session: &Session) -> bool {
    let options = &session.options;
    if options.on_host_lost != Some(HostLostPolicy::Restore)
        || options.is_exclusive()
        || session.state.is_final()
        || may_write_to_folder(session)
    {
        return false;
    }
    let Some(SavedHome { saves, .. }) = restorable_home(state, session) else {
        return false;
    };
    !saves.is_behind() && saves.restore_point().is_some()
}

/// Returns true if the session moves although its agent has not confirmed the end of its program.
pub(super) fn may_move_without_stop(state: &State, session: &Session) -> bool {
    // A session that waits for its files has not started on this agent.
    if session.state.is_restoring() {
        return true;
    }
    let options = &session.options;
    if !options.is_movable() || session.state.is_ending() || may_write_to_folder(session) {
        return false;
    }
    // Two copies must not write to one persistent folder. An exclusive session never has two, and a saved home is restored
    // into another folder.
    options.is_exclusive() || !options.has_persistent_home() || restorable_home(state, session).is_some()
}

/// Returns true if the session could still write to a shared folder on a machine that is only cut off.
pub(super) fn may_write_to_folder(session: &Session) -> bool {
    let has_ended = session.agent.is_none() || session.state.sleep() == Some(Sleep::Stopped);
    !session.options.writable_folders.is_empty() && !session.options.is_exclusive() && !has_ended
}

/// Returns the home of a session if saves are enabled and at least one exists.
pub(super) fn restorable_home(state: &State, session: &Session) -> Option<SavedHome> {
    let home = state.saved_home(session.home.id()?)?;
    (home.saves.history.latest.is_some() && home.saves.is_enabled()).then_some(home)
}
