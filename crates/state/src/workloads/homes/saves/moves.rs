//! Gives a home to another agent. A move has these steps:
//!
//! 1. The home gets a *target*, which restores each save of the writer.
//! 2. After the program has ended, the writer's last save makes the folder `Saved`. If the machine is lost instead, the home
//!    is *abandoned*.
//! 3. When the target has the final save, [`hand_over`] makes it the writer, in one entry.
//! 4. The former writer deletes its copy if that equals its last save. Otherwise the copy first becomes a snapshot.
//!
//! `sessions::transfers` chooses targets and starts the sessions. Invariant: until step 3, the writer's files are untouched, so
//! each failure can return to them.

use regent_types::{AgentId, HomeId, Revision, Time};

use super::record::{Folder, Save, SaveHistory, Saves};
use super::snapshots::{self, Label};
use super::stores::placement::Protection;
use super::{SavedHome, change};
use crate::limits::{MAX_OLD_COPIES, cut};
use crate::record::{Files, Home, Session};
use crate::state::State;
use crate::txn::{Turn, Txn};
use crate::workloads::homes::put;

pub(crate) mod record;

/// Chooses the agent that gets a home, and asks for a save. `None` cancels the move.
pub(crate) fn aim(txn: &mut Txn<'_>, saves: &Saves, agent: Option<&AgentId>) {
    change(txn, saves, |txn, saves| saves.set_target(agent, txn.revision()));
}

/// Lets the home of a session move to the agent on which the session was placed. Returns false if the session need not wait.
pub(crate) fn fetch(txn: &mut Txn<'_>, session: &Session, agent: &AgentId) -> bool {
    let Some(saves) = txn.state().saves_of_session(session) else {
        return false;
    };
    if !saves.is_enabled() {
        return false;
    }
    // After a restore, a store may still name another writer or a newer save. So the session waits even on the known writer.
    if txn.state().is_waiting_for_stores(saves.id) {
        aim(txn, &saves, Some(agent));
        return true;
    }
    if saves.is_ready_on(agent) {
        return false;
    }

    // Placement has decided that an offline writer need not be awaited.
    let writer = txn.state().agent(&saves.writer);
    let is_abandoned = saves.is_abandoned || writer.is_none_or(|writer| !writer.is_online());
    let can_be_saved = !is_abandoned && !saves.is_final();
    if saves.history.latest.is_none() && !can_be_saved {
        return false;
    }
    change(txn, &saves, |txn, saves| {
        saves.is_abandoned = is_abandoned;
        saves.set_target(Some(agent), txn.revision());
    });
    true
}

/// Keeps a drain from stopping the program again for some time.
pub(crate) fn postpone(txn: &mut Txn<'_>, saves: &Saves, ms: u64) {
    change(txn, saves, |txn, saves| {
        saves.transfer.retry_at = Some(txn.now().after(ms));
    });
}

/// Makes the target the writer. It must have the final save.
pub(crate) fn hand_over(txn: &mut Txn<'_>, home: &SavedHome, agent: &AgentId) {
    change(txn, &home.saves, |txn, saves| {
        fall_back(txn, &home.record, saves);
        if saves.writer != *agent {
            note_omitted(txn, saves);
        }
        saves.set_writer(agent, txn.revision());
        saves.finish_move(txn.revision());
    });
    let mut record = Home::clone(&home.record);
    record.files = Files::Created(agent.clone());
    put(txn, record);
}

impl Saves {
    /// Makes an agent the writer, and the folder of the previous writer an old copy.
    fn set_writer(&mut self, agent: &AgentId, revision: Revision) {
        // After a revert or the loss of its files, the writer was its own target.
        if self.writer == *agent {
            return;
        }
        let former = std::mem::replace(&mut self.writer, agent.clone());
        self.jobs.errors.remove(&former);

        let writers = &mut self.history.former_writers;
        writers.retain(|writer| *writer != former);
        writers.push(former.clone());
        writers.drain(..writers.len().saturating_sub(MAX_OLD_COPIES));

        self.add_former_copy(former, revision);
    }

    /// Records that the new writer has the latest save. Call this after `set_writer`, which needs the previous `history.held`.
    fn finish_move(&mut self, revision: Revision) {
        self.folder = Folder::Saved;
        self.is_abandoned = false;
        // The skipped entries are in the former folder. The new one has nothing that the save lacks.
        let history = &mut self.history;
        for save in [&mut history.latest, &mut history.exact].into_iter().flatten() {
            save.is_partial = false;
        }
        history.skipped.clear();
        history.has_read_errors = false;
        history.held = history.latest.clone();
        self.jobs.based = revision;
        self.jobs.progress = None;
        self.jobs.origin = self.target().map_or_default(|target| target.origin);
        self.jobs.reader = None;
        self.transfer.finish();
    }
}

