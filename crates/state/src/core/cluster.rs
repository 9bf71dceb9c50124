//! Operations on the cluster as a whole.

use std::collections::BTreeSet;
use std::sync::Arc;

use regent_types::{ClusterId, NodeId, Revision, TokenId, UserName};
use serde::{Deserialize, Serialize};

use crate::core::tokens;
use crate::core::users::{self, CreateUser};
use crate::level::{FIRST_LEVEL, supported_level};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{Cluster, Quota, RecoveryKey, Restored, Role, User};
use crate::state::State;
use crate::store::tables::{AnyRecord, EventKind};
use crate::txn::Txn;

pub(crate) mod browser_access;
pub(crate) mod budget;
pub(crate) mod change_user;
pub(crate) mod keys;
pub(crate) mod quotas;
pub(crate) mod record;
mod recovery_key;

/// Arguments of [`Operation::InitCluster`](crate::Operation::InitCluster).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct InitCluster {
    pub cluster_id: ClusterId,
    /// Name of the first user, an admin.
    pub admin: UserName,
    /// Password hash in PHC format. `None` if the admin can only authenticate with tokens.
    pub password_hash: Option<String>,
    /// Id and SHA-256 of the first admin token.
    pub token: Option<(TokenId, [u8; 32])>,
}

/// A request that the log records but does not execute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditedRequest {
    /// Transfer of the leadership, to this node if given.
    Transfer(Option<NodeId>),
    /// A backup.
    Backup,
    /// A read of the recovery key.
    RecoveryKey,
}

impl State {
    /// Returns the recovery key, or `None` if the cluster has no keyring and has never had a store.
    pub fn recovery_key(&self) -> Option<&RecoveryKey> {
        self.cluster()?.recovery_key.as_ref()
    }

    /// Returns the limits of users who have the role `user` and no limit of their own.
    pub fn default_quota(&self) -> Quota {
        self.cluster().map_or_default(|cluster| cluster.default_quota)
    }

    /// Returns the quota that applies to a user.
    pub fn quota_of(&self, user: &User) -> Quota {
        if user.role != Role::User {
            return user.quota;
        }
        let default = self.default_quota();
        Quota {
            sessions: user.quota.sessions.or(default.sessions),
            cpu: user.quota.cpu.or(default.cpu),
            memory: user.quota.memory.or(default.memory),
            disk: user.quota.disk.or(default.disk),
            gpu: user.quota.gpu.or(default.gpu),
        }
    }

    /// Returns true if the cluster has a recovery key that no admin has asked for.
    pub fn has_unfetched_key(&self) -> bool {
        self.cluster()
            .is_some_and(|cluster| cluster.recovery_key.is_some() && !cluster.is_key_fetched)
    }
}

/// Initializes the cluster: its id, first admin and built-in templates.
pub(crate) fn init(txn: &mut Txn<'_>, op: &InitCluster) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    if let Some(id) = txn.state().cluster_id() {
        return Err(Rejection::Identity(format!(
            "the cluster is already initialized: its id is {id}"
        )));
    }
    let admin = CreateUser {
        name: op.admin.clone(),
        password_hash: op.password_hash.clone(),
        role: Role::Admin,
        quota: Quota::default(),
    };
    users::create(txn, &admin)?;
    txn.put_without_event(Cluster {
        id: op.cluster_id.clone(),
        feature_level: FIRST_LEVEL,
        recovery_key: None,
        is_key_fetched: false,
        keyring: None,
        rotated_at: Revision(0),
        awaiting_keyring: BTreeSet::new(),
        browser_access: None,
        default_quota: Quota::default(),
        budget: None,
    });
    if let Some(token) = &op.token {
        tokens::insert_for_admin(txn, &op.admin, token, "the first admin token");
    }
    reactions::cluster_created(txn);
    Ok(Outcome::Done)
}

/// Raises the feature level of the cluster.
pub(crate) fn raise_level(txn: &mut Txn<'_>, feature_level: u32) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    if feature_level <= txn.state().feature_level() {
        return Ok(Outcome::Stale);
    }
    if feature_level > supported_level() {
        let why = format!("the leader does not support feature level {feature_level}");
        return Err(Rejection::WrongState(why));
    }
    let mut cluster = Cluster::clone(&find(txn));
    cluster.feature_level = feature_level;
    txn.put_without_event(cluster);
    Ok(Outcome::Done)
}

