//! Snapshot files that are sent to or received from other nodes.
//!
//! openraft stops a node that cannot install a received snapshot, and a file may be damaged after it was
//! written. Therefore every snapshot is verified before it is sent, and again when it is received.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;

use super::error::SnapshotError;
use super::format::{self, BUFFER_BYTES, Header, read_file};
use super::room::Sparing;
use crate::offload::Offload;
use crate::state::State;

/// File extension of snapshots that are being written or received.
pub(super) const TEMPORARY_EXTENSION: &str = "part";

/// Returns the snapshot folder of a data folder.
pub(super) fn snapshot_folder(data: &Path) -> PathBuf {
    data.join("snapshots")
}

/// A complete snapshot file; openraft's `SnapshotData`.
///
/// A received snapshot has a temporary name until it is installed. If it is never installed, dropping the
/// last handle deletes the file.
#[derive(Clone, derive_more::Debug)]
#[debug("SnapshotFile({path:?})")]
pub(crate) struct SnapshotFile {
    path: PathBuf,
    temporary: Option<Arc<TemporaryFile>>,
    /// Contents of a received file, kept so that installing it does not read the file again.
    content: Option<(Header, Arc<dyn State>)>,
    /// True if the file was found damaged after it was stored.
    damaged: Arc<AtomicBool>,
    offload: Offload,
}

impl SnapshotFile {
    /// Creates a handle to a file in the snapshot store.
    pub(super) fn stored(path: PathBuf, offload: Offload) -> Self {
        Self {
            path,
            temporary: None,
            content: None,
            damaged: Arc::default(),
            offload,
        }
    }

    /// Verifies the file, opens it for sending and returns its size in bytes. The open file stays readable if
    /// the store deletes it. If the file is damaged, the store replaces it when openraft next asks for a
    /// snapshot.
    pub(crate) async fn open(&self) -> io::Result<(OutgoingSnapshot, u64)> {
        let path = self.path.clone();
        let opened = self.offload.run(move || {
            let mut file = File::open(&path)?;
            let checked = format::check(&path, &mut BufReader::with_capacity(BUFFER_BYTES, &file));
            file.rewind()?;
            let size = file.metadata()?.len();
            Ok::<_, io::Error>((file, size, checked))
        });
        let (file, size, checked) = opened.await??;
        if let Err(error) = checked {
            self.damaged.store(true, Ordering::Relaxed);
            return Err(error.into());
        }
        let outgoing = OutgoingSnapshot {
            file: Arc::new(file),
            offload: self.offload,
        };
        Ok((outgoing, size))
    }

    /// Returns true if the file was found damaged after it was stored.
    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Returns the contents of the file. Reads and verifies the file unless it was received.
    pub(super) fn content(&self, like: &dyn State) -> Result<(Header, Arc<dyn State>), SnapshotError> {
        match &self.content {
            Some(content) => Ok(content.clone()),
            None => read_file(&self.path, like),
        }
    }

    /// Where it is.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns true if the file was received and is not installed yet.
    pub(super) fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }
}

/// A snapshot that is being sent.
#[derive(Debug)]
pub(crate) struct OutgoingSnapshot {
    file: Arc<File>,
    offload: Offload,
}

impl OutgoingSnapshot {
    /// Reads exactly `bytes` bytes.
    pub(crate) async fn read(&mut self, bytes: usize) -> io::Result<Vec<u8>> {
        let file = self.file.clone();
        let read = self.offload.run(move || {
            let mut chunk = vec![0; bytes];
            (&*file).read_exact(&mut chunk)?;
            Ok(chunk)
        });
        read.await?
    }
}

/// A snapshot that is being received. The file is identical to the sender's.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    file: Arc<File>,
    temporary: TemporaryFile,
    offload: Offload,
}

impl IncomingSnapshot {
    /// Creates a temporary file in the snapshot folder of the data folder `data`.
    pub(crate) async fn create(data: &Path, offload: Offload) -> io::Result<Self> {
        /// Two transfers may overlap if the connection of the first one broke without being noticed.
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let folder = snapshot_folder(data);
        let path = folder.join(format!("received-{number}.{TEMPORARY_EXTENSION}"));
        let created = offload.run(move || {
            std::fs::create_dir_all(&folder)?;
            let temporary = TemporaryFile(path);
            let file = File::create(&temporary.0)?;
            Ok::<_, io::Error>((Arc::new(file), temporary))
        });
        let (file, temporary) = created.await??;
        Ok(Self {
            file,
            temporary,
            offload,
        })
    }

    /// Appends bytes to the file.
    pub(crate) async fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        let file = self.file.clone();
        self.offload.run(move || Sparing(&file).write_all(&bytes)).await?
    }

    /// Syncs, reads and verifies the file. It keeps its temporary name until it is installed.
    pub(crate) async fn finish(self, like: Arc<dyn State>) -> io::Result<SnapshotFile> {
        let path = self.temporary.0.clone();
        let content = self.offload.run({
            let path = path.clone();
            move || {
                self.file.sync_all()?;
                Ok::<_, io::Error>(read_file(&path, &*like)?)
            }
        });
        let content = content.await??;
        Ok(SnapshotFile {
            path,
            temporary: Some(Arc::new(self.temporary)),
            content: Some(content),
            damaged: Arc::default(),
            offload: self.offload,
        })
    }
}

/// A temporary file, deleted on drop. Installing renames the file, so that nothing is left to delete.
#[derive(Debug)]
pub(super) struct TemporaryFile(pub(super) PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // If this fails, the next start of the node removes the file.
        let _ = std::fs::remove_file(&self.0);
    }
}
