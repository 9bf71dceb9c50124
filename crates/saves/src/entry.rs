//! An entry of a home in restic's terms, and the limits of a home.
//!
//! Invariant: an entry has the same stamp on the disk and in a snapshot, and each change of its file gives it another one.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::Hash;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use regent_types::Memory;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustix::fs::FileType;
use xattr::FileExt as _;
use xxhash_rust::xxh3::Xxh3Default;

use crate::error::{Error, Result};

/// Each level keeps a file descriptor open.
const MAX_DEPTH: usize = 256;
/// A save needs about 100 bytes of memory for each entry.
const MAX_ENTRIES: usize = 5_000_000;
/// The list of a folder is one blob, which takes about 2 KB of memory for each entry.
pub(crate) const MAX_FOLDER_ENTRIES: usize = 250_000;
/// The years 1 and 9999, between which restic can read a time.
const MIN_SECONDS: i64 = -62_135_000_000;
const MAX_SECONDS: i64 = 253_402_000_000;
/// Setuid, setgid and sticky, as Linux and as restic write them.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
/// Prefix of the extended attributes that are saved. The others grant rights that apply only to one machine.
pub(crate) const ATTRIBUTE_PREFIX: &str = "user.";

/// Hash of an entry's path, inode, size and times.
pub(crate) type Stamp = u128;

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// Relative to the home.
    pub(crate) path: PathBuf,
    pub(crate) node: Node,
}

impl Entry {
    pub(crate) fn new(folder: &Path, node: Node) -> Self {
        Self {
            path: folder.join(node.name()),
            node,
        }
    }

    pub(crate) fn stamp(&self) -> Stamp {
        let meta = &self.node.meta;
        let times = [meta.mtime, meta.ctime].map(|time| time.map(Timestamp::as_nanosecond));
        // Include the target: a new symbolic link can get the inode and the times of the link that it replaces.
        let target = self
            .node
            .is_symlink()
            .then(|| self.node.node_type.to_link().as_os_str());
        digest(&(
            self.path.as_os_str(),
            target,
            meta.inode,
            meta.size,
            meta.mode,
            times,
        ))
    }

    /// Also covers the fields that can change without a new time: after a reboot, or in another user namespace. All names of a
    /// file need the same device in one save; see [`identity`].
    pub(crate) fn full_stamp(&self) -> Stamp {
        let meta = &self.node.meta;
        digest(&(self.stamp(), meta.uid, meta.gid, meta.device_id, meta.links))
    }
}

/// Identifies a file that has several names. Returns `None` for all other entries.
///
/// The inode number is not enough, because two files of an inexact save can have the same number.
pub(crate) fn identity(node: &Node) -> Option<u128> {
    let meta = &node.meta;
    (meta.links > 1 && !node.is_dir())
        .then(|| digest(&(meta.device_id, meta.inode, meta.mode, meta.mtime, &node.content)))
}

/// Returns a fast hash. A forced collision can only harm the home that contains it.
fn digest(value: &impl Hash) -> u128 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.digest128()
}

/// Describes a file, without its content and extended attributes. `target` reads a symbolic link.
pub(crate) fn describe(
    name: &OsStr,
    stat: &fs::Metadata,
    target: impl FnOnce() -> io::Result<PathBuf>,
) -> io::Result<Node> {
    let (kind, type_bits) = match FileType::from_raw_mode(stat.mode()) {
        FileType::RegularFile => (NodeType::File, 0),
        FileType::Directory => (NodeType::Dir, 1 << 31),
        FileType::Symlink => (NodeType::from_link(&target()?), 1 << 27),
        FileType::Fifo => (NodeType::Fifo, 1 << 25),
        FileType::Socket => (NodeType::Socket, 1 << 24),
        FileType::CharacterDevice | FileType::BlockDevice | FileType::Unknown => {
            return Err(io::Error::other("a device cannot be saved; delete or exclude it"));
        }
    };
    let special = SPECIAL_BITS.iter().filter(|(linux, _)| stat.mode() & linux != 0);
    let time = |seconds: i64, nanos: i64| {
        Timestamp::new(seconds.clamp(MIN_SECONDS, MAX_SECONDS), nanos.try_into().ok()?).ok()
    };
    let mtime = time(stat.mtime(), stat.mtime_nsec());
    let links = if stat.is_dir() { 0 } else { stat.nlink() };
    let meta = Metadata {
        mode: Some(special.fold(type_bits | stat.mode() & 0o777, |mode, (_, restic)| mode | restic)),
        mtime,
        // With the real access time, each read of a file would change its entry.
        atime: mtime,
        ctime: time(stat.ctime(), stat.ctime_nsec()),
        uid: Some(stat.uid()),
        gid: Some(stat.gid()),
        inode: stat.ino(),
        device_id: if links > 1 { stat.dev() } else { 0 },
        size: if stat.is_file() { stat.len() } else { 0 },
        links,
        ..Metadata::default()
    };
    Ok(Node::new_node(name, kind, meta))
}

/// Returns the permissions of an entry, as Linux writes them.
pub(crate) fn permissions(node: &Node) -> u32 {
    let mode = node.meta.mode.unwrap_or_default();
    let special = SPECIAL_BITS.iter().filter(|(_, restic)| mode & restic != 0);
    special.fold(mode & 0o777, |mode, (linux, _)| mode | linux)
}

/// Adds the extended attributes of a file or folder to its description.
pub(crate) fn read_attributes(file: &File, node: &mut Node) -> io::Result<()> {
    let names = match file.list_xattr() {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(()),
        names => names?,
    };
    let attributes = &mut node.meta.extended_attributes;
    for name in names.filter(|name| name.as_encoded_bytes().starts_with(ATTRIBUTE_PREFIX.as_bytes())) {
        let name = name
            .to_str()
            .ok_or_else(|| io::Error::other("the name of an extended attribute is not UTF-8"))?;
        // `rustic_core` does not export the type of an attribute, so build it from JSON.
        attributes.push(serde_json::from_value(
            serde_json::json!({ "name": name, "value": null }),
        )?);
        attributes.last_mut().expect("one was just added").value = file.get_xattr(name)?;
    }
    attributes.sort();
    Ok(())
}

/// Counts the entries of a home against its limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    max_bytes: u64,
    pub(crate) bytes: u64,
    pub(crate) entries: usize,
}

impl Budget {
    pub(crate) fn new(max_bytes: u64) -> Self {
        Self {
            max_bytes,
            bytes: 0,
            entries: 0,
        }
    }

    /// Adds the entries of a scanned folder, without a check of their depth. Returns false, and adds none, if they would exceed a limit.
    pub(crate) fn add_all(&mut self, entries: usize, bytes: u64) -> bool {
        let fits =
            self.entries + entries <= MAX_ENTRIES && self.bytes.saturating_add(bytes) <= self.max_bytes;
        if fits {
            self.entries += entries;
            self.bytes += bytes;
        }
        fits
    }

    pub(crate) fn add(&mut self, path: &Path, bytes: u64) -> Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        self.entries += 1;
        let limit = if self.bytes > self.max_bytes {
            format!(
                "{}, including the holes of sparse files",
                Memory::rounded(self.max_bytes)
            )
        } else if self.entries > MAX_ENTRIES {
            format!("{MAX_ENTRIES} files")
        } else if path.iter().count() > MAX_DEPTH {
            format!("{MAX_DEPTH} levels of folders")
        } else {
            return Ok(());
        };
        Err(Error::at(
            path,
            format!("with it, the home has more than {limit}; delete or exclude files"),
        ))
    }
}
