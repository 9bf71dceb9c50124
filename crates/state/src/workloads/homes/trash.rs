//! The trash, in which a deleted home stays for seven days. `discarded` has the further rules for temporary ones.
//!
//! It keeps its id, its owner, its lock and its saves, and its name is free. Invariant: its folder is deleted only if its last save
//! has all files and survives the loss of a machine.

use std::sync::Arc;

use regent_types::HomeName;

use super::record::{Files, Home, HomeState};
use super::saves::requests::{check_disk, require_owner};
use super::{
    HomePath, check_persistent_limits, discarded, find_unused, has_saves, remove, require_chosen,
    require_free_name, require_not_trashed,
};
use crate::limits::MAX_HOMES_EACH;
use crate::outcome::{Applied, Rejection};
use crate::policy::Permission;
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

impl State {
    /// Returns true if a home is in the trash, and only the stores have its files.
    pub fn is_only_in_stores(&self, home: &Home) -> bool {
        home.is_trashed()
            && self
                .saves(&home.id)
                .is_some_and(|saves| !saves.writer_has_files())
    }
}

/// Moves a home to the trash. One without files is deleted, and so is one without an owner and saves. Rejects a home that is in the
/// trash already, and a saved one without an owner.
pub(crate) fn delete(txn: &mut Txn<'_>, path: &HomePath) -> Result<Arc<Home>, Rejection> {
    let mut home = find_unused(txn, path, |home| Permission::DeleteHome(home))?;
    require_not_trashed(&home)?;
    let is_persistent = home.state == HomeState::Persistent && home.files != Files::None;
    if !is_persistent && !has_saves(txn.state(), &home) {
        let is_left_behind = matches!(home.state, HomeState::Expiring { .. }) && home.user_id.is_some();
        if is_left_behind {
            return Ok(discarded::add(txn, home));
        }
        return Ok(remove(txn, home));
    }
    if home.user_id.is_none() {
        return Err(Rejection::WrongState(format!(
            "home {} has no owner, so it cannot go to the trash; `regent home delete --now` erases it with all its saves",
            home.name
        )));
    }
    let own = home
        .user_id
        .into_iter()
        .flat_map(|user| txn.state().homes_of_user(user));
    let trashed = own
        .filter(|other| other.is_trashed() && !other.is_discarded())
        .count();
    if txn.has_limits() && trashed >= MAX_HOMES_EACH {
        return Err(Rejection::QuotaExceeded(format!(
            "the trash of {} has {MAX_HOMES_EACH} homes, which is the maximum; wait until one expires, or ask an admin to erase one",
            home.user
        )));
    }
    home.move_to_trash(txn.now());
    Ok(txn.put(EventKind::HomeTrashed, home))
}

/// Takes a home out of the trash as a persistent one: under a new name, its former one, or that of its session.
pub(crate) fn undelete(txn: &mut Txn<'_>, path: &HomePath, new_name: Option<&HomeName>) -> Applied {
    txn.authorize(Permission::ListHomes(Some(&path.user)))?;
    let state = txn.state();
    let found = match last_trashed(state, path) {
        Some(home) => home,
        None => state.find_home(path)?,
    };
    let mut home = Home::clone(found);
    txn.authorize(Permission::DeleteHome(&home))?;
    state.require_recovered(&home)?;
    if !home.is_trashed() {
        return Err(Rejection::WrongState(format!(
            "home {} is not in the trash",
            home.name
        )));
    }

    discarded::require_measured(state, &home)?;

    let owner = require_owner(state, &home)?;
    check_persistent_limits(state, owner)?;
    if state.is_only_in_stores(&home) || home.is_discarded() {
        check_disk(state, owner, home.bytes.unwrap_or_default())?;
    }
    if let Some(name) = new_name {
        require_chosen(name, "name")?;
    }
    home.name = new_name
        .cloned()
        .or_else(|| name_before(&home))
        .unwrap_or(home.name);
    home.former_name = None;
    require_free_name(state, owner.id, &home.name, home.id)?;
    home.state = HomeState::Persistent;
    Ok(txn.put(EventKind::HomeUndeleted, home).into())
}

/// Returns the home that was last deleted under a name. A persistent one comes before that of a session with this name.
fn last_trashed<'a>(state: &'a State, path: &HomePath) -> Option<&'a Arc<Home>> {
    let homes = state.homes_of_user(state.user(&path.user)?.id);
    homes
        .filter(|home| home.is_trashed() && name_before(home).as_ref() == Some(&path.name))
        .max_by_key(|home| (!home.is_discarded(), home.kept_until(), home.id))
}

/// Returns the name by which its owner has known a home that is in the trash.
fn name_before(home: &Home) -> Option<HomeName> {
    let of_session = || HomeName::new(home.session.as_str()).ok();
    home.former_name.clone().or_else(of_session)
}
