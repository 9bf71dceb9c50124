//! Sets the default quota, and changes single limits of a quota in one step, so that two admins never undo each other's change.

use regent_types::UserName;
use serde::{Deserialize, Serialize};

use super::find;
use crate::core::users;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{Cluster, Quota, User};
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Arguments of [`Operation::ChangeQuota`](crate::Operation::ChangeQuota). `None` keeps a limit, and `Some(None)` removes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the limits are those of `Quota`")]
pub struct ChangeQuota {
    /// `None` for the default quota.
    pub user: Option<UserName>,
    pub sessions: Option<Option<u32>>,
    pub cpu: Option<Option<u64>>,
    pub memory: Option<Option<u64>>,
    pub disk: Option<Option<u64>>,
    pub gpu: Option<Option<u32>>,
}

pub(crate) fn apply(txn: &mut Txn<'_>, op: &ChangeQuota) -> Applied {
    let Some(name) = &op.user else {
        let quota = op.applied_to(txn.state().default_quota());
        return set_default_quota(txn, quota);
    };
    txn.authorize(Permission::SetQuota)?;
    let quota = op.applied_to(txn.state().require::<User>(name)?.quota);
    users::set_quota(txn, name, quota)
}

impl ChangeQuota {
    fn applied_to(&self, quota: Quota) -> Quota {
        Quota {
            sessions: self.sessions.unwrap_or(quota.sessions),
            cpu: self.cpu.unwrap_or(quota.cpu),
            memory: self.memory.unwrap_or(quota.memory),
            disk: self.disk.unwrap_or(quota.disk),
            gpu: self.gpu.unwrap_or(quota.gpu),
        }
    }
}

/// Sets the default quota. Sessions that exceed it keep running.
pub(crate) fn set_default_quota(txn: &mut Txn<'_>, quota: Quota) -> Applied {
    txn.authorize(Permission::ManageCluster)?;
    let mut cluster = Cluster::clone(&find(txn));
    cluster.default_quota = quota;
    txn.put(EventKind::ClusterDefaultQuotaSet, cluster);
    Ok(Outcome::Done)
}
