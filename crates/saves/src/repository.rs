//! Opens a repository, and reads and writes its snapshots with `rustic_core`.
//!
//! Invariant: a folder or chunk that this module returns has the hash that its snapshot names, and each name in a folder is one
//! ordinary component of a path.

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;
use regent_types::id::FileHash;
use rustic_core::repofile::{BlobType, Chunker, ConfigFile, MasterKey, Node, SnapshotFile, Tree};
use rustic_core::{
    BackupOptions, Credentials, DataId, FileType, Id, IndexedFullStatus, KeyOptions, OpenStatus, ReadSource,
    ReadSourceEntry, RepositoryBackends, RepositoryOptions, RusticResult, TreeId,
};
use sha2::{Digest as _, Sha512};

use crate::backend::{Backend, PACK_BYTES, hash};
use crate::entry::Entry;
use crate::error::{Error, Result};
use crate::fork::{self, Blobs};
use crate::index::{self, Key};
use crate::pipe::Pipe;
use crate::protocol::Fork;

/// Size of all chunks of a file but the last. Databases and logs change in place or grow, so fixed chunks suit them.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
/// Size of the entry of a compressed blob in the header of its pack.
const HEADER_ENTRY_BYTES: u64 = 41;
/// Fixed chunks do not use it, but restic requires an irreducible polynomial.
const POLYNOMIAL: u64 = 0x003D_A335_8B4D_C173;
/// The first version of the format with compression. Needs restic 0.14.
const VERSION: u32 = 2;

/// Content of a file. `None` for other entries, and for a file that the parent snapshot certainly has.
pub(crate) type Content = Option<Box<dyn Read + Send>>;

/// Way to open a repository.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// Fails if the repository is missing.
    Existing,
    /// Creates a missing repository, and always adds a key file.
    CreateIfMissing,
}

pub(crate) struct Repository {
    pub(crate) backend: Arc<Backend>,
    closed: rustic_core::Repository<()>,
    key: Credentials,
    /// The same key, for the files that `rustic_core` cannot write.
    pub(crate) key_bytes: Key,
    /// Index files of the snapshot that was loaded last.
    inherited: Mutex<BTreeSet<Id>>,
}

impl Repository {
    pub(crate) fn open(pipe: &Arc<Pipe>, password: &str, mode: OpenMode) -> Result<Self> {
        let backend = Arc::new(Backend::new(pipe.clone()));
        let options = RepositoryOptions::default().no_cache(true);
        let closed = rustic_core::Repository::new(&options, &RepositoryBackends::new(backend.clone(), None))?;

        // Derive the master key from the password. The key file is only for restic: opening it takes 128 MiB and half a second.
        let bytes = Sha512::digest(password);
        let mut key = MasterKey::new();
        key.encrypt = bytes[..32].to_vec();
        key.mac.k = bytes[32..48].to_vec();
        key.mac.r = bytes[48..].to_vec();
        let key = Credentials::Masterkey(key);

        let config = new_config();
        let may_create = mode == OpenMode::CreateIfMissing;
        let is_new = may_create && backend.find(FileType::Config, &Id::default())?.is_none();
        let open = if is_new {
            closed
                .clone()
                .init_with_config(&key, &KeyOptions::default(), config.clone())?
        } else {
            closed.clone().open(&key)?
        };
        // Add a key file even if an interrupted job has left one: no save lists the old file, so nodes do not copy it.
        if may_create {
            open.add_key(password, &KeyOptions::default())?;
        }
        if is_new {
            backend.publish()?;
        }
        if !open.config().has_same_chunker(&config) {
            return Err(Error::Damaged("its chunks have another size".to_owned()));
        }
        Ok(Self {
            backend,
            closed,
            key,
            key_bytes: Key(bytes.into()),
            inherited: Mutex::default(),
        })
    }

    /// Lets reads fail one by one, instead of failing the job. Damaged index files are left out.
    pub(crate) fn tolerate_damage(&self) {
        self.backend.tolerates_damage.store(true, Ordering::Relaxed);
    }

    /// Loads a published snapshot. Further snapshots share its chunks.
    pub(crate) fn load(&self, id: Id) -> Result<Snapshot> {
        let mut file: SnapshotFile = self.unlock()?.get_file(&id.into())?;
        // `publish` has listed the index files of the snapshot in its description.
        let indexes = file.description.iter().flat_map(|text| text.split_whitespace());
        let mut indexes = indexes.map(str::parse).collect::<RusticResult<BTreeSet<_>>>()?;
        if self.backend.tolerates_damage.load(Ordering::Relaxed) {
            indexes.retain(|id| matches!(self.backend.find(FileType::Index, id), Ok(Some(_))));
        }
        self.inherited.lock().clone_from(&indexes);
        *self.backend.indexes.lock() = indexes;
        file.id = id.into();
        self.index(file)
    }

    /// Lets further snapshots share the chunks of these packs. A later [`Repository::load`] undoes that.
    pub(crate) fn reuse(&self, packs: &[(FileHash, u32)]) -> Result<()> {
        index::add_packs(&self.backend, packs, &self.key_bytes)
    }

