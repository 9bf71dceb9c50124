//! Saves a home while its program runs.
//!
//! 1. If the home has the fingerprint of the base, the save ends without a request.
//! 2. A *pass* writes a draft. It enters only the folders with changes, and reads only the files that differ from the previous snapshot.
//! 3. If another walk finds the same entries, the draft is *exact*: all of its files existed at one moment.
//! 4. Otherwise the session is frozen, and a further walk copies the changed files into memory. After the thaw, these and the
//!    unchanged entries of the draft give an exact snapshot. So the pause includes no hashing and no upload.
//! 5. Entries that could not be read get their versions from the base.
//!
//! If the changes are too large, another pass may reduce them. If that or the freeze fails, the draft is published as inexact.
//! A file that changed while it was read can then mix old and new content.
//!
//! The *stamp* of an entry is a hash of its path and metadata, and the *fingerprint* of a home is the sum of all stamps. A *mark* is
//! the id of a save, with the fingerprint that the home had when it equalled that save.

use std::collections::HashSet;
use std::io::{Cursor, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use itertools::Itertools as _;
use parking_lot::Mutex;
use regent_types::Memory;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::BlobType;

use crate::entry::{Entry, Stamp};
use crate::error::{At as _, Error, Result};
use crate::fork::Blobs;
use crate::protocol::{Job, Mark, Outcome, Request, SaveSettings};
use crate::repository::{Content, OpenMode, Repository, Snapshot};
use crate::stable::StableReads;
use crate::unchanged::{self, FolderSums, Folders};
use crate::walk::{Home, Scan, Skipped, Walk};

/// Limit of passes. More rarely help: a program that changes more than can be copied usually goes on doing so.
const MAX_PASSES: usize = 3;
/// Limit of attempts to write one draft, while the disk fails in more files each time.
const MAX_ATTEMPTS_PER_PASS: usize = 3;
/// Memory of a copied entry besides its content.
const ENTRY_BYTES: u64 = 1024;
/// Tags of snapshots, for `restic restore latest --tag`.
pub(crate) const EXACT: &str = "exact";
const INEXACT: &str = "inexact";

/// Type of tmpfs in `statfs`.
const TMPFS: rustix::fs::FsWord = 0x0102_1994;

/// Number of changing files that an inexact save names.
const MAX_NAMED: usize = 3;

/// Returns the base, as exact if the home equals it.
pub(crate) fn compare(home: &Home, job: &Job) -> Result<Outcome> {
    Ok(outcome_of(&home.scan(|_| {})?, job))
}

fn outcome_of(scan: &Scan, job: &Job) -> Outcome {
    let mark = job.base.unwrap_or_default();
    Outcome {
        mark,
        is_exact: scan.equals(&mark),
        bytes: scan.used_bytes,
        skipped: scan.skipped.describe(),
        has_read_errors: scan.skipped.has_read_errors,
        ..Outcome::default()
    }
}

pub(crate) fn run(home: &Home, job: &Job, settings: SaveSettings) -> Result<Outcome> {
    let SaveSettings {
        max_copy_bytes,
        is_last,
        fork,
        room,
    } = settings;
    let top = Path::new("");
    // On tmpfs, a write through `mmap` sets no time. The last save must not miss such a write, so it reads all files.
    let trusts_times = !is_last || rustix::fs::statfs(home.root.path()).at(top)?.f_type != TMPFS;
    let mut sums = FolderSums::default();
    let first_scan = home.scan(|entry| sums.add(entry))?;
    let compared = outcome_of(&first_scan, job);
    if compared.is_exact && trusts_times && fork.is_none() {
        return Ok(compared);
    }
    // An upload that cannot finish would only fill the store for all other homes.
    let uploaded_bytes: u64 = job.uploaded.iter().map(|(_, bytes)| u64::from(*bytes)).sum();
    if job.base.is_none() && room.is_some_and(|room| room.saturating_add(uploaded_bytes) < compared.bytes) {
        return Err(Error::StoreFull(Memory::rounded(compared.bytes)));
    }

    let mode = if job.base.is_some() && fork.is_none() {
        OpenMode::Existing
    } else {
        OpenMode::CreateIfMissing
    };
    let repository = Repository::open(&home.pipe, &job.password, mode)?;
    let parent = job.base.map(|base| repository.load(base.save)).transpose()?;
    repository.reuse(&job.uploaded)?;
    let save = Save {
        home,
        repository,
        max_copy_bytes,
    };

    // Write drafts until the remaining changes fit into memory. Without a parent, a pass reads all files.
    let trusted_parent = if trusts_times { parent.as_ref() } else { None };
    let mut draft = save.pass(trusted_parent, &sums)?;
    let mut changes = save.changes(&draft)?;
    for _ in 1..MAX_PASSES {
        if !changes.exceed(max_copy_bytes) {
            break;
        }
        let earlier_bytes = changes.bytes;
        draft = save.pass(Some(&draft.snapshot), &changes.sums)?;
        changes = save.changes(&draft)?;
        // A large file keeps changing.
        if changes.bytes >= earlier_bytes {
            break;
        }
    }

    // If the home has changed since the draft, only a freeze can make the save exact.
    let home_equals_draft = changes.home_equals_draft;
    let mut is_exact = home_equals_draft;
    if !home_equals_draft
        && !changes.exceed(max_copy_bytes)
        && let Some(frozen) = save.frozen_pass(&draft)?
    {
        draft = frozen;
        is_exact = true;
    }

    // The fingerprint covers only the entries that can be read.
    let fingerprint = draft.fingerprint;
    if let Some(base) = &parent
        && let Some(completed) = save.keep_unreadable(&draft, base, &changes.skipped)?
    {
        draft = completed;
    }
    if let Some(how) = fork {
        let snapshot = save
            .repository
            .take_files(how, &draft.snapshot, draft.blobs, room)?;
        draft = save.read_back(snapshot)?;
    }

    let tag = if is_exact && changes.skipped.count == 0 {
        EXACT
    } else {
        INEXACT
    };
    let mark = Mark {
        save: save
            .repository
            .publish(&draft.snapshot, tag, &home.root.stat().at(top)?)?,
        // A frozen save has no fingerprint, because the next save must read its copied files again. See `copy_changes`.
        fingerprint: home_equals_draft.then_some(fingerprint),
    };
    let has_failed_reads = !home.unreadable.lock().is_empty();
    Ok(Outcome {
        mark,
        mark_with_unreadable: has_failed_reads.then_some(Mark {
            fingerprint: first_scan.fingerprint,
            ..mark
        }),
        is_exact,
        bytes: compared.bytes,
        changing: if is_exact {
            String::new()
        } else {
            changes.names.join(", ")
        },
        skipped: changes.skipped.describe(),
        has_read_errors: changes.skipped.has_read_errors,
        used_bytes: draft.stored_bytes + save.repository.index_bytes()?,
    })
}

struct Save<'a> {
    home: &'a Home,
    repository: Repository,
    max_copy_bytes: u64,
}

