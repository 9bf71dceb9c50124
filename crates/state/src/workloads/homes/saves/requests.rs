//! Requests of users about the saves of a home.
//!
//! A request only changes the record, and agents do the work afterwards. Invariant: each one begins with [`authorize`].

use std::sync::Arc;

use regent_types::{AgentId, HomeName, Memory, Revision, SnapshotName};
use serde::{Deserialize, Serialize};

use super::record::{Folder, Save, Saves, SnapshotKind};
use super::snapshots::{self, find, of_kind};
use super::{SavedHome, change};
use crate::limits::{MAX_SNAPSHOTS, MAX_SNAPSHOTS_EACH};
use crate::outcome::Rejection;
use crate::policy::{Permission, confinement, has_limits};
use crate::record::User;
use crate::state::State;
use crate::store::tables::{AnyRecord, EventKind, RecordKind};
use crate::txn::Txn;
use crate::workloads::homes::record::{Files, Home, HomeState};
use crate::workloads::homes::{HomePath, check_persistent_limits, require_chosen, require_not_trashed};

/// Request of a user about the saves of a home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SaveRequest {
    /// Saves the home now, and gives that save a name.
    Save(Option<SnapshotName>),
    /// Deletes a snapshot.
    DeleteSnapshot(SnapshotName),
    /// Replaces the files by those of a snapshot, and restarts the session.
    Revert(SnapshotName),
    /// Creates a home of this name from a snapshot or the restore point.
    Copy(Option<SnapshotName>, HomeName),
    /// Records that the caller reads the saved files or their key, for this purpose.
    Read(String),
    /// Removes the notices about lost and rescued work.
    DismissNotices,
}

impl State {
    /// Returns a home with its saves, or the reason why it has none.
    pub fn require_saved(&self, home: &Home) -> Result<SavedHome, Rejection> {
        self.saved_home(home.id).ok_or_else(|| {
            let agent = home.files.agent().and_then(|id| self.agent(id));
            let why = if agent.is_some_and(|agent| agent.runs_pods()) {
                "it is a claim in Kubernetes; copy its files with `regent session cp`, or ask an operator for a volume snapshot"
            } else if self.stores().next().is_none() {
                "the cluster has no store; an operator can start the nodes with --home-store"
            } else if home.state != HomeState::Persistent || !matches!(home.files, Files::Created(_)) {
                "run a session in it first"
            } else if self
                .save_rules(home)
                .is_none_or(|rules| rules.is_disabled)
            {
                "its template has `save: false`, or was deleted"
            } else {
                "that needs an agent for processes or Docker without --shared-storage"
            };
            Rejection::WrongState(format!("home {} is not saved: {why}", home.name))
        })
    }

    /// Returns a snapshot or the restore point, if its store is online.
    fn require_save(&self, saves: &Saves, name: Option<&SnapshotName>) -> Result<Save, Rejection> {
        let save = saves.select(name)?;
        if !self.is_online(&save.repository) {
            let why = "the stores of this save are offline or lost; operators see the cause in `regent cluster status`";
            return Err(Rejection::WrongState(why.to_owned()));
        }
        Ok(save.clone())
    }
}

/// Returns the home of a request, if the caller may use its saves.
pub(crate) fn authorize(txn: &Txn<'_>, path: &HomePath) -> Result<SavedHome, Rejection> {
    txn.authorize(Permission::ListHomes(Some(&path.user)))?;
    let record = txn.state().find_home(path)?;
    txn.authorize(Permission::ChangeSaves(record))?;
    txn.state().require_recovered(record)?;
    txn.state().require_saved(record)
}