    /// Writes entries, which are sorted by path, as a snapshot that only this job sees. Reads the content of those that differ
    /// from all parents. The caller must check the result, because `rustic_core` skips an entry after an error.
    pub(crate) fn write(
        &self,
        parents: &[&Snapshot],
        entries: impl Iterator<Item = Result<(Entry, Content)>> + Send + 'static,
    ) -> Result<Snapshot> {
        let pipe = self.backend.pipe.clone();
        let entries = entries.map_while(move |entry| {
            match pipe.advance(0).and(entry) {
                Ok((Entry { path, node }, open)) => Some(Ok(ReadSourceEntry { path, node, open })),
                // `rustic_core` would skip the entry and go on. Fail the job and end the entries instead.
                Err(error) => {
                    pipe.fail(error);
                    None
                }
            }
        });

        let mut options = BackupOptions::default();
        for parent in parents {
            options
                .parent_opts
                .parents
                .push(parent.file.id.to_hex().to_string());
        }
        options.parent_opts.force = parents.is_empty();
        // Version 0.13 has this condition the wrong way round, and compares inodes only if it is set.
        options.parent_opts.ignore_inode = true;

        let source = Source(Mutex::new(Some(entries.fuse())));
        let file = self.unlock()?.to_indexed_ids()?.archive(
            &options,
            &source,
            SnapshotFile::default(),
            &["/".into()],
        )?;
        self.backend.pipe.check()?;
        self.index(file)
    }

    /// Returns a snapshot like one of [`Repository::write`], with another top folder.
    pub(crate) fn with_root(&self, snapshot: &Snapshot, root: TreeId) -> Result<Snapshot> {
        let mut file = SnapshotFile {
            tree: root,
            // It counts only the entries that `rustic_core` has seen.
            summary: None,
            ..snapshot.file.clone()
        };
        // A later pass names it as its parent, by this id.
        self.unlock()?.save_snapshots(vec![file.clone()])?;
        file.id = self.backend.draft_id()?.into();
        self.index(file)
    }

    /// Gives a fork the files of the loaded snapshot that it needs for these blobs. Returns `snapshot` as the fork has it.
    pub(crate) fn take_files(
        &self,
        how: Fork,
        snapshot: &Snapshot,
        needed: Blobs,
        room: Option<u64>,
    ) -> Result<Snapshot> {
        let inherited = self.inherited.lock();
        match how {
            Fork::Share => {
                fork::share(&self.backend, &inherited, &self.key_bytes)?;
                Ok(snapshot.clone())
            }
            Fork::Compact => {
                // The base is deleted only later, and other homes need room, too.
                let max_bytes = room.map_or(u64::MAX, |room| room / 4);
                fork::compact(&self.backend, &inherited, needed, max_bytes, &self.key_bytes)?;
                self.index(snapshot.file.clone())
            }
        }
    }

    /// Returns the summed sizes of the index files of the next snapshot.
    pub(crate) fn index_bytes(&self) -> Result<u64> {
        let indexes = self.backend.indexes.lock().clone();
        let mut bytes = 0;
        for id in indexes {
            bytes += self
                .backend
                .find(FileType::Index, &id)?
                .map_or(0, |file| file.len() as u64);
        }
        Ok(bytes)
    }

    /// Stores a snapshot of [`Repository::write`], and returns its id. restic has no entry for the `top` folder, so the snapshot
    /// gets its owner, and its mode as the label.
    pub(crate) fn publish(&self, snapshot: &Snapshot, tag: &str, top: &std::fs::Metadata) -> Result<Id> {
        index::merge(&self.backend, &self.key_bytes)?;
        let indexes: Vec<_> = self
            .backend
            .indexes
            .lock()
            .iter()
            .map(|id| id.to_hex().to_string())
            .collect();
        let mut file = SnapshotFile {
            description: Some(indexes.join(" ")),
            uid: top.uid(),
            gid: top.gid(),
            label: format!("{:o}", top.mode() & 0o7777),
            parent: None,
            parents: Vec::new(),
            ..snapshot.file.clone()
        };
        file.tags.add(tag.to_owned());
        self.unlock()?.save_snapshots(vec![file])?;
        self.backend.publish()
    }

    /// Sends no request, because the backend keeps the configuration.
    fn unlock(&self) -> Result<rustic_core::Repository<OpenStatus>> {
        Ok(self.closed.clone().open(&self.key)?)
    }

    fn index(&self, file: SnapshotFile) -> Result<Snapshot> {
        Ok(Snapshot {
            file,
            blobs: Arc::new(self.unlock()?.to_indexed()?),
        })
    }
}

fn new_config() -> ConfigFile {
    ConfigFile {
        chunker: Some(Chunker::FixedSize),
        chunk_size: Some(CHUNK_BYTES),
        datapack_size_limit: Some(PACK_BYTES),
        treepack_size_limit: Some(PACK_BYTES),
        ..ConfigFile::new(VERSION, Id::random().into(), POLYNOMIAL)
    }
}

