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

use openraft::storage::RaftLogStorage;
use regent_state::record::RecoveryKey;
use regent_state::{KeptTokens, RestorePlan, State, Summary};
use regent_types::keys::Keyring;
use regent_types::{ClusterId, NodeId, Revision, TokenId};

use super::error::{OfflineError, failed};
use crate::config::{LeaderId, LogId, Member, SnapshotMeta, StoredMembership, Vote};
use crate::log::Log;
use crate::membership::identity_store;
use crate::membership::manifest::{ClusterManifest, IdentityRecord, ManifestMember, new_cluster_id};
use crate::offload::Offload;
use crate::snapshot::SnapshotStore;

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

/// Options for restoring a state into a new cluster.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// Current wall clock in milliseconds since the Unix epoch.
    pub at: u64,
    /// Revisions of the new cluster start above this one. Needed only after a restore with a clock that was
    /// ahead.
    pub above: Revision,
    /// API tokens that stay valid.
    pub kept_tokens: KeptTokens,
    /// True for a backup, whose accounts an admin must confirm.
    pub is_backup: bool,
    /// The operator confirms that no process acts on a lease of the old cluster. New leases can then be
    /// granted without waiting.
    pub old_cluster_is_dead: bool,
    /// Token of a new administrator: its id and the SHA-256 hash of its secret.
    pub admin_token: Option<(TokenId, [u8; 32])>,
    /// Recovery key that the operator has passed. Used if the state is from before the first store.
    pub recovery_key: Option<RecoveryKey>,
}

/// A new cluster that was created by a restore or a recovery.
#[derive(Debug, Clone)]
pub struct RestoredCluster {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// Id of the cluster that the state comes from.
    pub former: ClusterId,
    /// First revision of the new cluster.
    pub revision: Revision,
    /// Summary of the restored state.
    pub content: Summary,
    /// The CA, if the nodes issue their own certificates. The new node needs it before it can start.
    pub keyring: Option<Keyring>,
}

/// Returns an error if the folder is not empty.
pub(super) fn check_target(data: &Path) -> Result<(), OfflineError> {
    match fs::read_dir(data) {
        Ok(mut items) => match items.next() {
            None => Ok(()),
            Some(_) => Err(OfflineError::NotEmpty(data.to_owned())),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(source) => Err(failed(data, "cannot list the folder")(source)),
    }
}

/// Creates a new cluster from `state`. `last` is the last log entry in the state, and `voted` the highest
/// term of any known vote.
pub(super) async fn create(
    founder: &FirstMember,
    terms: &RestoreOptions,
    state: &State,
    last: Option<LogId>,
    voted: u64,
) -> Result<RestoredCluster, OfflineError> {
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

    let record = identity_record(founder);
    let manifest = record
        .manifest
        .as_ref()
        .expect("the record was created with a manifest");
    let cluster = ClusterId::new(&manifest.cluster).expect("hexadecimal digits are a valid cluster id");
    let start = first_log_id(founder, last, voted);
    let state = state.restored_as(&RestorePlan {
        cluster: cluster.clone(),
        node: founder.node,
        incarnation: record.incarnation.0,
        peer: founder.peer.clone(),
        http: founder.http.clone(),
        at: terms.at,
        above: terms.above,
        kept_tokens: terms.kept_tokens,
        is_backup: terms.is_backup,
        old_cluster_is_dead: terms.old_cluster_is_dead,
        admin_token: terms.admin_token.clone(),
        recovery_key: terms.recovery_key.clone(),
    })?;
    let meta = SnapshotMeta {
        last_log_id: Some(start),
        last_membership: StoredMembership::new(Some(start), membership(founder)),
    };
    let (snapshots, _) = SnapshotStore::open(temporary.path(), None, Offload::Threads)?;
    snapshots.write(&state, &meta)?;
    write_log(founder, temporary.path(), start.leader_id.term, &record).await?;

    sync_all(temporary.path()).map_err(failed(temporary.path(), "cannot sync the new folder"))?;
    // The operating system only allows this if the target is missing or an empty folder.
    fs::rename(temporary.path(), &founder.data)
        .map_err(failed(&founder.data, "cannot rename the new folder"))?;
    // The folder was renamed, so there is nothing left to delete.
    drop(temporary.keep());
    File::open(parent)
        .and_then(|parent| parent.sync_all())
        .map_err(failed(parent, "cannot sync the folder"))?;
    let restored = state.restored().expect("the state was just restored");
    Ok(RestoredCluster {
        cluster,
        former: restored.from[0].clone(),
        revision: restored.revision,
        content: state.summary(),
        keyring: state.keyring().cloned(),
    })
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
fn identity_record(founder: &FirstMember) -> IdentityRecord {
    let record = IdentityRecord::new(founder.node);
    let listed = ManifestMember {
        incarnation: record.incarnation,
        member: member(founder),
    };
    IdentityRecord {
        manifest: Some(ClusterManifest {
            cluster: new_cluster_id(),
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
