//! Creates the data folder of a new cluster with one member.
//!
//! The folder is created under a temporary name, synced and renamed, so it is either complete or missing. It
//! looks like the folder of a node that took a snapshot and purged its log: a vote, an identity, a snapshot
//! and no log entries.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::storage::RaftLogStorage;
use regent_types::{ClusterId, NodeId};

use super::error::{OfflineError, failed};
use crate::backup::Backup;
use crate::config::{LeaderId, LogId, Member, SnapshotMeta, StoredMembership, Vote};
use crate::log::Log;
use crate::membership::identity_store;
use crate::membership::manifest::{ClusterManifest, IdentityRecord, ManifestMember, new_cluster_id};
use crate::offload::Offload;
use crate::snapshot::SnapshotStore;
use crate::state::State;

/// Permissions of data folders: only the owner has access.
pub(super) fn private() -> Permissions {
    Permissions::from_mode(0o700)
}

/// The first member of a new cluster.
#[derive(Debug, Clone)]
pub struct FirstMember {
    /// Id of the node.
    pub node: NodeId,
    /// Data folder of the node; must be missing or empty.
    pub data: PathBuf,
    /// `host:port` of the node's peer transport.
    pub peer: String,
    /// Base address of the node's HTTP API.
    pub http: String,
}

/// A cluster that has its ids, but no data folder yet.
#[derive(Debug)]
pub struct NewCluster {
    /// Id of the cluster.
    pub id: ClusterId,
    founder: FirstMember,
    record: IdentityRecord,
}

impl NewCluster {
    /// Chooses the ids. Fails if the folder of the first member is not empty.
    pub fn plan(founder: &FirstMember) -> Result<Self, OfflineError> {
        check_target(&founder.data)?;
        let id = new_cluster_id();
        Ok(Self {
            id: ClusterId::new(&id).expect("hexadecimal digits are a valid cluster id"),
            founder: founder.clone(),
            record: identity_record(founder, id),
        })
    }

    /// Returns the random name of the first member's data folder.
    pub fn incarnation(&self) -> [u8; 16] {
        self.record.incarnation.0
    }

    /// Creates the data folder with `state`. Its log continues after that of `former`. After an error, no new folder exists.
    pub async fn create<S>(&self, state: Arc<dyn State>, former: &Backup<S>) -> Result<(), OfflineError> {
        let start = first_log_id(&self.founder, former.meta.last_log_id, former.voted);
        create(&self.founder, &self.record, state, start).await
    }
}

/// Returns an error if the folder is not empty.
fn check_target(data: &Path) -> Result<(), OfflineError> {
    match fs::read_dir(data) {
        Ok(mut items) => match items.next() {
            None => Ok(()),
            Some(_) => Err(OfflineError::NotEmpty(data.to_owned())),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(source) => Err(failed(data, "cannot list the folder")(source)),
    }
}

async fn create(
    founder: &FirstMember,
    record: &IdentityRecord,
    state: Arc<dyn State>,
    start: LogId,
) -> Result<(), OfflineError> {
    let parent = match founder.data.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    };
    fs::create_dir_all(parent).map_err(failed(parent, "cannot create the folder"))?;
    let temporary = tempfile::Builder::new()
        .permissions(private())
        .prefix(".regent-new-")
        .tempdir_in(parent)
        .map_err(failed(parent, "cannot create a temporary folder"))?;

    let meta = SnapshotMeta {
        last_log_id: Some(start),
        last_membership: StoredMembership::new(Some(start), membership(founder)),
    };
    let (snapshots, _) = SnapshotStore::open(temporary.path(), None, Offload::Threads, state.clone(), None)?;
    snapshots.write(&*state, &meta)?;
    write_log(founder, temporary.path(), start.leader_id.term, record).await?;

    sync_all(temporary.path()).map_err(failed(temporary.path(), "cannot sync the new folder"))?;
    // The operating system only allows this if the target is missing or an empty folder.
    fs::rename(temporary.path(), &founder.data)
        .map_err(failed(&founder.data, "cannot rename the new folder"))?;
    // The folder was renamed, so there is nothing left to delete.
    drop(temporary.keep());
    File::open(parent)
        .and_then(|parent| parent.sync_all())
        .map_err(failed(parent, "cannot sync the folder"))
}

/// Returns the log id at which the new cluster starts: after all old entries, in a new term.
fn first_log_id(founder: &FirstMember, last: Option<LogId>, voted: u64) -> LogId {
    let (term, index) = last.map_or((0, 0), |last| (last.leader_id.term, last.index));
    LogId {
        leader_id: LeaderId {
            term: term.max(voted) + 1,
            node_id: founder.node.0,
        },
        index: index + 1,
    }
}

/// Returns the identity of the only member of a new cluster.
fn identity_record(founder: &FirstMember, cluster: String) -> IdentityRecord {
    let record = IdentityRecord::new(founder.node);
    let listed = ManifestMember {
        incarnation: record.incarnation,
        member: member(founder),
    };
    IdentityRecord {
        manifest: Some(ClusterManifest {
            cluster,
            members: BTreeMap::from([(founder.node.0, listed)]),
        }),
        ..record
    }
}

fn member(founder: &FirstMember) -> Member {
    Member {
        peer: founder.peer.clone(),
        http: founder.http.clone(),
    }
}

/// Returns a Raft membership with this node as the only voter.
fn membership(founder: &FirstMember) -> openraft::Membership<u64, Member> {
    let voters = vec![BTreeSet::from([founder.node.0])];
    let nodes = BTreeMap::from([(founder.node.0, member(founder))]);
    openraft::Membership::new(voters, nodes).expect("the only voter is among the nodes")
}

async fn write_log(
    founder: &FirstMember,
    data: &Path,
    term: u64,
    record: &IdentityRecord,
) -> Result<(), OfflineError> {
    let mut log = Log::on_disk(data)?;
    let mut ended = log.ended();
    identity_store::store(&log, record).await?;
    log.save_vote(&Vote::new(term, founder.node.0))
        .await
        .map_err(failed(data, "cannot store the vote"))?;
    drop(log);
    // `changed` fails once the log is closed.
    let _ = ended.changed().await;
    Ok(())
}

/// Syncs all files and folders in `folder`, recursively.
fn sync_all(folder: &Path) -> std::io::Result<()> {
    for item in fs::read_dir(folder)? {
        let item = item?;
        if item.file_type()?.is_dir() {
            sync_all(&item.path())?;
        } else {
            File::open(item.path())?.sync_all()?;
        }
    }
    File::open(folder)?.sync_all()
}