/// Returns true if the folder of a home is not needed while that is in the trash.
pub(crate) fn can_drop_folder(state: &State, saves: &Saves) -> bool {
    if !saves.is_enabled() || saves.folder != Folder::Saved {
        return false;
    }
    let Some(latest) = saves.history.latest.as_ref().filter(|save| !save.is_partial) else {
        return false;
    };
    // Any time will do for the store map: it affects only the choice of new stores.
    state.is_intact(latest) && state.store_map(0).protection(latest) >= Protection::Mirrored
}

/// Lets the writer delete its folder, after it has compared that with the last save.
pub(crate) fn drop_folder(txn: &mut Txn<'_>, saves: &Saves) {
    change(txn, saves, |txn, saves| {
        saves.add_former_copy(saves.writer.clone(), txn.revision());
        saves.mark_folder_missing(txn.revision());
    });
}

/// Records that the writer does not find its files.
pub(crate) fn lose_files(txn: &mut Txn<'_>, home: &SavedHome) {
    change(txn, &home.saves, |txn, saves| {
        fall_back(txn, &home.record, saves);
        saves.jobs.errors.remove(&saves.writer);
        saves.mark_folder_missing(txn.revision());
    });
}

/// Gives up the changes since the restore point, and leaves a note for the owner.
///
/// The restore point is either the latest save or the last exact save. If the two differ, the save that was not chosen becomes a
/// snapshot.
fn fall_back(txn: &mut Txn<'_>, home: &Home, saves: &mut Saves) {
    if saves.folder != Folder::Changed {
        return;
    }
    let Some(point) = saves.restore_point().cloned() else {
        return;
    };
    let mut notes = vec![format!(
        "from the save of {}; any later changes are missing",
        Time::from(point.at)
    )];

    let latest = saves.history.latest.replace(point.clone());
    if let Some(newer) = latest.filter(|latest| *latest != point) {
        let place = snapshots::offer(txn, home, saves, Label::Inexact, newer);
        notes.push(format!("a newer save, during which files changed, is in {place}"));
    } else if !point.is_exact {
        if let Some(exact) = saves.history.exact.take() {
            let place = snapshots::offer(txn, home, saves, Label::Exact, exact);
            notes.push(format!("the last save of one moment is in {place}"));
        }
        notes.push(match saves.history.changing.as_str() {
            "" => "files were changing during the save".to_owned(),
            names => format!("files were changing during the save, and may be broken: {names}"),
        });
    }
    note_fallback(txn, saves, notes.join("; "));
}

/// Tells the owner from which save a home continues: at once, and again in the reason of its next start.
fn note_fallback(txn: &Txn<'_>, saves: &mut Saves, note: String) {
    saves
        .history
        .notify(txn.now(), &format!("the home continues {note}"));
    saves.history.fallback_note = Some(note);
}

/// Tells the owner which files do not reach the next writer: in the reason of the next start, and at once if a save has failed
/// to read them.
fn note_omitted(txn: &Txn<'_>, saves: &mut Saves) {
    let history = &mut saves.history;
    let mut notes = Vec::from_iter(history.fallback_note.take());
    if history.latest.as_ref().is_some_and(|save| save.is_partial) {
        let files = format!("only on agent {}: {}", saves.writer, history.skipped);
        history.notify(
            txn.now(),
            &format!("the current versions of files that could not be saved are {files}"),
        );
        notes.push(format!("without files that could not be saved, and are {files}"));
    }
    if !saves.profile.rules.exclude.is_empty() {
        notes.push("without the files that its template does not save".to_owned());
    }
    history.fallback_note = (!notes.is_empty()).then(|| cut(notes.join("; ")));
}

/// Returns true if a member has each store of the restore point, so that no other copy of it can return.
pub(crate) fn are_all_stores_present(state: &State, saves: &Saves) -> bool {
    let repository = saves
        .restore_point()
        .and_then(|save| state.repository(&save.repository));
    repository.is_some_and(|repository| {
        let mut stores = repository.mirrors.keys();
        stores.all(|store| state.online_store(store).is_some())
    })
}

/// Returns the newest save that is whole, if the home has lost both its files and all stores with its restore point. A store that
/// is only offline is awaited.
pub(crate) fn substitute<'a>(state: &State, saves: &'a Saves) -> Option<&'a Save> {
    if saves.writer_has_files() && !saves.is_abandoned {
        return None;
    }

    let point = saves.restore_point()?;
    let mirrors = &state.repository(&point.repository)?.mirrors;
    let mut remaining = state.stores().filter_map(|(_, store)| mirrors.get(&store.id));
    if remaining.any(|mirror| mirror.head.saves >= point.number) {
        return None;
    }

    let mut newest_first = saves
        .history
        .automatic
        .iter()
        .rev()
        .map(|snapshot| &snapshot.save);
    newest_first.find(|save| {
        let fits_rules = save.is_exact || !saves.profile.rules.needs_exact;
        save.at <= point.at && state.is_intact(save) && fits_rules
    })
}