/// Asks for a save, unless the last one has all files. With a name, that save becomes a snapshot.
pub(crate) fn save(
    txn: &mut Txn<'_>,
    home: &SavedHome,
    name: Option<&SnapshotName>,
) -> Result<(), Rejection> {
    let state = txn.state();
    let saves = &home.saves;
    require_savable(saves)?;
    if saves.folder == Folder::Changed {
        require_online(state, saves)?;
    }
    if let Some(name) = name {
        check_new_snapshot(state, require_owner(state, &home.record)?, saves, name)?;
    }

    // If no further save can come, the restore point answers the request at once.
    let current = if saves.is_final() {
        Some(state.require_save(saves, None)?)
    } else {
        None
    };
    change(txn, saves, |txn, saves| {
        saves.requests.names.extend(name.cloned());
        saves.requests.is_lost = false;
        match current {
            Some(save) => snapshots::complete(saves, &save),
            None => ask_for_save(saves, txn.revision()),
        }
    });
    Ok(())
}

/// Deletes a snapshot, or a save of the automatic history.
pub(crate) fn delete_snapshot(
    txn: &mut Txn<'_>,
    home: &SavedHome,
    name: &SnapshotName,
) -> Result<(), Rejection> {
    if find(&home.saves, name)?.kind == SnapshotKind::Automatic {
        txn.authorize(Permission::EraseSaves)?;
        // The thinning of the history has no events, but a request needs one.
        let reason = format!("{} of {}: {name}", home.record.name, home.record.user);
        txn.emit(
            EventKind::HomeSnapshotDeleted,
            AnyRecord::Saves(home.saves.clone()),
            &reason,
        );
    }
    change(txn, &home.saves, |_, saves| {
        saves.history.snapshots.retain(|snapshot| snapshot.name != *name);
        saves.history.automatic.retain(|snapshot| snapshot.name != *name);
    });
    Ok(())
}

pub(crate) fn dismiss_notices(txn: &mut Txn<'_>, home: &SavedHome) {
    if !home.saves.history.notices.is_empty() {
        change(txn, &home.saves, |_, saves| saves.history.notices.clear());
    }
}

/// Returns the save for [`begin_revert`], if the home can be reverted now.
pub(crate) fn check_revert(state: &State, home: &SavedHome, name: &SnapshotName) -> Result<Save, Rejection> {
    require_not_trashed(&home.record)?;
    let saves = &home.saves;
    let save = state.require_save(saves, Some(name))?;
    require_savable(saves)?;
    if revert_overwrites_files(saves) {
        require_online(state, saves)?;
        if saves.history.latest.as_ref().is_some_and(|save| save.is_partial) {
            return Err(Rejection::WrongState(format!(
                "a revert would destroy files that cannot be saved: {}. Delete them or make them readable, and run `regent home \
                 snapshot`; or get the earlier files with `regent home clone`",
                saves.history.skipped
            )));
        }
    }
    Ok(save)
}

/// Asks for a save of the current files, after which `save` replaces them. The caller ends the program.
pub(crate) fn begin_revert(txn: &mut Txn<'_>, saves: &Saves, save: Save) {
    change(txn, saves, |txn, saves| {
        // Only a save that was read back after this request allows overwriting the files.
        if revert_overwrites_files(saves) {
            saves.folder = Folder::Changed;
            saves.jobs.started = txn.revision();
        }
        saves.requests.revert_to = Some(save);
        ask_for_save(saves, txn.revision());
    });
}

fn revert_overwrites_files(saves: &Saves) -> bool {
    saves.writer_has_files() && !saves.is_abandoned
}

/// Creates a home from a snapshot or the restore point.
pub(crate) fn copy(
    txn: &mut Txn<'_>,
    home: &SavedHome,
    snapshot: Option<&SnapshotName>,
    name: &HomeName,
) -> Result<Arc<Home>, Rejection> {
    let state = txn.state();
    let save = state.require_save(&home.saves, snapshot)?;
    let owner = require_owner(state, &home.record)?;
    if let Some(why) = confinement(state, &home.record) {
        return Err(Rejection::Forbidden(why));
    }
    require_chosen(name, "name")?;
    if state.home_named(owner.id, name).is_some() {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Home,
            name: name.to_string(),
        });
    }
    check_persistent_limits(state, owner)?;
    check_disk(state, owner, save.bytes)?;
    let new = Home {
        id: txn.next_home_id(),
        name: name.clone(),
        state: HomeState::Persistent,
        ..Home::clone(&home.record)
    };
    txn.emit(
        EventKind::HomeCopied,
        AnyRecord::Home(home.record.clone()),
        &format!("to {name}"),
    );
    Ok(snapshots::copy(txn, &home.saves, new, save, None))
}

