//! Makes a home equal to a save, from any earlier state, including that of a broken restore.
//!
//! A restore goes through the save three times:
//!
//! 1. `needed_space` checks the save against the limits of a home, and estimates its size on the disk.
//! 2. `prune` deletes the entries that the save lacks.
//! 3. `restore_folder` reuses or creates each entry, writes its content, and then sets its metadata.
//!
//! Throughout this module, `wanted` is an entry or folder of the save, and `known` is its counterpart in the base.
//!
//! Only the chunks that differ are written. If the home has the fingerprint of the base, the base says which chunks each file
//! has. Otherwise the files are read and hashed; their sizes and times prove nothing.
//!
//! Invariant: a file with several names is kept as it is or replaced, but never changed, because its other names may need
//! another content.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{
    FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown, symlink,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools as _;
use parking_lot::Mutex;
use rayon::iter::{IntoParallelRefIterator as _, ParallelIterator as _};
use rayon::{ThreadPool, ThreadPoolBuilder};
use regent_linux::disk::{Amount, DiskSpace};
use regent_linux::files::removal::{empty_folder, open_up, remove_if_empty};
use rustic_core::repofile::{Node, NodeType};
use rustic_core::{DataId, Id, TreeId};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, Timespec, Timestamps, linkat, mkdir, mknodat, syncfs, utimensat,
};

use crate::backend::hash;
use crate::entry::{ATTRIBUTE_PREFIX, Budget, Entry, identity, permissions};
use crate::error::{At as _, Error, Result};
use crate::protocol::{Job, Mark, Outcome};
use crate::repository::{CHUNK_BYTES, OpenMode, Repository, Snapshot, TopFolder};
use crate::save::EXACT;
use crate::stable::wait_for_tick;
use crate::walk::{Handle, Home};

/// Smallest hole of most file systems.
const BLOCK_BYTES: usize = 4096;
/// Room above the reserve for the next chunk or file of each concurrent restore.
const MARGIN: Amount = Amount {
    bytes: 4 << 20,
    files: 64,
};
/// Files that are restored in parallel. All share one pipe, so more would only wait.
const THREADS: usize = 4;
/// Interval at which a restore checks whether an earlier one has ended.
const LOCK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);

pub(crate) fn run(home: &Home, job: &Job, save: Id, keeps_owners: bool) -> Result<Outcome> {
    let top = Path::new("");
    let folder = lock_home(home)?;
    let repository = Repository::open(&home.pipe, &job.password, OpenMode::Existing)?;

    // Ignore a failed scan: a home that cannot be saved can still be restored.
    let scan = || home.scan(|_| {}).unwrap_or_default();
    let before = scan();
    // The base describes the home only if nothing has changed since, and the scan has skipped no entry.
    let base = match job.base {
        Some(base) if before.equals(&base) && before.skipped.count == 0 => Some(repository.load(base.save)?),
        _ => None,
    };
    let target = repository.load(save)?;
    let known = base.as_ref().map(Snapshot::root);
    let threads = ThreadPoolBuilder::new().num_threads(THREADS).build();
    let mut restore = Restore {
        threads: threads.map_err(io::Error::other).at(top)?,
        home,
        base,
        target: &target,
        keeps_owners,
        disk_reserve: job.disk_reserve,
        budget: home.budget,
        has_excluded: false,
        first_names: HashMap::new(),
        kept_inodes: Mutex::default(),
    };

    // Fail before deleting anything if the save does not fit. Existing files are reused or deleted, so only the growth counts.
    let needed = restore.needed_space()?;
    let occupied_bytes = before.used_bytes + before.entries * BLOCK_BYTES as u64;
    let growth = Amount {
        bytes: needed.bytes.saturating_sub(occupied_bytes),
        files: needed.files.saturating_sub(before.entries),
    };
    restore.require_room(growth)?;

    restore.prune(&home.root, top, target.root(), known)?;
    // Pruning has counted folders, which must not count twice.
    restore.budget = home.budget;
    restore.restore_folder(&home.root, top, target.root(), known)?;
    if keeps_owners && let Some(TopFolder { user, group, mode }) = target.top() {
        fchown(&folder, Some(user), Some(group)).at(top)?;
        folder.set_permissions(Permissions::from_mode(mode)).at(top)?;
    }
    syncfs(&folder).at(top)?;

    // A write in the same tick as the restore would keep the fingerprint, so wait before a program may use the home.
    let after = scan();
    if let Some(time) = after.changed_at {
        wait_for_tick(time);
    }
    let fingerprint = if restore.has_excluded {
        None
    } else {
        after.fingerprint
    };
    Ok(Outcome {
        mark: Mark { save, fingerprint },
        is_exact: target.has_tag(EXACT),
        bytes: restore.budget.bytes,
        ..Outcome::default()
    })
}

