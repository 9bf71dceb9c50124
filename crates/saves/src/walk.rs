//! Lists a home while a hostile program may be changing it.
//!
//! Invariant: each system call has an open folder and one name in it, and follows no link. So a folder that is swapped for a link
//! leads nowhere else, and the length of a path does not matter. An entry is omitted in silence only if it is excluded or has
//! vanished.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat, openat2, readlinkat};
use rustix::io::Errno;

use crate::entry::{Budget, Entry, MAX_FOLDER_ENTRIES, describe, read_attributes};
use crate::error::{At as _, Error, Result};
use crate::pipe::Pipe;
use crate::protocol::{Job, Mark};
use crate::unchanged::Folders;

/// A program that has a lease on a file gets one second to release it. A blocking call would wait for 45.
const LEASE_ATTEMPTS: usize = 50;
const LEASE_INTERVAL: Duration = Duration::from_millis(20);
/// Limit of the skipped entries that keep their last saved versions. A folder with all below it is one entry.
const MAX_SKIPPED: usize = MAX_FOLDER_ENTRIES;
/// Length from which the list of skipped entries names no further one. The log cuts longer texts.
const MAX_SKIPPED_TEXT_BYTES: usize = 700;
/// Unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;
const READABLE_BY_ALL: u32 = 0o444;
/// Links with which Chromium and Electron lock a profile. Without isolation, a restored lock would name another machine, or lead to
/// the browser of the original home.
const BROWSER_LOCKS: [&str; 3] = ["SingletonCookie", "SingletonLock", "SingletonSocket"];

/// Folder of a job, with its rules.
#[derive(Clone)]
pub(crate) struct Home {
    pub(crate) root: Arc<Handle>,
    pub(crate) budget: Budget,
    pub(crate) pipe: Arc<Pipe>,
    /// Entries that this job has failed to read. Later walks skip them.
    pub(crate) unreadable: Arc<Mutex<HashMap<PathBuf, Error>>>,
    /// Number of those that have failed in the middle of their content.
    pub(crate) cut_files: Arc<AtomicUsize>,
    excluded: Arc<Gitignore>,
}

impl Home {
    pub(crate) fn open(folder: &Path, job: &Job, pipe: Arc<Pipe>) -> Result<Self> {
        let mut excluded = GitignoreBuilder::new(".");
        for line in BROWSER_LOCKS
            .into_iter()
            .chain(job.exclude.iter().map(String::as_str))
        {
            excluded.add_line(None, line)?;
        }
        let root =
            rustix::fs::open(folder, Handle::FLAGS | OFlags::DIRECTORY, Mode::empty()).at(Path::new(""))?;
        Ok(Self {
            root: Arc::new(Handle(root.into())),
            budget: Budget::new(job.max_bytes),
            pipe,
            unreadable: Arc::default(),
            cut_files: Arc::default(),
            excluded: Arc::new(excluded.build()?),
        })
    }

    pub(crate) fn excludes(&self, path: &Path, is_folder: bool) -> bool {
        self.excluded.matched(path, is_folder).is_ignore()
    }

    /// Returns all entries, sorted by path. The caller must stop at the first error.
    pub(crate) fn walk(&self) -> Walk {
        self.walk_except(Arc::default())
    }

    /// Like [`Home::walk`], but does not enter these folders. Their entries get the `subtree` that they have in the parent.
    pub(crate) fn walk_except(&self, unchanged: Arc<Folders>) -> Walk {
        Walk {
            unchanged,
            is_new: true,
            home: self.clone(),
            levels: Vec::new(),
            has_missed: false,
            skipped: Skipped::default(),
            used_bytes: 0,
            linked: HashSet::new(),
        }
    }

    /// Visits all entries, and sums them up.
    pub(crate) fn scan(&self, mut visit: impl FnMut(&Entry)) -> Result<Scan> {
        // The top folder has no stamp that would show a rename in it, so compare its change time before and after the walk.
        let top_changed_at = || {
            self.root
                .stat()
                .map(|stat| (stat.ctime(), stat.ctime_nsec()))
                .at(Path::new(""))
        };
        let before = top_changed_at()?;
        let mut walk = self.walk();
        let mut sum = 0_u128;
        let mut changed_at = None;
        for found in &mut walk {
            let entry = found?.entry;
            sum = sum.wrapping_add(entry.stamp());
            changed_at = changed_at.max(entry.node.meta.ctime);
            visit(&entry);
        }
        let is_complete = !walk.has_missed && top_changed_at()? == before;
        Ok(Scan {
            fingerprint: is_complete.then_some(sum),
            entries: walk.home.budget.entries as u64,
            changed_at,
            skipped: walk.skipped,
            used_bytes: walk.used_bytes,
        })
    }
}

