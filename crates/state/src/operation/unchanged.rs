//! Operations that take effect only if their record is unchanged since the caller has read it.

use regent_types::{AgentId, LeaseName, Revision, TemplateName, UserName};
use serde::{Deserialize, Serialize};

use super::Operation;
use crate::outcome::{Applied, check_unchanged};
use crate::policy::Permission;
use crate::record::{Agent, Lease, Session, Template, User};
use crate::txn::Txn;

/// Arguments of [`Operation::IfUnchanged`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IfUnchanged {
    /// Revision of the state that the caller has read.
    pub since: Revision,
    /// The operation.
    pub removal: Removal,
}

/// An operation that takes something from others. Not any [`Operation`], because a recursive type could be nested without a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "they are the operations of the same names")]
pub enum Removal {
    RevokeLease { name: LeaseName, reason: String },
    ForceReleaseLease { name: LeaseName, reason: String },
    DeleteUser { name: UserName },
    DeleteAgent { id: AgentId, force: bool },
    DeclareAgentLost { id: AgentId, powered_off: bool },
    DeleteTemplate { name: TemplateName },
}

impl From<Removal> for Operation {
    fn from(removal: Removal) -> Self {
        match removal {
            Removal::RevokeLease { name, reason } => Self::RevokeLease { name, reason },
            Removal::ForceReleaseLease { name, reason } => Self::ForceReleaseLease { name, reason },
            Removal::DeleteUser { name } => Self::DeleteUser { name },
            Removal::DeleteAgent { id, force } => Self::DeleteAgent { id, force },
            Removal::DeclareAgentLost { id, powered_off } => Self::DeclareAgentLost { id, powered_off },
            Removal::DeleteTemplate { name } => Self::DeleteTemplate { name },
        }
    }
}

pub(super) fn execute(txn: &mut Txn<'_>, op: &IfUnchanged) -> Applied {
    let state = txn.state();
    let changed = match &op.removal {
        Removal::RevokeLease { name, .. } | Removal::ForceReleaseLease { name, .. } => {
            txn.authorize(Permission::RevokeLease)?;
            // The fencing token is the revision of the grant.
            Revision(state.require::<Lease>(name)?.token.0)
        }
        Removal::DeleteUser { name } => {
            txn.authorize(Permission::DeleteUser)?;
            last_change(state.require::<User>(name)?.changed, state.sessions_of_user(name))
        }
        Removal::DeleteAgent { id, .. } | Removal::DeclareAgentLost { id, .. } => {
            txn.authorize(Permission::ReadAgentDetails(id))?;
            last_change(state.require::<Agent>(id)?.changed, state.sessions_of_agent(id))
        }
        Removal::DeleteTemplate { name } => {
            txn.authorize(Permission::DeleteTemplate)?;
            state.require::<Template>(name)?.changed
        }
    };
    check_unchanged(changed, Some(op.since))?;
    Operation::from(op.removal.clone()).execute(txn)
}

/// Returns the last change of a record, or of a session that would end with it.
fn last_change<'a>(own: Revision, sessions: impl Iterator<Item = &'a std::sync::Arc<Session>>) -> Revision {
    let live = sessions.filter(|session| !session.state.is_ending());
    live.map(|session| session.changed).fold(own, Revision::max)
}