/// Locks the top folder until the returned file is closed. The helper of an agent that was killed may still be writing.
fn lock_home(home: &Home) -> Result<File> {
    let top = Path::new("");
    allow(&home.root, 0o700).at(top)?;
    let folder = File::open(home.root.path()).at(top)?;
    while matches!(folder.try_lock(), Err(fs::TryLockError::WouldBlock)) {
        home.pipe.advance(0)?;
        std::thread::sleep(LOCK_INTERVAL);
    }
    Ok(folder)
}

struct Restore<'a> {
    threads: ThreadPool,
    home: &'a Home,
    /// Save that the home equals at the beginning.
    base: Option<Snapshot>,
    target: &'a Snapshot,
    keeps_owners: bool,
    disk_reserve: Option<u64>,
    budget: Budget,
    /// The save has entries that are now excluded, so no fingerprint covers it.
    has_excluded: bool,
    /// First restored name of each file that has several.
    first_names: HashMap<u128, PathBuf>,
    /// Existing files with several names that were kept for an entry, and so cannot serve another one.
    kept_inodes: Mutex<HashSet<(u64, u64)>>,
}

/// An entry of the save, and its place in the home.
struct Place<'a> {
    folder: &'a Handle,
    /// Relative to the home.
    path: PathBuf,
    /// Path through the descriptor of `folder`, for system calls. Its last component can be a link.
    short: PathBuf,
    wanted: &'a Node,
    /// Entry of the base at this place.
    known: Option<&'a Node>,
}

