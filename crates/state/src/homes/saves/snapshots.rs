//! Snapshots, which are named saves, and the requests of users about them.
//!
//! A request only changes the record, and agents do the work afterwards. Invariant: a revert overwrites files only after
//! they have become a snapshot.

use std::sync::Arc;

use regent_types::{HomeName, Memory, Revision, SnapshotName, Time};
use serde::{Deserialize, Serialize};

use super::record::{Folder, Save, Saves, Snapshot, SnapshotKind};
use super::{SavedHome, change};
use crate::homes::record::{Files, Home, HomeState};
use crate::homes::{HomePath, check_limits, claim, expiring, put, require_chosen};
use crate::limits::{
    DAILY_SNAPSHOTS, DAY_MS, MAX_RESCUED_SNAPSHOTS, MAX_SNAPSHOTS, MAX_SNAPSHOTS_EACH, RESCUE_RETENTION_MS,
    UNDO_SNAPSHOTS, cut,
};
use crate::outcome::{Applied, Rejection};
use crate::policy::{Permission, has_limits};
use crate::record::User;
use crate::sessions::lifecycle::update;
use crate::sessions::transfers;
use crate::state::State;
use crate::store::tables::{AnyRecord, EventKind, RecordKind};
use crate::store::txn::Txn;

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
}

impl State {
    /// Returns a home with its saves, or the reason why it has none.
    pub fn require_saved(&self, home: &Home) -> Result<SavedHome, Rejection> {
        self.saved_home(home.id, None).ok_or_else(|| {
            let why = if self.stores().next().is_none() {
                "the cluster has no store; an operator can start the nodes with --home-store"
            } else if home.state != HomeState::Persistent || !matches!(home.files, Files::Created(_)) {
                "run a session in it first"
            } else if self
                .save_rules(&home.template)
                .is_none_or(|rules| rules.is_disabled)
            {
                "its template has `save: false`, or was deleted"
            } else {
                "that needs an agent for processes or Docker without --home-storage"
            };
            Rejection::WrongState(format!("home {} is not saved: {why}", home.name))
        })
    }

    /// Returns a snapshot or the restore point, if its store is online.
    fn require_save(&self, saves: &Saves, name: Option<&SnapshotName>) -> Result<Save, Rejection> {
        let save = saves.select(name)?;
        let offline =
            "the store of this save is offline or lost; operators see the cause in `regent cluster status`";
        self.store_of(&save.repository)
            .map(|_| save.clone())
            .ok_or_else(|| Rejection::WrongState(offline.to_owned()))
    }
}

impl Saves {
    /// Returns a snapshot, or else the restore point.
    pub fn select(&self, name: Option<&SnapshotName>) -> Result<&Save, Rejection> {
        let none =
            || Rejection::WrongState("the home has no save yet; `regent home snapshot` makes one".to_owned());
        name.map_or_else(
            || self.restore_point().ok_or_else(none),
            |name| Ok(&find(self, name)?.save),
        )
    }
}

/// Applies a request. Returns the home, or the new one of a copy.
pub(crate) fn request(txn: &mut Txn<'_>, path: &HomePath, request: &SaveRequest) -> Applied {
    txn.authorize(Permission::ListHomes(Some(&path.user)))?;
    let (state, record) = (txn.state(), txn.state().find_home(path)?.clone());
    txn.authorize(Permission::ChangeSaves(&record))?;
    let home = state.require_saved(&record)?;
    let owner = state
        .user(&record.user)
        .filter(|user| Some(user.id) == record.user_id);
    let ownerless = || Rejection::WrongState(format!("home {} has no owner; assign it first", record.name));
    let (saves, revision) = (&home.saves, txn.revision());
    match request {
        SaveRequest::Save(name) => {
            require_savable(state, saves, saves.folder == Folder::Changed)?;
            if let Some(name) = name {
                check_new(state, owner.ok_or_else(ownerless)?, saves, name)?;
            }
            let current = saves
                .is_final()
                .then(|| state.require_save(saves, None))
                .transpose()?;
            change(txn, saves, |_, saves| {
                saves.pending.extend(name.clone());
                saves.optional.is_request_lost = None;
                match current {
                    Some(save) => complete(saves, &save),
                    None => ask_for_save(saves, revision),
                }
            });
        }
        SaveRequest::DeleteSnapshot(name) => {
            find(saves, name)?;
            change(txn, saves, |_, saves| {
                saves.snapshots.retain(|snapshot| snapshot.name != *name);
            });
        }
        SaveRequest::Revert(name) => {
            let save = state.require_save(saves, Some(name))?;
            let needs_writer = saves.writer_has_files() && !saves.is_abandoned;
            require_savable(state, saves, needs_writer)?;
            if let Some(session) = &home.session {
                transfers::stop_for_revert(txn, session, name)?;
            }
            change(txn, saves, |_, saves| {
                // Only a save that was read back after this request allows overwriting the files.
                if needs_writer {
                    (saves.folder, saves.revisions.started) = (Folder::Changed, revision);
                }
                saves.revert_to = Some(save);
                ask_for_save(saves, revision);
            });
            transfers::settle(txn, saves.id);
        }
        SaveRequest::Copy(snapshot, name) => {
            let (save, owner) = (
                state.require_save(saves, snapshot.as_ref())?,
                owner.ok_or_else(ownerless)?,
            );
            require_chosen(name, "name")?;
            if state.home_named(owner.id, name).is_some() {
                return Err(Rejection::AlreadyExists {
                    noun: RecordKind::Home,
                    name: name.to_string(),
                });
            }
            check_limits(state, owner, true)?;
            check_bytes(
                owner,
                "sessions and homes",
                state.disk_of(owner).saturating_add(save.bytes),
            )?;
            let new = Home {
                id: txn.next_home_id(),
                name: name.clone(),
                state: HomeState::Persistent,
                ..Home::clone(&record)
            };
            return Ok(copy(txn, saves, new, save, None).into());
        }
        SaveRequest::Read(purpose) => {
            txn.authorize(Permission::ExportHome(&record))?;
            txn.emit(EventKind::HomeAccessed, AnyRecord::Home(record.clone()), purpose);
        }
    }
    Ok(record.into())
}