/// Records a request in the event log if the caller is authorized. The request itself is executed outside the state.
pub(crate) fn audit_request(txn: &mut Txn<'_>, request: &AuditedRequest) -> Applied {
    let cluster = AnyRecord::Cluster(find(txn));
    match request {
        AuditedRequest::Transfer(to) => {
            txn.authorize(Permission::TransferLeadership)?;
            let to = to.map_or_default(|to| format!("to node {to}"));
            txn.emit(EventKind::ClusterTransferRequested, cluster, &to);
        }
        AuditedRequest::RecoveryKey => {
            txn.authorize(Permission::ReadRecoveryKey)?;
            let mut cluster = Cluster::clone(&find(txn));
            if cluster.recovery_key.is_none() {
                let why =
                    "the cluster has no recovery key yet; it gets one when a node starts with --home-store";
                return Err(Rejection::WrongState(why.to_owned()));
            }
            cluster.is_key_fetched = true;
            txn.put(EventKind::ClusterRecoveryKeyRead, cluster);
        }
        AuditedRequest::Backup => {
            txn.authorize(Permission::TakeBackup)?;
            txn.emit(EventKind::ClusterBackupRequested, cluster, "");
        }
    }
    Ok(Outcome::Done)
}

/// Ends the time after a restore in which no lease is granted. Exclusive sessions still wait for their host leases.
pub(crate) fn unfreeze(txn: &mut Txn<'_>) -> Applied {
    txn.authorize(Permission::Unfreeze)?;
    let state = txn.state();
    if let Some(restored) = state.restored()
        && state.leases_frozen(txn.now().0).is_some()
    {
        let restored = Restored {
            no_lease_before: None,
            ..Restored::clone(restored)
        };
        txn.put(EventKind::ClusterUnfrozen, restored);
    }
    Ok(Outcome::Done)
}

/// Lets users log in again after a restore from a backup.
pub(crate) fn confirm_accounts(txn: &mut Txn<'_>) -> Applied {
    txn.authorize(Permission::ConfirmAccounts)?;
    if let Some(restored) = txn.state().restored().filter(|one| one.awaits_confirmation) {
        let restored = Restored {
            awaits_confirmation: false,
            ..Restored::clone(restored)
        };
        txn.put(EventKind::ClusterAccountsConfirmed, restored);
    }
    Ok(Outcome::Done)
}

impl State {
    /// Returns true if the cluster was restored from a backup, and no admin has confirmed its accounts yet.
    pub fn awaits_confirmation(&self) -> bool {
        self.restored()
            .is_some_and(|restored| restored.awaits_confirmation)
    }

    /// Rejects a login with a password or through an identity provider while the accounts may be outdated.
    pub(crate) fn require_confirmed_accounts(&self) -> Result<(), Rejection> {
        if self.awaits_confirmation() {
            return Err(Rejection::Forbidden(
                "the cluster was restored from a backup; logins work again once an admin has run \
                 `regent cluster confirm-accounts`"
                    .to_owned(),
            ));
        }
        Ok(())
    }
}

/// Corrects cluster time by setting its offset. Cluster time is log time plus this offset.
pub(crate) fn correct_time(txn: &mut Txn<'_>, offset_ms: i64) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let cluster = AnyRecord::Cluster(find(txn));
    let by_ms = offset_ms.saturating_sub(txn.state().time_offset());
    if by_ms == 0 {
        return Ok(Outcome::Stale);
    }
    txn.correct_time(offset_ms);
    txn.emit(
        EventKind::ClusterTimeCorrected,
        cluster,
        &format!("by {by_ms} ms"),
    );
    Ok(Outcome::Done)
}

fn find(txn: &Txn<'_>) -> Arc<Cluster> {
    let cluster = txn.state().cluster().cloned();
    cluster.expect("only `InitCluster` is evaluated before the cluster exists")
}
