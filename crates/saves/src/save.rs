//! Saves a home while its program runs.
//!
//! 1. If the home has the fingerprint of the base, the save ends without a request.
//! 2. A *pass* writes a draft, and reads only the files that differ from the previous snapshot.
//! 3. If a second walk finds the same entries, the draft is *exact*: all of its files existed at one moment.
//! 4. Otherwise the session is frozen, and a third walk copies the changed files into memory. After the thaw, these and the
//!    unchanged entries of the draft give an exact snapshot. So the pause includes no hashing and no upload.
//!
//! If the changes are too large, another pass may reduce them. If that or the freeze fails, the draft is published as inexact.
//! A file that changed while it was read can then mix old and new content.
//!
//! The *stamp* of an entry is a hash of its path and metadata, and the *fingerprint* of a home is the sum of all stamps. A *mark* is
//! the id of a save, with the fingerprint that the home had when it equalled that save.

use std::collections::HashSet;
use std::io::{Cursor, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use itertools::Itertools as _;
use jiff::Timestamp;

use crate::entry::{Entry, Stamp};
use crate::error::{At as _, Error, Result};
use crate::protocol::{Job, Mark, Outcome, Request};
use crate::repository::{Content, OpenMode, Repository, Snapshot};
use crate::stable::StableReads;
use crate::walk::Home;

/// Limit of passes. More rarely help: a program that changes more than can be copied usually goes on doing so.
const MAX_PASSES: usize = 3;
/// Limit of attempts to write one draft, while each finds more unreadable entries.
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
    let scan = home.scan(|_| {})?;
    let mark = job.base.unwrap_or_default();
    Ok(Outcome {
        mark,
        is_exact: scan.equals(&mark),
        bytes: scan.used_bytes,
        changing: String::new(),
        skipped: scan.skipped.map(|error| error.to_string()),
    })
}

pub(crate) fn run(home: &Home, job: &Job, max_copy_bytes: u64, is_last: bool) -> Result<Outcome> {
    let top = Path::new("");
    // On tmpfs, a write through `mmap` sets no time. The last save must not miss such a write, so it reads all files.
    let trusts_times = !is_last || rustix::fs::statfs(home.root.path()).at(top)?.f_type != TMPFS;
    let compared = compare(home, job)?;
    if compared.is_exact && trusts_times {
        return Ok(compared);
    }

    let mode = if job.base.is_some() {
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
    let mut draft = save.pass(trusted_parent)?;
    let mut changes = save.changes(&draft)?;
    for _ in 1..MAX_PASSES {
        if !changes.exceed(max_copy_bytes) {
            break;
        }
        draft = save.pass(Some(&draft.snapshot))?;
        changes = save.changes(&draft)?;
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

    let tag = if is_exact { EXACT } else { INEXACT };
    let mark = Mark {
        save: save
            .repository
            .publish(&draft.snapshot, tag, &home.root.stat().at(top)?)?,
        // A frozen save has no fingerprint, because the next save must read its copied files again. See `copy_changes`.
        fingerprint: home_equals_draft.then_some(draft.fingerprint),
    };
    Ok(Outcome {
        mark,
        is_exact,
        bytes: compared.bytes,
        changing: if is_exact {
            String::new()
        } else {
            changes.names.join(", ")
        },
        skipped: changes.skipped.map(|error| error.to_string()),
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
}

/// Difference between a home and a draft.
struct Changes {
    home_equals_draft: bool,
    /// Memory for copies of all changed entries. Deleted entries need none.
    bytes: u64,
    /// Paths of the first changed files.
    names: Vec<String>,
    /// First entry that cannot be saved.
    skipped: Option<Error>,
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
    /// Writes a draft. If entries turn out to be unreadable, the draft has only parts of them,
    /// and is written again without them.
    fn pass(&self, parent: Option<&Snapshot>) -> Result<Draft> {
        let mut parent = parent.cloned();
        for _ in 0..MAX_ATTEMPTS_PER_PASS {
            let unreadable = self.home.unreadable.lock().len();
            let draft = self.write(parent.as_ref(), &|| self.read_entries())?;
            if self.home.unreadable.lock().len() == unreadable {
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

    fn read_entries(&self) -> Entries {
        let home = self.home.clone();
        let reads = StableReads::new(home.clone());
        Box::new(self.home.walk().map_ok(move |mut found| {
            let content: Content = match found.open() {
                Ok(file) => file.map(|file| reads.content(&found.entry, file)),
                Err(error) => {
                    home.unreadable.lock().insert(found.entry.path.clone(), error);
                    Some(Box::new(std::io::empty()))
                }
            };
            (found.entry, content)
        }))
    }

    fn changes(&self, draft: &Draft) -> Result<Changes> {
        let mut bytes = 0_u64;
        let mut names = Vec::new();
        let scan = self.home.scan(|entry| {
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
        let merged = self.write(Some(&draft.snapshot), &|| frozen_entries(draft, frozen.clone()))?;
        Ok(Some(merged))
    }

    /// Copies the entries that differ from the draft into memory. Returns `None` if they have become too large.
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
            let file = found.open()?;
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
    fn write(&self, parent: Option<&Snapshot>, entries: &dyn Fn() -> Entries) -> Result<Draft> {
        let attempt = || -> Result<Draft> {
            let count = Arc::new(AtomicUsize::new(0));
            let counter = count.clone();
            let entries = entries().inspect(move |_| _ = counter.fetch_add(1, Ordering::Relaxed));
            let snapshot = self.repository.write(parent, entries)?;

            let mut stamps = HashSet::new();
            let mut fingerprint = 0_u128;
            for entry in snapshot.entries() {
                let entry = entry?;
                let stamp = entry.stamp();
                stamps.insert(stamp);
                fingerprint = fingerprint.wrapping_add(stamp);
                self.home.pipe.advance(0)?;
                // Fails if the index lacks a chunk.
                snapshot.length(&entry.node)?;
            }
            if stamps.len() != count.load(Ordering::Relaxed) {
                return Err(Error::Incomplete);
            }
            Ok(Draft {
                snapshot,
                stamps,
                fingerprint,
            })
        };

        if let Ok(draft) = attempt() {
            return Ok(draft);
        }
        // Do not retry if the whole job has failed.
        self.home.pipe.check()?;
        attempt()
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
    Box::new(
        unchanged.merge_by(copies, |unchanged, copy| match (unchanged, copy) {
            (Ok((unchanged, _)), Ok((copy, _))) => unchanged.path < copy.path,
            // Reading the draft has failed. Pass the error on at once.
            _ => true,
        }),
    )
}
