//! Direct access to the log without a node, for crash tests. Not part of the public API.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use serde::{Deserialize, Serialize};

use crate::config::{Entry, LeaderId, LogId, Payload, TypeConfig, Vote};
use crate::error::StartError;
use crate::log::{Log, LogError, MemoryDisk, encode_entry};
use crate::offload::Offload;
use crate::parts::Part;
use crate::snapshot::SnapshotStore;
use crate::state::State;

/// Node id of the leader in all entries.
const NODE: u64 = 1;

/// An open log.
#[derive(Clone, derive_more::Debug)]
#[debug("Workbench(..)")]
pub struct Workbench {
    log: Log,
}

/// Contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogContents {
    /// Index of the last purged entry.
    pub purged: Option<u64>,
    /// Index of the last entry stored as committed.
    pub committed: Option<u64>,
    /// Term and node of the vote, and whether it is committed.
    pub vote: Option<(u64, u64, bool)>,
    /// Index of the last entry in the newest snapshot. Only set by [`inspect`].
    pub snapshot: Option<u64>,
    /// All entries, in order.
    pub entries: Vec<EntryDigest>,
}

/// Identifies an entry and its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryDigest {
    /// Index of the entry.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
    /// CRC-32 of the encoded entry.
    pub checksum: u32,
}

impl Workbench {
    /// Opens the log in a data folder like a node does. Blocks while reading it.
    ///
    /// # Errors
    /// The folder is in use, or the log is damaged.
    pub fn open(data: &Path) -> Result<Self, LogError> {
        let log = Log::on_disk(data)?;
        Ok(Self { log })
    }

    /// Opens an in-memory log.
    ///
    /// # Errors
    /// The log is damaged.
    pub fn on(disk: &MemoryDisk) -> Result<Self, LogError> {
        let log = Log::open(disk.engine())?;
        Ok(Self { log })
    }

    /// Appends one entry per body, starting at index `first`. The entries are durable when this returns.
    ///
    /// # Errors
    /// The log has failed.
    pub async fn append(&mut self, term: u64, first: u64, bodies: Vec<Vec<u8>>) -> io::Result<()> {
        let entries: Vec<Entry> = (first..)
            .zip(bodies)
            .map(|(index, body)| entry(term, index, body.into()))
            .collect();
        let (sender, flushed) = TypeConfig::oneshot();
        self.log.append(entries, IOFlushed::signal(sender)).await?;
        flushed.await.map_err(io::Error::other)?
    }

    /// Stores a vote. The vote is durable when this returns.
    ///
    /// # Errors
    /// The log has failed.
    pub async fn vote(&mut self, term: u64, node: u64) -> io::Result<()> {
        self.log.save_vote(&Vote::new(term, node)).await
    }

    /// Removes the entries after `index`. This is durable when the function returns.
    ///
    /// # Errors
    /// The log has failed.
    pub async fn truncate_after(&mut self, index: u64) -> io::Result<()> {
        let last = self.id_of(index).await?;
        self.log.truncate_after(Some(last)).await
    }

    /// Removes the entries up to and including `index`. This becomes durable with the next durable write.
    ///
    /// # Errors
    /// The log has failed.
    pub async fn purge(&mut self, index: u64) -> io::Result<()> {
        let upto = self.id_of(index).await?;
        self.log.purge(upto).await
    }

    /// Stores `index` as the last committed entry. This becomes durable with the next durable write.
    ///
    /// # Errors
    /// The log has failed.
    pub async fn committed(&mut self, index: u64) -> io::Result<()> {
        let committed = self.id_of(index).await?;
        self.log.save_committed(Some(committed)).await
    }

    /// Reads the contents of the log.
    ///
    /// # Errors
    /// An entry cannot be read.
    pub async fn contents(&mut self) -> io::Result<LogContents> {
        let vote = self.log.read_vote().await?;
        let entries = self.log.try_get_log_entries(..).await?;
        Ok(LogContents {
            purged: self.log.purged().map(|id| id.index),
            committed: self.log.read_committed().await?.map(|id| id.index),
            vote: vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id, vote.committed)),
            snapshot: None,
            entries: entries
                .iter()
                .map(|entry| EntryDigest {
                    index: entry.log_id.index,
                    term: entry.log_id.leader_id.term,
                    checksum: crc32fast::hash(&encode_entry(entry)),
                })
                .collect(),
        })
    }

    /// Closes the log and waits until its folder can be opened again.
    pub async fn close(self) {
        let mut ended = self.log.ended();
        drop(self);
        while ended.changed().await.is_ok() {}
    }

    async fn id_of(&mut self, index: u64) -> io::Result<LogId> {
        let found = self.log.try_get_log_entries(index..=index).await?;
        found
            .first()
            .map(|entry| entry.log_id)
            .ok_or_else(|| io::Error::other(format!("no entry at index {index}")))
    }
}

/// Opens the log and snapshots in a data folder like a starting node does, and returns their contents.
/// Opening modifies the folder because it completes interrupted operations, so use a copy.
///
/// # Errors
/// A node would also fail to start on this folder.
pub async fn inspect(data: &Path, empty: Arc<dyn State>) -> Result<LogContents, StartError> {
    let mut bench = Workbench::open(data)?;
    let (snapshots, _) = SnapshotStore::open(data, bench.log.purged(), Offload::Threads, empty, None)?;
    let newest = snapshots.newest().and_then(|(meta, _)| meta.last_log_id);
    let mut contents = bench
        .contents()
        .await
        .map_err(|error| StartError::Raft(error.to_string()))?;
    contents.snapshot = newest.map(|id| id.index);
    bench.close().await;
    Ok(contents)
}

fn entry(term: u64, index: u64, body: Bytes) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: Payload::Normal(Part::whole(body)),
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term, node_id: NODE },
        index,
    }
}