/// Clears the last error, so that the next one is the answer.
fn ask_for_save(saves: &mut Saves, revision: Revision) {
    saves.revisions.requested = revision;
    saves.errors.remove(&saves.writer);
}

fn require_savable(state: &State, saves: &Saves, needs_writer: bool) -> Result<(), Rejection> {
    let writer = &saves.writer;
    Err(Rejection::WrongState(if saves.rules.is_disabled {
        "the home is no longer saved, because its template had `save: false` at its last start".to_owned()
    } else if saves.revert_to.is_some() {
        "the home is being reverted; try again when that has finished".to_owned()
    } else if needs_writer && state.agent(writer).is_none_or(|agent| !agent.is_online()) {
        format!(
            "agent {writer} has the current files, and is offline; try again when it is back, or when the home has moved"
        )
    } else {
        return Ok(());
    }))
}

/// Rejects a new snapshot if its name is taken, or if it exceeds a limit.
fn check_new(state: &State, owner: &User, saves: &Saves, name: &SnapshotName) -> Result<(), Rejection> {
    if find(saves, name).is_ok() || saves.pending.contains(name) {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Saves,
            name: name.to_string(),
        });
    }
    let size = |saves: &Saves| saves.latest.as_ref().map_or(0, |save| save.bytes);
    let sizes = |saves: &Saves| -> Vec<u64> {
        let named = of_kind(saves, SnapshotKind::Named).map(|snapshot| snapshot.save.bytes);
        named.chain(saves.pending.iter().map(|_| size(saves))).collect()
    };
    let homes = state
        .homes_of_user(owner.id)
        .filter_map(|home| state.saves(&home.id));
    let all: Vec<_> = homes.flat_map(|saves| sizes(saves)).collect();
    if sizes(saves).len() >= MAX_SNAPSHOTS || (has_limits(owner.role) && all.len() >= MAX_SNAPSHOTS_EACH) {
        return Err(Rejection::QuotaExceeded(format!(
            "a home can have {MAX_SNAPSHOTS} snapshots, and a user {MAX_SNAPSHOTS_EACH}; `regent home delete NAME@SNAPSHOT` deletes one"
        )));
    }
    check_bytes(
        owner,
        "snapshots",
        all.into_iter().fold(size(saves), u64::saturating_add),
    )
}

fn check_bytes(owner: &User, what: &str, bytes: u64) -> Result<(), Rejection> {
    owner
        .quota
        .optional
        .disk
        .filter(|max| bytes > *max)
        .map_or(Ok(()), |max| {
            Err(Rejection::QuotaExceeded(format!(
                "the {what} of {} would take {} of {} disk space; delete some first",
                owner.name,
                Memory::rounded(bytes),
                Memory(max)
            )))
        })
}

fn find<'a>(saves: &'a Saves, name: &SnapshotName) -> Result<&'a Snapshot, Rejection> {
    let found = saves.snapshots.iter().find(|snapshot| snapshot.name == *name);
    found.ok_or_else(|| Rejection::NotFound {
        noun: RecordKind::Saves,
        name: name.to_string(),
    })
}

fn of_kind(saves: &Saves, kind: SnapshotKind) -> impl Iterator<Item = &Snapshot> {
    saves
        .snapshots
        .iter()
        .filter(move |snapshot| snapshot.kind == kind)
}

/// Returns false if an old copy must stay on its machine until the owner has deleted a rescued snapshot.
pub(super) fn has_room_for_rescue(saves: &Saves) -> bool {
    of_kind(saves, SnapshotKind::Rescued).count() < MAX_RESCUED_SNAPSHOTS
}

/// Gives the pending names to a save.
pub(super) fn complete(saves: &mut Saves, save: &Save) {
    let named = saves.pending.drain(..).map(|name| Snapshot {
        name,
        kind: SnapshotKind::Named,
        save: save.clone(),
    });
    saves.snapshots.extend(named);
}