/// Makes a [`substitute`] the current state. The lost save becomes a snapshot, in case its store returns.
pub(crate) fn use_substitute(txn: &mut Txn<'_>, home: &SavedHome, save: Save) {
    change(txn, &home.saves, |txn, saves| {
        let note = format!(
            "from the save of {}, because no store has all files of a later one",
            Time::from(save.at)
        );
        note_fallback(txn, saves, note);
        saves.history.exact = save.is_exact.then(|| save.clone());
        // A restored cluster has only the manifests of the saves that were made while its stores were being copied.
        let state = txn.state();
        let was_never_here =
            |save: &Save| state.is_of_former_cluster(&save.repository) && !state.is_intact(save);
        let is_final = are_all_stores_present(state, &home.saves);
        if is_final {
            let history = &mut saves.history;
            history.automatic.retain(|one| !was_never_here(&one.save));
        }
        let lost = saves.history.latest.replace(save);
        if let Some(lost) = lost.filter(|lost| !is_final || !was_never_here(lost)) {
            snapshots::offer(txn, &home.record, saves, Label::Lost, lost);
        }
        // If the writer returns, its folder is the only copy of the lost save. Without `held`, the folder is rescued.
        saves.history.held = None;
        saves.mark_folder_missing(txn.revision());
    });
}

/// Returns true if a restored cluster has only the manifest of a lost home: its first save came while the stores were being copied.
pub(crate) fn has_only_manifest(state: &State, saves: &Saves) -> bool {
    let is_missing = |save: &Save| {
        state.repository(&save.repository).is_some_and(|repository| {
            let mut mirrors = repository.mirrors.iter();
            state.is_of_former_cluster(&repository.id)
                && mirrors
                    .all(|(store, mirror)| state.online_store(store).is_some() && mirror.head.saves == 0)
        })
    };
    saves.is_abandoned
        && saves.folder == Folder::Changed
        && saves.history.latest.is_some()
        && saves.kept().all(is_missing)
}

/// Turns a home that [has only its manifest](has_only_manifest) into one that was lost before its first save.
pub(crate) fn forget_saves(txn: &mut Txn<'_>, saves: &Saves) {
    change(txn, saves, |_, saves| {
        saves.history = SaveHistory {
            former_writers: saves.history.former_writers.clone(),
            ..SaveHistory::default()
        };
        saves.requests.revert_to = None;
        saves.jobs.errors.clear();
    });
}

/// Lets the selected homes of an agent move without its last changes.
pub(crate) fn abandon(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    turn: &mut Turn,
    is_selected: impl Fn(&SavedHome) -> bool,
) {
    if turn.is_over() {
        return;
    }
    for home in written_by(txn, agent).into_iter().filter(is_selected) {
        if home.saves.is_abandoned || turn.take() {
            mark_abandoned(txn, &home.saves);
        }
    }
}

/// Returns the homes that wait for the last changes of an agent.
pub(crate) fn awaited_from<'a>(state: &'a State, agent: &'a AgentId) -> impl Iterator<Item = SavedHome> {
    let homes = state.saved_homes_on(agent);
    homes.filter(move |home| home.saves.writer == *agent && !home.saves.is_abandoned)
}

/// Like [`abandon`], for one home. Does not visit the other homes of the agent.
pub(crate) fn abandon_home(txn: &mut Txn<'_>, agent: &AgentId, id: HomeId) {
    if let Some(home) = txn
        .state()
        .saved_home(id)
        .filter(|home| home.saves.writer == *agent)
    {
        mark_abandoned(txn, &home.saves);
    }
}

fn mark_abandoned(txn: &mut Txn<'_>, saves: &Saves) {
    change(txn, saves, |_, saves| {
        saves.is_abandoned = true;
        saves.jobs.errors.remove(&saves.writer);
        saves.jobs.progress = None;
    });
}

/// Waits for the last changes of an agent again, because it has returned before its homes were handed over.
pub(crate) fn agent_returned(txn: &mut Txn<'_>, agent: &AgentId) {
    for home in written_by(txn, agent) {
        if home.saves.is_abandoned {
            change(txn, &home.saves, |_, saves| saves.is_abandoned = false);
        }
    }
}

fn written_by(txn: &Txn<'_>, agent: &AgentId) -> Vec<SavedHome> {
    let homes = txn.state().saved_homes_on(agent);
    homes.filter(|home| home.saves.writer == *agent).collect()
}
