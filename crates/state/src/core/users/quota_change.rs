//! Changes single limits of a quota in one step, so that two admins never undo each other's change.

use regent_types::UserName;
use serde::{Deserialize, Serialize};

use crate::core::cluster;
use crate::outcome::Applied;
use crate::policy::Permission;
use crate::record::{Quota, User};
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
        return cluster::set_default_quota(txn, quota);
    };
    txn.authorize(Permission::SetQuota)?;
    let quota = op.applied_to(txn.state().require::<User>(name)?.quota);
    super::set_quota(txn, name, quota)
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
