//! Classifies operations by their cost: which are short, which go first under overload, and which the budget can refuse.

use super::{Campaign, Operation, Request};
use crate::meta::Caller;
use crate::policy::Permission;
use crate::record::Action;
use crate::txn::Txn;

impl Request {
    /// Returns true if it ends or continues work that the cluster has accepted, or elects a leader. Under overload, such requests go
    /// before those that bring new work.
    pub fn is_urgent(&self) -> bool {
        match self.operation {
            Operation::AgentConnected(_) => false,
            Operation::Campaign(_)
            | Operation::ReleaseLease { .. }
            | Operation::CancelCommand { .. }
            | Operation::CancelRollout(_) => true,
            _ => matches!(self.caller, Caller::Node(_)),
        }
    }
}

impl Operation {
    /// Returns true for the frequent operations that never change many records. Any other one may take seconds to evaluate.
    pub fn is_small(&self) -> bool {
        match self {
            // A host lease decides about all exclusive sessions of its agent.
            Self::AcquireLease { name, .. }
            | Self::ReleaseLease { name, .. }
            | Self::Campaign(Campaign { name, .. }) => name.host().is_none(),
            Self::CreateSession(_)
            | Self::PatchSession(_)
            | Self::DeleteSession(_)
            | Self::ReportSession(_)
            | Self::CreateCommand(_)
            | Self::CommandSent { .. }
            | Self::CommandAcked(_)
            | Self::CommandProgressed(_)
            | Self::CommandCompleted { .. } => true,
            _ => false,
        }
    }

    /// Returns true if the budget refuses it where it makes the records larger. All other operations end work, report on it, or
    /// keep the cluster usable: what they add is small, and has a limit of its own.
    pub(crate) fn needs_room(&self, txn: &Txn<'_>) -> bool {
        match self {
            Self::CreateCommand(command) => matches!(command.action, Action::Custom(_)),
            // Nodes create the tokens of logins, and admins need tokens for repairs.
            Self::CreateToken(_) => !txn.may(Permission::ManageCluster),
            Self::IfUnchanged(op) => Self::from(op.operation.clone()).needs_room(txn),
            Self::CreateSession(_)
            | Self::PatchSession(_)
            | Self::UpdateSession(_)
            | Self::ShareSession { .. }
            | Self::PutTemplate(_)
            | Self::SetSecret(_)
            | Self::CreateUser(_)
            | Self::SetGroups { .. }
            | Self::RegisterAgent(_)
            | Self::AgentDescribed(_)
            | Self::StartRollout(_)
            | Self::SetLeasePrefix { .. }
            | Self::PutProvider(_) => true,
            _ => false,
        }
    }
}