impl Restore<'_> {
    /// Estimates the disk space of the save, without holes and further names of a file.
    fn needed_space(&self) -> Result<Amount> {
        let hole = DataId::from(hash(&vec![0; CHUNK_BYTES]));
        let mut budget = self.home.budget;
        let mut linked = HashSet::new();
        let mut needed = Amount::default();
        for entry in self.target.entries() {
            let Entry { path, node } = entry?;
            let length = self.target.length(&node)?;
            budget.add(&path, length)?;
            self.home.pipe.advance(0)?;
            let is_first_name = identity(&node).is_none_or(|file| linked.insert(file));
            if is_first_name {
                let holes = chunks_of(&node).iter().filter(|id| **id == hole).count();
                needed.bytes += length
                    .saturating_sub((holes * CHUNK_BYTES) as u64)
                    .next_multiple_of(BLOCK_BYTES as u64);
                needed.files += 1;
            }
        }
        Ok(needed)
    }

    /// Fails unless the disk keeps its reserve after a write of this size. An agent without its reserve would lose the move,
    /// delete the copy, and be chosen again.
    fn require_room(&self, Amount { bytes, files }: Amount) -> Result<()> {
        let space = DiskSpace::of(&self.home.root.path()).at(Path::new(""))?;
        let DiskSpace { free, size } = space;
        let reserve = space.reserve(self.disk_reserve);
        // Without a reserve, a margin would keep a revert from putting back what it has deleted.
        let margin = if reserve.bytes == 0 {
            Amount::default()
        } else {
            MARGIN
        };

        // A size of 0 means that the file system has no fixed number of blocks or inodes.
        if size.bytes > 0 && free.bytes.saturating_sub(reserve.bytes) < bytes + margin.bytes {
            return Err(Error::NoRoom);
        }
        if size.files > 0 && free.files < reserve.files + files + margin.files {
            return Err(Error::NoRoom);
        }
        Ok(())
    }

    /// Deletes the entries that the save lacks. Runs first, so that a file which has moved does not need its space twice.
    fn prune(&mut self, folder: &Handle, path: &Path, wanted: TreeId, known: Option<TreeId>) -> Result<()> {
        if known == Some(wanted) {
            return Ok(());
        }
        self.budget.add(path, 0)?;
        allow(folder, 0o700).at(path)?;
        let wanted = self.target.folder(wanted)?;
        let known = self.base_folder(known)?;
        for item in fs::read_dir(folder.path()).at(path)? {
            let item = item.at(path)?;
            let path = path.join(item.file_name());
            let is_folder = item.file_type().at(&path)?.is_dir();
            if !self.home.excludes(&path, is_folder) {
                match named(&wanted, &path) {
                    None => remove(&item.path()).at(&path)?,
                    Some(Node {
                        subtree: Some(tree), ..
                    }) if is_folder => {
                        let known = named(&known, &path).and_then(|node| node.subtree);
                        self.prune(&folder.child(&item.file_name()).at(&path)?, &path, *tree, known)?;
                    }
                    // `fill` updates or replaces this entry later.
                    Some(_) => {}
                }
            }
            self.home.pipe.advance(0)?;
        }
        Ok(())
    }

    /// Restores the entries of a folder. The budget limits the depth of the recursion.
    fn restore_folder(
        &mut self,
        folder: &Handle,
        path: &Path,
        wanted: TreeId,
        known: Option<TreeId>,
    ) -> Result<()> {
        allow(folder, 0o700).at(path)?;
        // A folder that is the same in the base and in the save is read only once.
        let is_same = known == Some(wanted);
        let known = if is_same {
            Vec::new()
        } else {
            self.base_folder(known)?
        };
        let nodes = self.target.folder(wanted)?;

        let mut files = Vec::new();
        for wanted in &nodes {
            let path = path.join(wanted.name());
            let short = folder.path().join(wanted.name());
            self.budget.add(&path, self.target.length(wanted)?)?;
            self.has_excluded |= self.home.excludes(&path, wanted.is_dir());
            let known = if is_same {
                Some(wanted)
            } else {
                named(&known, &path)
            };
            let place = Place {
                folder,
                path,
                short,
                wanted,
                known,
            };
            if wanted.is_file() && identity(wanted).is_none() {
                files.push(place);
            } else {
                // Restore the collected files first, to read the packs in the order in which they were written.
                self.restore_files(&std::mem::take(&mut files))?;
                self.restore_entry(&place)?;
            }
        }
        self.restore_files(&files)
    }

    /// Restores files that have one name each, in parallel.
    fn restore_files(&self, places: &[Place<'_>]) -> Result<()> {
        let restore = |place| self.finish(&self.fill(place)?, place);
        if places.len() < 2 {
            return places.iter().try_for_each(restore);
        }
        self.threads.install(|| places.par_iter().try_for_each(restore))
    }

    /// Returns the entries of a folder of the base. The list is empty without a base or without such a folder.
    fn base_folder(&self, folder: Option<TreeId>) -> Result<Vec<Node>> {
        match (&self.base, folder) {
            (Some(base), Some(tree)) => base.folder(tree),
            _ => Ok(Vec::new()),
        }
    }

    /// Restores an entry, and everything below it if it is a folder.
    fn restore_entry(&mut self, place: &Place<'_>) -> Result<()> {
        let Place { path, wanted, .. } = place;
        self.home.pipe.advance(0)?;
        if let Some(file) = identity(wanted) {
            if let Some(first) = self.first_names.get(&file) {
                return self.link(first, place).at(path);
            }
            self.first_names.insert(file, path.clone());
        }
        let handle = self.fill(place)?;
        if let Some(tree) = wanted.subtree {
            self.restore_folder(&handle, path, tree, place.known.and_then(|known| known.subtree))?;
        }
        self.finish(&handle, place)
    }

    /// Reuses or creates the entry at a place, and writes its content if it is a file.
    fn fill(&self, place: &Place<'_>) -> Result<Handle> {
        let Place { path, wanted, .. } = place;
        self.home.pipe.advance(0)?;
        let (handle, chunks) = if let Some(existing) = self.reuse(place).at(path)? {
            existing
        } else {
            self.require_room(Amount::default())?;
            (create(place).at(path)?, Vec::new())
        };
        if wanted.is_file() && chunks != chunks_of(wanted) {
            self.write(&handle, place, &chunks, self.target.length(wanted)?)?;
        }
        Ok(handle)
    }

    /// Sets the metadata of an entry. That comes last, because each change of the content would change its time.
    fn finish(&self, handle: &Handle, place: &Place<'_>) -> Result<()> {
        if self.has_metadata(handle, place.wanted) {
            return Ok(());
        }
        self.set_metadata(handle, place).at(&place.path)
    }

    /// Makes a place another name of a restored file.
    fn link(&self, first: &Path, place: &Place<'_>) -> io::Result<()> {
        let file = first.iter().try_fold(self.home.root.clone(), |folder, name| {
            folder.child(name).map(Arc::new)
        })?;
        let existing = place.folder.find(&place.wanted.name())?;
        if existing.map(|(_, stat)| inode(&stat)) != Some(inode(&file.stat()?)) {
            remove(&place.short)?;
            // Follows only the link in /proc.
            linkat(CWD, file.path(), CWD, &place.short, AtFlags::SYMLINK_FOLLOW)?;
        }
        Ok(())
    }

    /// Returns the existing entry at a place with its chunks, unless it must be replaced.
    fn reuse(&self, place: &Place<'_>) -> io::Result<Option<(Handle, Vec<DataId>)>> {
        let wanted = place.wanted;
        let name = place.wanted.name();
        let Some((handle, stat)) = place.folder.find(&name)? else {
            return Ok(None);
        };
        let has_wanted_type = handle
            .describe(&name, &stat)
            .is_ok_and(|node| node.node_type == wanted.node_type);
        if !has_wanted_type {
            return Ok(None);
        }

        let chunks = match place.known {
            _ if !stat.is_file() => Vec::new(),
            Some(known) => chunks_of(known).to_vec(),
            // One more chunk shows that the file is too long.
            None => match self.read_chunks(&handle, chunks_of(wanted).len() + 1) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(None),
                chunks => chunks?,
            },
        };
        if stat.is_dir() || stat.nlink() == 1 {
            return Ok(Some((handle, chunks)));
        }

        // The file has several names, so it must not be changed. Keep it only if it is right already, and only for one entry.
        if chunks != chunks_of(wanted) || !self.has_metadata(&handle, wanted) {
            return Ok(None);
        }
        let is_first_use = self.kept_inodes.lock().insert(inode(&stat));
        Ok(is_first_use.then_some((handle, chunks)))
    }

    /// Returns the ids of the first `limit` chunks of an existing file.
    fn read_chunks(&self, file: &Handle, limit: usize) -> io::Result<Vec<DataId>> {
        let file = File::open(file.path())?;
        let mut chunk = Vec::new();
        let mut ids = Vec::new();
        while ids.len() < limit && (&file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
            self.home.pipe.advance(chunk.len()).map_err(io::Error::other)?;
            ids.push(hash(&chunk).into());
            chunk.clear();
        }
        Ok(ids)
    }

    /// Writes the chunks of a file that differ from the `existing` ones.
    fn write(&self, file: &Handle, place: &Place<'_>, existing: &[DataId], length: u64) -> Result<()> {
        let path = &place.path;
        allow(file, 0o600).at(path)?;
        let file = File::options()
            .read(true)
            .write(true)
            .open(file.path())
            .at(path)?;
        file.set_len(length).at(path)?;
        let chunks = chunks_of(place.wanted).iter().enumerate();
        let changed = chunks.filter(|(number, id)| existing.get(*number) != Some(id));
        // Fetch a repeated chunk only once: a large hole is the same chunk many times.
        for (id, run) in &changed.chunk_by(|(_, id)| **id) {
            let chunk = self.target.chunk(id)?;
            for (number, _) in run {
                self.require_room(Amount::default())?;
                // Beyond the former end of the file, `set_len` has left a hole.
                let is_hole = number >= existing.len();
                write_chunk(&file, (number * CHUNK_BYTES) as u64, &chunk, is_hole).at(path)?;
                self.home.pipe.advance(chunk.len())?;
            }
        }
        Ok(())
    }

    /// Returns whether an entry has the wanted metadata. Metadata that cannot be read counts as different.
    fn has_metadata(&self, handle: &Handle, wanted: &Node) -> bool {
        let Ok(stat) = handle.stat() else {
            return false;
        };
        let Ok(mut node) = handle.describe(&wanted.name(), &stat) else {
            return false;
        };
        if permissions(&node) != safe_permissions(wanted, &stat) || node.meta.mtime != wanted.meta.mtime {
            return false;
        }
        if self.keeps_owners && !has_owner(wanted, &stat) {
            return false;
        }
        // Opening the entry adds its extended attributes to `node`.
        handle.open(&mut node).is_ok() && node.meta.extended_attributes == wanted.meta.extended_attributes
    }

    fn set_metadata(&self, handle: &Handle, Place { short, wanted, .. }: &Place<'_>) -> io::Result<()> {
        if wanted.is_file() || wanted.is_dir() {
            allow(handle, 0o600)?;
            match set_attributes(short, wanted) {
                // The file system has no extended attributes. Go on without them, as `cp -a` does.
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
                set => set?,
            }
        }

        // Set the owner before the permissions, because a change of the owner clears setuid.
        if self.keeps_owners {
            lchown(short, wanted.meta.uid, wanted.meta.gid)?;
        }
        if !wanted.is_symlink() {
            fs::set_permissions(
                handle.path(),
                Permissions::from_mode(safe_permissions(wanted, &handle.stat()?)),
            )?;
        }

        // Before 1970, jiff has negative nanoseconds, which the kernel rejects.
        let time = wanted.meta.mtime.unwrap_or_default();
        let time = Timespec {
            tv_sec: time.as_second() - i64::from(time.subsec_nanosecond() < 0),
            tv_nsec: time.subsec_nanosecond().rem_euclid(1_000_000_000).into(),
        };
        Ok(utimensat(
            CWD,
            short,
            &Timestamps {
                last_access: time,
                last_modification: time,
            },
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }
}

/// Replaces whatever is at a place with an empty entry of the right type.
fn create(
    Place {
        folder,
        short,
        wanted,
        ..
    }: &Place<'_>,
) -> io::Result<Handle> {
    remove(short)?;
    let special = |kind| mknodat(CWD, short, kind, Mode::empty(), 0);
    match wanted.node_type {
        NodeType::File => drop(
            File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(short)?,
        ),
        NodeType::Dir => mkdir(short, Mode::RWXU)?,
        NodeType::Symlink { .. } => symlink(wanted.node_type.to_link(), short)?,
        NodeType::Fifo => special(FileType::Fifo)?,
        NodeType::Socket => special(FileType::Socket)?,
        NodeType::Dev { .. } | NodeType::Chardev { .. } => {
            return Err(io::Error::other("a device is never restored"));
        }
    }
    folder.child(&wanted.name())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => {
            if remove_if_empty(path)? {
                return Ok(());
            }
            open_up(path)?;
            empty_folder(path)?;
            fs::remove_dir(path)
        }
        removed => removed,
    }
}