/// Owner and permissions of the top folder of a home.
pub(crate) struct TopFolder {
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) mode: u32,
}

/// One state of a home.
#[derive(Clone)]
pub(crate) struct Snapshot {
    file: SnapshotFile,
    blobs: Arc<rustic_core::Repository<IndexedFullStatus>>,
}

impl Snapshot {
    pub(crate) fn root(&self) -> TreeId {
        self.file.tree
    }

    /// Returns the top folder as [`Repository::publish`] has recorded it, or `None` if the label is not a mode.
    pub(crate) fn top(&self) -> Option<TopFolder> {
        Some(TopFolder {
            user: self.file.uid,
            group: self.file.gid,
            mode: u32::from_str_radix(&self.file.label, 8).ok()?,
        })
    }

    pub(crate) fn has_tag(&self, tag: &str) -> bool {
        self.file.tags.contains(tag)
    }

    /// Returns all entries, sorted by path. Has no limits, so the caller needs a budget for a foreign snapshot.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Result<Entry>> + Send + use<> {
        self.entries_below(PathBuf::new(), self.root())
    }

    /// Returns the entries below a folder, which gets this path. After an error, continues behind the folder that cannot be read.
    pub(crate) fn entries_below(
        &self,
        path: PathBuf,
        tree: TreeId,
    ) -> impl Iterator<Item = Result<Entry>> + Send + use<> {
        let snapshot = self.clone();
        let mut stack = Vec::new();
        // A folder is read in the call after its own entry, so an error always follows the folder that it is about.
        let mut unread = Some((path, tree));
        let mut next = move || {
            if let Some((folder, tree)) = unread.take() {
                stack.extend(
                    snapshot
                        .folder(tree)?
                        .into_iter()
                        .rev()
                        .map(|node| Entry::new(&folder, node)),
                );
            }
            let entry = stack.pop();
            unread = entry
                .as_ref()
                .and_then(|entry| entry.node.subtree.map(|tree| (entry.path.clone(), tree)));
            Ok(entry)
        };
        std::iter::from_fn(move || next().transpose())
    }

    /// Returns the entries of a folder, sorted by name.
    pub(crate) fn folder(&self, id: TreeId) -> Result<Vec<Node>> {
        let is_valid = |node: &Node| {
            let name = node.name();
            let is_special = matches!(name.as_bytes(), b"" | b"." | b"..");
            !is_special && !name.as_bytes().contains(&b'/') && node.is_dir() == node.subtree.is_some()
        };
        let damaged = || Error::Damaged(format!("folder {id} has invalid entries"));
        let blob = self.blob(BlobType::Tree, *id)?;
        let nodes = serde_json::from_slice::<Tree>(&blob)
            .map_err(|_| damaged())?
            .nodes;
        if !nodes.iter().all(is_valid) || !nodes.is_sorted_by(|a, b| a.name() < b.name()) {
            return Err(damaged());
        }
        Ok(nodes)
    }

    /// Returns the length of a file. That differs from its recorded size if it shrank while it was read.
    pub(crate) fn length(&self, node: &Node) -> Result<u64> {
        let mut sum = 0_u64;
        for (number, id) in node.content.iter().flatten().enumerate() {
            let location = self.blobs.get_index_entry(id)?.location;
            // A restore writes chunks by position, so only the last chunk may be short.
            let follows_full_chunks = sum == (number * CHUNK_BYTES) as u64;
            match location.uncompressed_length.map(|length| u64::from(length.get())) {
                Some(length) if follows_full_chunks && length <= CHUNK_BYTES as u64 => sum += length,
                _ => return Err(Error::Damaged(format!("chunk {id} has a wrong length"))),
            }
        }
        Ok(sum)
    }

    /// Returns the bytes that a blob takes in its pack. Fails if the index lacks it.
    pub(crate) fn stored_bytes(&self, kind: BlobType, id: Id) -> Result<u64> {
        let entry = match kind {
            BlobType::Data => self.blobs.get_index_entry(&DataId::from(id))?,
            BlobType::Tree => self.blobs.get_index_entry(&TreeId::from(id))?,
        };
        Ok(u64::from(entry.location.length) + HEADER_ENTRY_BYTES)
    }

    pub(crate) fn chunk(&self, id: DataId) -> Result<Bytes> {
        self.blob(BlobType::Data, *id)
    }

    fn blob(&self, kind: BlobType, id: Id) -> Result<Bytes> {
        let blob = self.blobs.cat_blob(kind, &id.to_hex())?;
        if hash(&blob) != id {
            return Err(Error::Damaged(format!("blob {id} has another hash")));
        }
        Ok(blob)
    }
}

/// Gives an iterator to `rustic_core`.
struct Source<I>(Mutex<Option<I>>);

impl<I: Iterator<Item = RusticResult<ReadSourceEntry<Box<dyn Read + Send>>>> + Send> ReadSource
    for Source<I>
{
    type Open = Box<dyn Read + Send>;
    type Iter = I;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> I {
        self.0.lock().take().expect("an archive reads its source once")
    }
}
