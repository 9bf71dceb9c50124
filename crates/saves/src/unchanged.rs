//! Lets a pass leave out the folders in which nothing has changed. Most of its time goes into each entry, and not into its bytes.
//!
//! 1. A scan sums up the entries of each folder, and so does a read of the parent snapshot. A folder is *unchanged* if both have the
//!    same sum for everything below it.
//! 2. The pass enters no unchanged folder, so `rustic_core` stores each as empty. It has no way to take a finished list.
//! 3. [`graft`] gives those their lists from the parent, and writes the lists above them again.
//!
//! Invariant: this decides nothing about exactness. The whole result is read back, and compared with a later scan.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use rustic_core::TreeId;
use rustic_core::repofile::Tree;

use crate::entry::{Budget, Entry};
use crate::error::{Error, Result};
use crate::pipe::Pipe;
use crate::repository::{Repository, Snapshot};
use crate::trees::TreeWriter;

/// Least number of entries that a pass leaves out. Fewer do not justify the further pack and index file of a graft.
const MIN_ENTRIES: usize = 1_000;
/// Limit of the memory for the sums of one home or snapshot: enough for about 200,000 folders. A single path can have 64 KiB.
/// Beyond the limit, a pass enters all folders.
const MAX_SUMS_BYTES: usize = 32 << 20;
/// Memory for the sum of a folder, besides its path.
const SUM_BYTES: usize = 100;

/// Sum of some entries.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    digest: u128,
    pub(crate) entries: usize,
    pub(crate) bytes: u64,
}

impl Sum {
    fn add(&mut self, other: Self) {
        self.digest = self.digest.wrapping_add(other.digest);
        self.entries += other.entries;
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// Sum of the entries that are directly in each folder.
#[derive(Default)]
pub(crate) struct FolderSums {
    by_folder: HashMap<PathBuf, Sum>,
    memory: usize,
}

impl FolderSums {
    pub(crate) fn add(&mut self, entry: &Entry) {
        if self.is_over_limit() {
            return;
        }
        let folder = entry.path.parent().expect("an entry has a name");
        let own = Sum {
            digest: entry.full_stamp(),
            entries: 1,
            bytes: entry.node.meta.size,
        };
        if let Some(sum) = self.by_folder.get_mut(folder) {
            sum.add(own);
        } else {
            self.memory += folder.as_os_str().len() + SUM_BYTES;
            self.by_folder.insert(folder.to_owned(), own);
        }
    }

    /// Returns true if the sums lack entries, and must not be compared.
    fn is_over_limit(&self) -> bool {
        self.memory > MAX_SUMS_BYTES
    }

    /// Returns the sum of everything below each folder.
    fn totals(&self) -> HashMap<&Path, Sum> {
        let mut totals = HashMap::<_, Sum>::new();
        #[expect(clippy::iter_over_hash_type, reason = "a sum is the same in any order")]
        for (folder, sum) in &self.by_folder {
            for above in folder.ancestors() {
                totals.entry(above).or_default().add(*sum);
            }
        }
        totals
    }
}

/// A folder that a pass need not enter.
#[derive(Clone, Copy)]
pub(crate) struct Folder {
    /// Its list in the parent.
    pub(crate) tree: TreeId,
    pub(crate) total: Sum,
}

/// Unchanged folders by their paths.
pub(crate) type Folders = HashMap<PathBuf, Folder>;

/// Returns the outermost unchanged folders, or none if they would save no time.
pub(crate) fn find(
    scanned: &FolderSums,
    parent: &Snapshot,
    mut budget: Budget,
    pipe: &Pipe,
) -> Result<Folders> {
    if scanned.is_over_limit() {
        return Ok(Folders::new());
    }
    let current = scanned.totals();
    let entries = current.get(Path::new("")).map_or(0, |total| total.entries);
    if entries < MIN_ENTRIES {
        return Ok(Folders::new());
    }

    // A hostile parent can have any size. One that is much larger than the home takes longer to read than the home.
    let mut saved = FolderSums::default();
    let mut trees = Vec::new();
    for entry in parent.entries() {
        let entry = entry?;
        pipe.advance(0)?;
        saved.add(&entry);
        if saved.is_over_limit() || budget.add(&entry.path, 0).is_err() || budget.entries > 2 * entries {
            return Ok(Folders::new());
        }
        if current.contains_key(entry.path.as_path()) {
            trees.extend(entry.node.subtree.map(|tree| (entry.path, tree)));
        }
    }

    let saved = saved.totals();
    let is_unchanged = |path: &Path| current.get(path) == saved.get(path);
    let is_outermost = |path: &Path| {
        path.parent()
            .is_none_or(|above| above.as_os_str().is_empty() || !is_unchanged(above))
    };
    let mut folders = Folders::new();
    for (path, tree) in trees {
        if is_unchanged(&path) && is_outermost(&path) {
            let total = current[path.as_path()];
            folders.insert(path, Folder { tree, total });
        }
    }
    if folders.values().map(|folder| folder.total.entries).sum::<usize>() < MIN_ENTRIES {
        folders.clear();
    }
    Ok(folders)
}

/// Returns a snapshot like `written`, in which these folders have their lists from the parent.
pub(crate) fn graft(repository: &Repository, written: &Snapshot, folders: &Folders) -> Result<Snapshot> {
    let mut graft = Graft {
        written,
        folders,
        above: folders.keys().flat_map(|path| path.ancestors().skip(1)).collect(),
        trees: TreeWriter::new(repository, written),
    };
    let root = graft.rewrite(Path::new(""), written.root())?;
    graft.trees.finish(root)
}

struct Graft<'a> {
    written: &'a Snapshot,
    folders: &'a Folders,
    /// The folders that contain those.
    above: HashSet<&'a Path>,
    trees: TreeWriter<'a>,
}

impl Graft<'_> {
    /// Returns the new list of a folder. The walk has limited the depth of the recursion.
    fn rewrite(&mut self, path: &Path, tree: TreeId) -> Result<TreeId> {
        let mut nodes = self.written.folder(tree)?;
        for node in &mut nodes {
            let Some(subtree) = node.subtree else { continue };
            let child = path.join(node.name());
            if let Some(unchanged) = self.folders.get(&child) {
                node.subtree = Some(unchanged.tree);
            } else if self.above.contains(child.as_path()) {
                node.subtree = Some(self.rewrite(&child, subtree)?);
            }
        }
        let (list, id) = Tree { nodes }.serialize().map_err(|_| Error::Incomplete)?;
        self.trees.add(id, &list)?;
        Ok(id)
    }
}