/// Writes only the blocks of a chunk that differ, so that holes stay holes. If the range `is_hole`, it is not read first.
fn write_chunk(file: &File, offset: u64, chunk: &[u8], is_hole: bool) -> io::Result<()> {
    let mut old = vec![0; chunk.len()];
    if !is_hole {
        file.read_exact_at(&mut old, offset)?;
    }
    let blocks = chunk.chunks(BLOCK_BYTES).zip(old.chunks(BLOCK_BYTES));
    let mut start = 0;
    for (differs, run) in &blocks.chunk_by(|(new, old)| new != old) {
        let end = start + run.map(|(new, _)| new.len()).sum::<usize>();
        if differs {
            file.write_all_at(&chunk[start..end], offset + start as u64)?;
        }
        start = end;
    }
    Ok(())
}

fn set_attributes(path: &Path, wanted: &Node) -> io::Result<()> {
    for name in
        xattr::list(path)?.filter(|name| name.as_encoded_bytes().starts_with(ATTRIBUTE_PREFIX.as_bytes()))
    {
        xattr::remove(path, name)?;
    }
    for attribute in wanted
        .meta
        .extended_attributes
        .iter()
        .filter(|attribute| attribute.name.starts_with(ATTRIBUTE_PREFIX))
    {
        xattr::set(
            path,
            &attribute.name,
            attribute.value.as_deref().unwrap_or_default(),
        )?;
    }
    Ok(())
}