#[derive(Default)]
pub(crate) struct Scan {
    /// Sum of all stamps. `None` if a rename may have hidden an entry.
    pub(crate) fingerprint: Option<u128>,
    /// Size of all files, without holes and further names of a file.
    pub(crate) used_bytes: u64,
    pub(crate) entries: u64,
    /// Latest change time of any entry.
    pub(crate) changed_at: Option<Timestamp>,
    pub(crate) skipped: Skipped,
}

impl Scan {
    pub(crate) fn equals(&self, mark: &Mark) -> bool {
        self.fingerprint.is_some() && self.fingerprint == mark.fingerprint
    }
}

/// Entries that cannot be saved.
#[derive(Default)]
pub(crate) struct Skipped {
    /// The first [`MAX_SKIPPED`] of them.
    pub(crate) paths: HashSet<PathBuf>,
    pub(crate) count: usize,
    pub(crate) has_read_errors: bool,
    /// Errors of the first ones.
    text: String,
    named: usize,
}

impl Skipped {
    fn add(&mut self, path: PathBuf, error: &Error) {
        self.count += 1;
        self.has_read_errors |= matches!(
            error,
            Error::File {
                is_read_error: true,
                ..
            }
        );
        if self.paths.len() < MAX_SKIPPED {
            self.paths.insert(path);
        }
        if self.text.len() < MAX_SKIPPED_TEXT_BYTES {
            if self.named > 0 {
                self.text += "; ";
            }
            self.text += &error.to_string();
            self.named += 1;
        }
    }

    /// Returns a text for the owner, or `None` if there are none.
    pub(crate) fn describe(&self) -> Option<String> {
        match self.count {
            0 => None,
            count if count == self.named => Some(self.text.clone()),
            count => Some(format!("{count} entries, among them {}", self.text)),
        }
    }
}

/// Reference to an inode of any type. It stays the same whatever happens to the name, and opens no pipe or device.
pub(crate) struct Handle(File);

impl Handle {
    const FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

    pub(crate) fn child(&self, name: &OsStr) -> io::Result<Self> {
        let mount_point = || io::Error::other("it is a mount point; unmount or exclude it");
        match openat2(&self.0, name, Self::FLAGS, Mode::empty(), ResolveFlags::NO_XDEV) {
            Err(Errno::XDEV) => Err(mount_point()),
            // `openat2` is missing before Linux 5.6, and under an old filter of system calls. Compare the devices instead, which
            // misses a bind mount of the same file system.
            Err(Errno::NOSYS | Errno::PERM) => {
                let child = Self(openat(&self.0, name, Self::FLAGS, Mode::empty())?.into());
                let stat = child.stat()?;
                if stat.is_dir() && stat.dev() != self.stat()?.dev() {
                    return Err(mount_point());
                }
                Ok(child)
            }
            child => Ok(Self(child?.into())),
        }
    }

