//! Snapshots, which are saves with a name, and the homes that are made from them.
//!
//! Invariant: a revert overwrites files only after they have become a snapshot.

use std::sync::Arc;

use regent_types::{HomeName, SnapshotName, Time};

use super::change;
use super::record::{Folder, Save, Saves, Snapshot, SnapshotKind};
use crate::faults::{self, HomeFault};
use crate::limits::{MAX_RESCUED_SNAPSHOTS, RESCUE_RETENTION_MS, UNDO_SNAPSHOTS};
use crate::outcome::Rejection;
use crate::store::tables::RecordKind;
use crate::txn::Txn;
use crate::workloads::homes::record::Home;
use crate::workloads::homes::{expiring, put};

/// Reason for a snapshot that no user has requested. Decides its kind and the beginning of its name.
#[derive(Clone, Copy)]
pub(super) enum Label {
    /// Files that a revert replaces.
    BeforeRevert,
    /// Latest save of a home that fell back to an earlier, exact save.
    Inexact,
    /// Last exact save of a home that fell back to a later, inexact save.
    Exact,
    /// Latest save of a home that fell back to an earlier save, because stores are lost.
    Lost,
    /// Files from an agent or a store that has returned.
    Rescued,
}

impl Label {
    fn kind(self) -> SnapshotKind {
        match self {
            Self::BeforeRevert | Self::Inexact | Self::Exact | Self::Lost => SnapshotKind::Undo,
            Self::Rescued => SnapshotKind::Rescued,
        }
    }

    pub(super) fn prefix(self) -> &'static str {
        match self {
            Self::BeforeRevert => "before-revert",
            Self::Inexact => "inexact",
            Self::Exact => "exact",
            Self::Lost => "lost",
            Self::Rescued => "rescued",
        }
    }
}

impl Saves {
    /// Returns a snapshot, or else the restore point.
    pub fn select(&self, name: Option<&SnapshotName>) -> Result<&Save, Rejection> {
        if let Some(name) = name {
            return Ok(&find(self, name)?.save);
        }
        self.restore_point().ok_or_else(|| {
            Rejection::WrongState("the home has no save yet; `regent home snapshot` makes one".to_owned())
        })
    }
}

pub(super) fn find<'a>(saves: &'a Saves, name: &SnapshotName) -> Result<&'a Snapshot, Rejection> {
    let found = saves.history.named().find(|snapshot| snapshot.name == *name);
    found.ok_or_else(|| Rejection::NotFound {
        noun: RecordKind::Saves,
        name: name.to_string(),
    })
}

/// Returns true if a snapshot has this name, or a requested save is about to get it.
pub(super) fn is_name_taken(saves: &Saves, name: &SnapshotName) -> bool {
    find(saves, name).is_ok() || saves.requests.names.contains(name)
}

pub(super) fn of_kind(saves: &Saves, kind: SnapshotKind) -> impl Iterator<Item = &Snapshot> {
    saves
        .history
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
    let named = saves.requests.names.drain(..).map(|name| Snapshot {
        name,
        kind: SnapshotKind::Named,
        save: save.clone(),
    });
    saves.history.snapshots.extend(named);
}

/// Replaces the latest save by that of the revert. The writer's files must be saved or abandoned.
pub(crate) fn revert(txn: &mut Txn<'_>, saves: &Saves) {
    change(txn, saves, |txn, saves| {
        // If an earlier revert was not restored yet, that revert has already made a snapshot of the files.
        if let Some(before) = saves.history.latest.clone()
            && saves.folder != Folder::Reverted
        {
            add(saves, Label::BeforeRevert, before);
        }
        // The restore may overwrite only files that were saved. Any other files must be rescued first.
        saves.folder = match saves.folder {
            Folder::Saved | Folder::Reverted => Folder::Reverted,
            Folder::Changed | Folder::Missing => Folder::Missing,
        };
        saves.history.latest = saves.requests.revert_to.take();
        saves.reset_exact_save();
        if faults::breaks(HomeFault::RevertShortensHistory) && !saves.history.automatic.is_empty() {
            saves.history.automatic.remove(0);
        }
        saves.history.fallback_note = None;
        saves.jobs.based = txn.revision();
    });
}

/// Offers files that the home lacks to its owner, and returns where she finds them.
pub(super) fn offer(txn: &mut Txn<'_>, home: &Home, saves: &mut Saves, label: Label, save: Save) -> String {
    // A temporary home gets the snapshot too, so that the limit of rescues applies.
    let snapshot = add(saves, label, save.clone());
    if !home.is_temporary() {
        return format!("snapshot {snapshot}");
    }
    // No request can name a temporary home, so the files need a home of their own.
    let id = txn.next_home_id();
    let new = Home {
        id,
        name: HomeName::generated(home.name.as_str(), id),
        state: expiring(txn, RESCUE_RETENTION_MS),
        ..home.clone()
    };
    let new = copy(txn, saves, new, save, Some(label));
    format!("home {}", new.name)
}

/// Adds a snapshot, named with its label and the time of its save. At their limit, a new undo snapshot replaces the oldest.
fn add(saves: &mut Saves, label: Label, save: Save) -> SnapshotName {
    let kind = label.kind();
    let name = free_name(saves, label.prefix(), &save);
    if kind == SnapshotKind::Undo
        && of_kind(saves, kind).count() >= UNDO_SNAPSHOTS
        && let Some(oldest) = saves
            .history
            .snapshots
            .iter()
            .position(|snapshot| snapshot.kind == kind)
    {
        saves.history.snapshots.remove(oldest);
    }
    saves.history.snapshots.push(Snapshot {
        name: name.clone(),
        kind,
        save,
    });
    name
}

/// Returns an unused name that consists of a prefix and the time of a save.
pub(super) fn free_name(saves: &Saves, prefix: &str, save: &Save) -> SnapshotName {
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
    names
        .find(|name| !is_name_taken(saves, name))
        .expect("a home has few snapshots")
}

/// Creates a home that shares a save with another one. An agent then restores it like a home that has lost its files.
pub(super) fn copy(
    txn: &mut Txn<'_>,
    source: &Saves,
    mut home: Home,
    save: Save,
    label: Option<Label>,
) -> Arc<Home> {
    home.created_at = txn.now();
    home.bytes = Some(save.bytes);
    let home = put(txn, home);
    let empty = Saves::new(home.id, source.writer.clone(), source.profile.clone());
    change(txn, &empty, |_, saves| {
        saves.folder = Folder::Missing;
        // Only a home that is saved can be restored.
        saves.profile.rules.is_disabled = false;
        saves.history.latest = Some(save.clone());
        saves.reset_exact_save();
        if let Some(label) = label {
            add(saves, label, save);
        }
    });
    home
}