/// Drops setuid and setgid from a file with another owner than in the save, as `cp -a` does.
fn safe_permissions(wanted: &Node, stat: &fs::Metadata) -> u32 {
    if wanted.is_dir() || has_owner(wanted, stat) {
        permissions(wanted) & 0o7777
    } else {
        permissions(wanted) & 0o1777
    }
}

fn has_owner(wanted: &Node, stat: &fs::Metadata) -> bool {
    (wanted.meta.uid, wanted.meta.gid) == (Some(stat.uid()), Some(stat.gid()))
}

/// Adds rights for the owner of a file or folder.
fn allow(handle: &Handle, rights: u32) -> io::Result<()> {
    let mode = handle.stat()?.mode();
    if mode & rights == rights {
        return Ok(());
    }
    fs::set_permissions(handle.path(), Permissions::from_mode(mode | rights))
}

/// Finds the last component of a path among the entries of its folder.
fn named<'a>(nodes: &'a [Node], path: &Path) -> Option<&'a Node> {
    let name = path.file_name()?;
    nodes.get(nodes.binary_search_by(|node| (*node.name()).cmp(name)).ok()?)
}

fn chunks_of(node: &Node) -> &[DataId] {
    node.content.as_deref().unwrap_or_default()
}

fn inode(stat: &fs::Metadata) -> (u64, u64) {
    (stat.dev(), stat.ino())
}