/// Snapshot that is complete, but not published.
struct Draft {
    snapshot: Snapshot,
    stamps: HashSet<Stamp>,
    fingerprint: u128,
    blobs: Blobs,
    /// Space that these take in their packs.
    stored_bytes: u64,
}

/// Difference between a home and a draft.
struct Changes {
    home_equals_draft: bool,
    /// Memory for copies of all changed entries. Deleted entries need none.
    bytes: u64,
    /// Paths of the first changed files.
    names: Vec<String>,
    skipped: Skipped,
    sums: FolderSums,
}

impl Changes {
    fn exceed(&self, max_bytes: u64) -> bool {
        !self.home_equals_draft && self.bytes > max_bytes
    }
}

/// A frozen home, as the difference from a draft.
#[derive(Default)]
struct Frozen {
    unchanged: HashSet<Stamp>,
    copies: Vec<(Entry, Bytes)>,
}

type Entries = Box<dyn Iterator<Item = Result<(Entry, Content)>> + Send>;

impl Save<'_> {
    /// Writes a draft. If the disk fails in the middle of files, the draft has only parts of them, and is written again without
    /// them. `sums` are from the last scan.
    fn pass(&self, parent: Option<&Snapshot>, sums: &FolderSums) -> Result<Draft> {
        if let Some(parent) = parent {
            let cut_files = self.home.cut_files.load(Ordering::Relaxed);
            // A parent can lack chunks, or have invalid folders. A whole pass repairs that, and reports any other error again.
            if let Ok(Some(draft)) = self.write_changed_folders(parent, sums)
                && self.home.cut_files.load(Ordering::Relaxed) == cut_files
            {
                return Ok(draft);
            }
            self.home.pipe.check()?;
        }
        let mut parent = parent.cloned();
        for _ in 0..MAX_ATTEMPTS_PER_PASS {
            let cut_files = self.home.cut_files.load(Ordering::Relaxed);
            let draft = self.write(parent.as_ref().as_slice(), &|| {
                self.read_entries(self.home.walk())
            })?;
            if self.home.cut_files.load(Ordering::Relaxed) == cut_files {
                return Ok(draft);
            }
            parent = Some(draft.snapshot);
        }
        Err(self
            .home
            .unreadable
            .lock()
            .values()
            .next()
            .cloned()
            .expect("each attempt has added one"))
    }

    /// Writes a draft that takes the unchanged folders from the parent. Returns `None` if there are too few of them.
    fn write_changed_folders(&self, parent: &Snapshot, sums: &FolderSums) -> Result<Option<Draft>> {
        let unchanged = Arc::new(unchanged::find(sums, parent, self.home.budget, &self.home.pipe)?);
        if unchanged.is_empty() {
            return Ok(None);
        }
        // The walk can miss one of these folders, or have to enter it.
        let seen = Arc::new(Mutex::new((0, Folders::new())));
        let entries = self.read_entries(self.home.walk_except(unchanged.clone()));
        let entries = entries.inspect({
            let seen = seen.clone();
            move |entry| {
                let (count, taken) = &mut *seen.lock();
                *count += 1;
                if let Ok((entry, _)) = entry
                    && entry.node.subtree.is_some()
                {
                    let folder = unchanged[&entry.path];
                    *count += folder.total.entries;
                    taken.insert(entry.path.clone(), folder);
                }
            }
        });
        let written = self.repository.write(&[parent], entries)?;
        let (count, taken) = &*seen.lock();
        let grafted = unchanged::graft(&self.repository, &written, taken)?;
        // Each snapshot has its own copy of the index.
        drop(written);
        let draft = self.read_back(grafted)?;
        if draft.stamps.len() != *count {
            return Err(Error::Incomplete);
        }
        Ok(Some(draft))
    }

    fn read_entries(&self, walk: Walk) -> Entries {
        let home = self.home.clone();
        let reads = StableReads::new(home.clone());
        // The walk enters a folder before its attributes are read.
        let mut last_failed = None::<PathBuf>;
        Box::new(walk.filter_map_ok(move |mut found| {
            if last_failed
                .as_ref()
                .is_some_and(|failed| found.entry.path.starts_with(failed))
            {
                return None;
            }
            match found.open() {
                Ok(file) => {
                    let content: Content = file.map(|file| reads.content(&found.entry, file));
                    Some((found.entry, content))
                }
                Err(error) => {
                    home.unreadable.lock().insert(found.entry.path.clone(), error);
                    last_failed = Some(found.entry.path);
                    None
                }
            }
        }))
    }

    fn changes(&self, draft: &Draft) -> Result<Changes> {
        let mut bytes = 0_u64;
        let mut names = Vec::new();
        let mut sums = FolderSums::default();
        let scan = self.home.scan(|entry| {
            sums.add(entry);
            if draft.stamps.contains(&entry.stamp()) {
                return;
            }
            bytes = bytes.saturating_add(entry.node.meta.size + ENTRY_BYTES);
            if entry.node.is_file() && names.len() < MAX_NAMED {
                names.push(format!("~/{}", entry.path.display()));
            }
        })?;
        Ok(Changes {
            home_equals_draft: scan.fingerprint == Some(draft.fingerprint),
            bytes,
            names,
            skipped: scan.skipped,
            sums,
        })
    }

    /// Freezes the session, and writes an exact draft of that moment. Returns `None` if the freeze was refused or has ended
    /// early, or if the changes have become too large.
    fn frozen_pass(&self, draft: &Draft) -> Result<Option<Draft>> {
        if self.home.pipe.ask(&Request::Freeze, &[])?.is_none() {
            return Ok(None);
        }
        // Thaw the session before returning an error of the copy.
        let frozen = self.copy_changes(draft);
        let was_in_time = self.home.pipe.ask(&Request::Thaw, &[])?.is_some();
        let Some(frozen) = frozen? else {
            return Ok(None);
        };
        if !was_in_time {
            return Ok(None);
        }

        let frozen = Arc::new(frozen);
        let merged = self.write(&[&draft.snapshot], &|| frozen_entries(draft, frozen.clone()))?;
        Ok(Some(merged))
    }

    /// Copies the entries that differ from the draft into memory. Returns `None` if they have become too large, or if one cannot
    /// be opened.
    fn copy_changes(&self, draft: &Draft) -> Result<Option<Frozen>> {
        let mut frozen = Frozen::default();
        let mut bytes = 0;
        for found in self.home.walk() {
            let mut found = found?;
            let stamp = found.entry.stamp();
            let size = found.entry.node.meta.size;
            if draft.stamps.contains(&stamp) {
                frozen.unchanged.insert(stamp);
                continue;
            }
            bytes += size + ENTRY_BYTES;
            if bytes > self.max_copy_bytes {
                return Ok(None);
            }
            let Ok(file) = found.open() else {
                return Ok(None);
            };
            let mut entry = found.entry;
            let mut content = Vec::with_capacity(usize::try_from(size).unwrap_or_default());
            if let Some(file) = file {
                file.take(size).read_to_end(&mut content).at(&entry.path)?;
                // A stable read would prolong the freeze. Record a wrong change time, so that the next save reads the file again.
                entry.node.meta.ctime = Some(Timestamp::UNIX_EPOCH);
            }
            frozen.copies.push((entry, content.into()));
        }
        Ok(Some(frozen))
    }

    /// Writes a snapshot, and reads its folders back to check that it has all entries and chunks.
    ///
    /// If a chunk equals the list of a folder, `rustic_core` 0.13 may store only one of them. A file with `{"nodes":[]}` and an
    /// empty folder are enough. A second attempt adds the other one.
    fn write(&self, parents: &[&Snapshot], entries: &dyn Fn() -> Entries) -> Result<Draft> {
        let attempt = || -> Result<Draft> {
            let count = Arc::new(AtomicUsize::new(0));
            let counter = count.clone();
            let entries = entries().inspect(move |_| _ = counter.fetch_add(1, Ordering::Relaxed));
            let draft = self.read_back(self.repository.write(parents, entries)?)?;
            if draft.stamps.len() != count.load(Ordering::Relaxed) {
                return Err(Error::Incomplete);
            }
            Ok(draft)
        };

        if let Ok(draft) = attempt() {
            return Ok(draft);
        }
        // Do not retry if the whole job has failed.
        self.home.pipe.check()?;
        attempt()
    }

    /// Reads the folders of a snapshot. Fails if the index lacks a chunk.
    fn read_back(&self, snapshot: Snapshot) -> Result<Draft> {
        let mut stamps = HashSet::new();
        let mut fingerprint = 0_u128;
        let mut blobs = Blobs::from([(BlobType::Tree, *snapshot.root())]);
        let mut stored_bytes = snapshot.stored_bytes(BlobType::Tree, *snapshot.root())?;
        for entry in snapshot.entries() {
            let entry = entry?;
            let stamp = entry.stamp();
            stamps.insert(stamp);
            fingerprint = fingerprint.wrapping_add(stamp);
            self.home.pipe.advance(0)?;
            let node = &entry.node;
            snapshot.length(node)?;
            // Now, while the processor's cache still has that part of the index.
            let chunks = node.content.iter().flatten().map(|id| (BlobType::Data, **id));
            for (kind, id) in chunks.chain(node.subtree.map(|id| (BlobType::Tree, *id))) {
                if blobs.insert((kind, id)) {
                    stored_bytes += snapshot.stored_bytes(kind, id)?;
                }
            }
        }
        Ok(Draft {
            snapshot,
            stamps,
            fingerprint,
            blobs,
            stored_bytes,
        })
    }

    /// Adds the versions that the base has of the skipped entries. Returns `None` if it has none, or if a restore would then
    /// exceed the limits of a home.
    fn keep_unreadable(&self, draft: &Draft, base: &Snapshot, skipped: &Skipped) -> Result<Option<Draft>> {
        if skipped.count == 0 {
            return Ok(None);
        }
        // The draft is from another walk, so it may have such an entry, or lack its folder.
        let wanted_folders: HashSet<_> = skipped.paths.iter().filter_map(|path| path.parent()).collect();
        let mut folders = HashSet::from([PathBuf::new()]);
        let mut missing = skipped.paths.clone();
        let mut budget = self.home.budget;
        for entry in draft.snapshot.entries() {
            let Entry { path, node } = entry?;
            budget.add(&path, node.meta.size)?;
            missing.remove(&path);
            if node.is_dir() && wanted_folders.contains(path.as_path()) {
                folders.insert(path);
            }
        }
        missing.retain(|path| path.parent().is_some_and(|folder| folders.contains(folder)));

        let missing = Arc::new(missing);
        let kept = || {
            let missing = missing.clone();
            base.entries()
                .filter_ok(move |entry| entry.path.ancestors().any(|path| missing.contains(path)))
        };
        let entries_of_draft = budget.entries;
        for entry in kept() {
            let Entry { path, node } = entry?;
            self.home.pipe.advance(0)?;
            if budget.add(&path, node.meta.size).is_err() {
                return Ok(None);
            }
        }
        if budget.entries == entries_of_draft {
            return Ok(None);
        }

        let entries = || {
            let without_content = |entry| (entry, None);
            merge(
                draft.snapshot.entries().map_ok(without_content),
                kept().map_ok(without_content),
            )
        };
        self.write(&[&draft.snapshot, base], &entries).map(Some)
    }
}

/// Returns all entries of a frozen home, sorted by path: the unchanged entries of the draft, and the copies.
fn frozen_entries(draft: &Draft, frozen: Arc<Frozen>) -> Entries {
    let copies = frozen.copies.clone().into_iter();
    let copies = copies.map(|(entry, bytes)| Ok((entry, Content::Some(Box::new(Cursor::new(bytes))))));
    let unchanged = draft
        .snapshot
        .entries()
        .filter_ok(move |entry| frozen.unchanged.contains(&entry.stamp()))
        .map_ok(|entry| (entry, None));
    merge(unchanged, copies)
}

/// Merges entries that are sorted by path.
fn merge(
    left: impl Iterator<Item = Result<(Entry, Content)>> + Send + 'static,
    right: impl Iterator<Item = Result<(Entry, Content)>> + Send + 'static,
) -> Entries {
    Box::new(left.merge_by(right, |left, right| match (left, right) {
        (Ok((left, _)), Ok((right, _))) => left.path < right.path,
        // Pass an error on at once.
        _ => left.is_err(),
    }))
}