/// Keeps the restore point as a snapshot if the next save is from a later day.
pub(super) fn keep_daily(saves: &mut Saves, next: &Save) {
    let is_replaced =
        |save: &&Save| save.at.0 / DAY_MS < next.at.0 / DAY_MS && (next.is_exact || !save.is_exact);
    if let Some(save) = saves.restore_point().filter(is_replaced).cloned() {
        add(saves, (SnapshotKind::Daily, "daily"), save);
    }
}

/// Replaces the latest save by that of the revert. The writer's files must be saved or abandoned.
pub(crate) fn revert(txn: &mut Txn<'_>, saves: &Saves) {
    change(txn, saves, |txn, saves| {
        if let Some(before) = saves.latest.clone().filter(|_| saves.folder != Folder::Reverted) {
            add(saves, (SnapshotKind::Undo, "before-revert"), before);
        }
        saves.folder = match saves.folder {
            Folder::Saved | Folder::Reverted => Folder::Reverted,
            Folder::Changed | Folder::Missing => Folder::Missing,
        };
        saves.latest = saves.revert_to.take();
        saves.exact = saves.latest.clone().filter(|save| save.is_exact);
        (saves.fell_back_to, saves.revisions.based) = (None, txn.revision());
    });
}

/// Offers files that the home lacks to its owner. A temporary home has no name, so it gets a copy that has one.
pub(super) fn offer(
    txn: &mut Txn<'_>,
    home: &SavedHome,
    saves: &mut Saves,
    label: (SnapshotKind, &str),
    save: Save,
) {
    let session = txn
        .state()
        .session(&home.last_session)
        .filter(|session| session.home.id() == Some(saves.id))
        .cloned();
    let temporary = session
        .as_ref()
        .and_then(|session| claim::record_of_temporary(txn, session));
    // Also for a temporary home, so that the limit of rescues applies.
    let snapshot = add(saves, label, save.clone());
    let place = if let Some(record) = temporary {
        let id = txn.next_home_id();
        let (name, state) = (
            HomeName::generated(record.name.as_str(), id),
            expiring(txn, RESCUE_RETENTION_MS),
        );
        format!(
            "home {}",
            copy(
                txn,
                saves,
                Home {
                    id,
                    name,
                    state,
                    ..record
                },
                save,
                Some(label)
            )
            .name
        )
    } else {
        format!("snapshot {snapshot}")
    };
    if let Some(session) = session.filter(|session| session.state.has_program()) {
        update(txn, &session, |session| {
            let earlier = if session.reason.is_empty() {
                ""
            } else {
                "; before that: "
            };
            let reason = format!(
                "the files of its former machine were rescued as {place}{earlier}{}",
                session.reason
            );
            session.reason = cut(reason).into();
        });
    }
}

/// Adds a snapshot, named with a prefix and the time of its save. Drops the oldest one of a kind that is limited.
fn add(saves: &mut Saves, (kind, prefix): (SnapshotKind, &str), save: Save) -> SnapshotName {
    let time: String = Time::from(save.at)
        .to_string()
        .chars()
        .take_while(|c| *c != '.')
        .filter(|c| !"-:".contains(*c))
        .collect();
    let base = format!("{prefix}-{}", time.replace('T', "-"));
    let numbered = (2..u32::MAX).map(|number| format!("{base}-{number}"));
    let mut names = [base.clone()]
        .into_iter()
        .chain(numbered)
        .flat_map(SnapshotName::new);
    let name = names
        .find(|name| find(saves, name).is_err() && !saves.pending.contains(name))
        .expect("a home has few snapshots");
    let kept = match kind {
        SnapshotKind::Daily => DAILY_SNAPSHOTS,
        SnapshotKind::Undo => UNDO_SNAPSHOTS,
        SnapshotKind::Named | SnapshotKind::Rescued => usize::MAX,
    };
    if of_kind(saves, kind).count() >= kept
        && let Some(oldest) = saves.snapshots.iter().position(|snapshot| snapshot.kind == kind)
    {
        saves.snapshots.remove(oldest);
    }
    saves.snapshots.push(Snapshot {
        name: name.clone(),
        kind,
        save,
    });
    name
}

/// Creates a home that shares a save with another one. An agent then restores it like a home that has lost its files.
fn copy(
    txn: &mut Txn<'_>,
    source: &Saves,
    mut home: Home,
    save: Save,
    label: Option<(SnapshotKind, &str)>,
) -> Arc<Home> {
    (home.created_at, home.optional.bytes) = (txn.now(), Some(save.bytes));
    let home = put(txn, home);
    change(
        txn,
        &Saves::new(home.id, home.session.clone(), source.writer.clone()),
        |_, saves| {
            (saves.folder, saves.is_container, saves.demands) =
                (Folder::Missing, source.is_container, source.demands.clone());
            saves.rules.exclude.clone_from(&source.rules.exclude);
            (saves.latest, saves.exact) = (Some(save.clone()), save.is_exact.then(|| save.clone()));
            if let Some(label) = label {
                add(saves, label, save);
            }
        },
    );
    home
}