/// Records that the caller reads the saved files or their key. `reader` replaces a writer that is offline.
pub(crate) fn read(
    txn: &mut Txn<'_>,
    home: &SavedHome,
    purpose: &str,
    reader: Option<AgentId>,
) -> Result<(), Rejection> {
    txn.authorize(Permission::ExportHome(&home.record))?;
    txn.emit(
        EventKind::HomeAccessed,
        AnyRecord::Home(home.record.clone()),
        purpose,
    );
    if home.saves.jobs.reader != reader {
        change(txn, &home.saves, |_, saves| saves.jobs.reader = reader);
    }
    Ok(())
}

/// Requests a save. Clears the writer's last error, which would look like the answer to this request.
fn ask_for_save(saves: &mut Saves, revision: Revision) {
    saves.requests.requested = revision;
    saves.jobs.errors.remove(&saves.writer);
}

pub(crate) fn require_owner<'a>(state: &'a State, home: &Home) -> Result<&'a Arc<User>, Rejection> {
    let owner = state
        .user(&home.user)
        .filter(|user| Some(user.id) == home.user_id);
    owner.ok_or_else(|| Rejection::WrongState(format!("home {} has no owner; assign it first", home.name)))
}

fn require_savable(saves: &Saves) -> Result<(), Rejection> {
    if !saves.is_enabled() {
        let why = "the home is no longer saved, because its template had `save: false` at its last start";
        return Err(Rejection::WrongState(why.to_owned()));
    }
    if saves.requests.revert_to.is_some() {
        let why = "the home is being reverted; try again when that has finished";
        return Err(Rejection::WrongState(why.to_owned()));
    }
    Ok(())
}

fn require_online(state: &State, Saves { writer, .. }: &Saves) -> Result<(), Rejection> {
    if state.agent(writer).is_some_and(|agent| agent.is_online()) {
        return Ok(());
    }
    Err(Rejection::WrongState(format!(
        "agent {writer} has the current files, and is offline; try again when it is back, or when the home has moved"
    )))
}

/// Rejects a new snapshot if its name is taken, or if it exceeds a limit.
fn check_new_snapshot(
    state: &State,
    owner: &User,
    saves: &Saves,
    name: &SnapshotName,
) -> Result<(), Rejection> {
    if snapshots::is_name_taken(saves, name) {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Saves,
            name: name.to_string(),
        });
    }
    let count = |saves: &Saves| of_kind(saves, SnapshotKind::Named).count() + saves.requests.names.len();
    let homes = state
        .homes_of_user(owner.id)
        .filter_map(|home| state.saves(&home.id));
    let of_owner: usize = homes.map(|saves| count(saves)).sum();
    let is_owner_at_limit = has_limits(owner.role) && of_owner >= MAX_SNAPSHOTS_EACH;
    if count(saves) >= MAX_SNAPSHOTS || is_owner_at_limit {
        return Err(Rejection::QuotaExceeded(format!(
            "a home can have {MAX_SNAPSHOTS} snapshots, and a user {MAX_SNAPSHOTS_EACH}; `regent home delete NAME@SNAPSHOT` deletes one"
        )));
    }
    Ok(())
}

/// Rejects one more home of this size if it exceeds the disk quota of its owner.
pub(crate) fn check_disk(state: &State, owner: &User, bytes: u64) -> Result<(), Rejection> {
    let total = state.disk_of(owner).saturating_add(bytes);
    let Some(max) = state.quota_of(owner).disk.filter(|max| total > *max) else {
        return Ok(());
    };
    Err(Rejection::QuotaExceeded(format!(
        "the sessions and homes of {} would take {} of {} disk space; delete some first, or ask an admin to erase those in the trash",
        owner.name,
        Memory::rounded(total),
        Memory(max)
    )))
}