    /// Returns a child with its status, or `None` if it does not exist.
    pub(crate) fn find(&self, name: &OsStr) -> io::Result<Option<(Self, fs::Metadata)>> {
        match self.child(name) {
            Ok(child) => child.stat().map(|stat| Some((child, stat))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns a short path that leads to this inode.
    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    pub(crate) fn stat(&self) -> io::Result<fs::Metadata> {
        self.0.metadata()
    }

    pub(crate) fn describe(&self, name: &OsStr, stat: &fs::Metadata) -> io::Result<Node> {
        describe(name, stat, || {
            Ok(OsString::from_vec(readlinkat(&self.0, "", [])?.into_bytes()).into())
        })
    }

    /// Adds the extended attributes to the description of a file or folder. Returns a file, open for reading.
    pub(crate) fn open(&self, node: &mut Node) -> io::Result<Option<File>> {
        if !node.is_file() && !node.is_dir() {
            return Ok(None);
        }
        let mut attempts = 1..LEASE_ATTEMPTS;
        let file = loop {
            match rustix::fs::open(self.path(), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
                Err(Errno::WOULDBLOCK) if attempts.next().is_some() => std::thread::sleep(LEASE_INTERVAL),
                opened => break opened?.into(),
            }
        };
        read_attributes(&file, node)?;
        Ok(node.is_file().then_some(file))
    }
}

/// Entry of a walk, without its extended attributes.
pub(crate) struct Found {
    pub(crate) entry: Entry,
    handle: Arc<Handle>,
}

impl Found {
    /// Completes the entry. Returns a file, open for reading.
    pub(crate) fn open(&mut self) -> Result<Option<File>> {
        self.handle.open(&mut self.entry.node).at(&self.entry.path)
    }
}

pub(crate) struct Walk {
    home: Home,
    unchanged: Arc<Folders>,
    /// The top folder is not listed yet.
    is_new: bool,
    /// Open folders, from the top folder down to the current folder.
    levels: Vec<Level>,
    /// A listed name has vanished.
    has_missed: bool,
    used_bytes: u64,
    /// Inodes of the visited files that have several names.
    linked: HashSet<u64>,
    skipped: Skipped,
}

/// Folder that a walk has entered.
struct Level {
    path: PathBuf,
    folder: Arc<Handle>,
    remaining_names: std::vec::IntoIter<OsString>,
}

impl Iterator for Walk {
    type Item = Result<Found>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step().transpose()
    }
}

impl Walk {
    fn step(&mut self) -> Result<Option<Found>> {
        self.home.pipe.advance(0)?;
        if std::mem::take(&mut self.is_new) {
            self.enter(PathBuf::new(), self.home.root.clone())?;
        }
        while let Some(level) = self.levels.last_mut() {
            let Some(name) = level.remaining_names.next() else {
                self.levels.pop();
                continue;
            };
            let path = level.path.join(&name);
            let folder = level.folder.clone();
            match self.visit(&folder, &name, &path) {
                Ok(Some(found)) => return Ok(Some(found)),
                Ok(None) => self.has_missed = true,
                // Skip an entry that cannot be saved, so that the others still are.
                Err(error) => self.skipped.add(path, &error),
            }
            self.home.pipe.advance(0)?;
        }
        Ok(None)
    }

    /// Returns an entry, and enters it if it is a folder. Returns `None` if it has vanished. An error leaves the walk as it was.
    fn visit(&mut self, folder: &Handle, name: &OsStr, path: &Path) -> Result<Option<Found>> {
        if let Some(error) = self.home.unreadable.lock().get(path) {
            return Err(error.clone());
        }
        let Some((handle, stat)) = folder.find(name).at(path)? else {
            return Ok(None);
        };
        let handle = Arc::new(handle);
        let mut node = handle.describe(name, &stat).at(path)?;

        // Count on a copy, so that a skipped entry uses none of the budget.
        let mut budget = self.home.budget;
        budget.add(path, node.meta.size)?;
        if node.is_dir() {
            // An unchanged folder still counts against the limits.
            match self.unchanged.get(path) {
                Some(folder) if budget.add_all(folder.total.entries, folder.total.bytes) => {
                    node.subtree = Some(folder.tree);
                }
                Some(_) | None => self.enter(path.to_owned(), handle.clone())?,
            }
        } else if stat.mode() & READABLE_BY_ALL != READABLE_BY_ALL {
            // The file may be unreadable. Try it now: each walk must skip the same entries, whether it reads them or not.
            handle.open(&mut node.clone()).at(path)?;
        }
        self.home.budget = budget;

        // Count a file with several names once, and leave out holes.
        if stat.is_file() && (stat.nlink() == 1 || self.linked.insert(stat.ino())) {
            self.used_bytes += stat.len().min(stat.blocks().max(1) * STAT_BLOCK_BYTES);
        }
        Ok(Some(Found {
            entry: Entry {
                path: path.to_owned(),
                node,
            },
            handle,
        }))
    }

    fn enter(&mut self, path: PathBuf, folder: Arc<Handle>) -> Result<()> {
        let remaining_names = self.list(&path, &folder)?.into_iter();
        self.levels.push(Level {
            path,
            folder,
            remaining_names,
        });
        Ok(())
    }

    /// Returns the sorted names in a folder, without those that are excluded.
    fn list(&self, path: &Path, folder: &Handle) -> Result<Vec<OsString>> {
        let mut names = Vec::new();
        for item in fs::read_dir(folder.path()).at(path)? {
            let item = item.at(path)?;
            let is_folder = item.file_type().is_ok_and(|kind| kind.is_dir());
            if !self.home.excludes(&path.join(item.file_name()), is_folder) {
                names.push(item.file_name());
            }
            if names.len() > MAX_FOLDER_ENTRIES {
                return Err(Error::at(
                    path,
                    format!("it has more than {MAX_FOLDER_ENTRIES} entries; split or exclude it"),
                ));
            }
        }
        names.sort_unstable();
        // A name that is deleted and created during the listing can appear twice.
        names.dedup();
        Ok(names)
    }
}
