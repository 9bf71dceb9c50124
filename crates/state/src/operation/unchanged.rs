//! Operations that take effect only if their record is unchanged since the caller has read it.

use regent_types::{AgentId, HomeName, LeaseName, Revision, SessionName, TemplateName, UserName};
use serde::{Deserialize, Serialize};

use super::{HomePath, Operation, SaveRequest, SetSecret};
use crate::outcome::{Applied, Rejection, check_unchanged};
use crate::policy::Permission;
use crate::record::{Agent, Audience, Lease, SecretKey, Session, Template, User};
use crate::txn::Txn;

/// Arguments of [`Operation::IfUnchanged`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IfUnchanged {
    /// Revision of the state that the caller has read.
    pub since: Revision,
    /// The operation.
    pub operation: Guarded,
}

/// An operation that is hard to undo. Not any [`Operation`], because a recursive type could be nested without a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "they are the operations of the same names")]
pub enum Guarded {
    RevokeLease {
        name: LeaseName,
        reason: String,
    },
    ForceReleaseLease {
        name: LeaseName,
        reason: String,
    },
    DeleteUser {
        name: UserName,
    },
    DeleteAgent {
        id: AgentId,
        force: bool,
    },
    DeclareAgentLost {
        id: AgentId,
        powered_off: bool,
    },
    DeleteTemplate {
        name: TemplateName,
    },
    TrashHome(HomePath),
    DeleteHome(HomePath),
    AssignHome {
        home: HomePath,
        user: UserName,
        name: Option<HomeName>,
    },
    RequestSave(HomePath, SaveRequest),
    ShareSession {
        name: SessionName,
        with: Audience,
        is_shared: bool,
    },
    SetSecret(SetSecret),
    DeleteSecret(SecretKey),
}

impl From<Guarded> for Operation {
    fn from(operation: Guarded) -> Self {
        match operation {
            Guarded::RevokeLease { name, reason } => Self::RevokeLease { name, reason },
            Guarded::ForceReleaseLease { name, reason } => Self::ForceReleaseLease { name, reason },
            Guarded::DeleteUser { name } => Self::DeleteUser { name },
            Guarded::DeleteAgent { id, force } => Self::DeleteAgent { id, force },
            Guarded::DeclareAgentLost { id, powered_off } => Self::DeclareAgentLost { id, powered_off },
            Guarded::DeleteTemplate { name } => Self::DeleteTemplate { name },
            Guarded::TrashHome(path) => Self::TrashHome(path),
            Guarded::DeleteHome(path) => Self::DeleteHome(path),
            Guarded::AssignHome { home, user, name } => Self::AssignHome { home, user, name },
            Guarded::RequestSave(path, request) => Self::RequestSave(path, request),
            Guarded::ShareSession {
                name,
                with,
                is_shared,
            } => Self::ShareSession {
                name,
                with,
                is_shared,
            },
            Guarded::SetSecret(op) => Self::SetSecret(op),
            Guarded::DeleteSecret(key) => Self::DeleteSecret(key),
        }
    }
}

pub(super) fn execute(txn: &mut Txn<'_>, op: &IfUnchanged) -> Applied {
    let state = txn.state();
    let changed = match &op.operation {
        Guarded::RevokeLease { name, .. } | Guarded::ForceReleaseLease { name, .. } => {
            txn.authorize(Permission::RevokeLease)?;
            // The fencing token is the revision of the grant.
            Revision(state.require::<Lease>(name)?.token.0)
        }
        Guarded::DeleteUser { name } => {
            txn.authorize(Permission::DeleteUser)?;
            last_change(state.require::<User>(name)?.changed, state.sessions_of_user(name))
        }
        Guarded::DeleteAgent { id, .. } | Guarded::DeclareAgentLost { id, .. } => {
            txn.authorize(Permission::ReadAgentDetails(id))?;
            last_change(state.require::<Agent>(id)?.changed, state.sessions_of_agent(id))
        }
        Guarded::DeleteTemplate { name } => {
            txn.authorize(Permission::DeleteTemplate)?;
            state.require::<Template>(name)?.changed
        }
        Guarded::TrashHome(home)
        | Guarded::DeleteHome(home)
        | Guarded::AssignHome { home, .. }
        | Guarded::RequestSave(home, _) => last_change_of_home(txn, home)?,
        Guarded::ShareSession { name, .. } => {
            let session = state.require::<Session>(name)?;
            txn.authorize(Permission::ShareSession(session))?;
            session.changed
        }
        Guarded::SetSecret(SetSecret { key, .. }) | Guarded::DeleteSecret(key) => {
            txn.authorize(Permission::ManageSecrets(&key.owner))?;
            state.secret(key).map_or_default(|secret| secret.changed)
        }
    };
    check_unchanged(changed, Some(op.since))?;
    Operation::from(op.operation.clone()).execute(txn)
}

/// Returns the last change of a home or its saves.
fn last_change_of_home(txn: &Txn<'_>, path: &HomePath) -> Result<Revision, Rejection> {
    txn.authorize(Permission::ListHomes(Some(&path.user)))?;
    let home = txn.state().find_home(path)?;
    txn.authorize(Permission::ReadHome(home))?;
    Ok(txn.state().last_change_of(home))
}

/// Returns the last change of a record, or of a session that would end with it.
fn last_change<'a>(own: Revision, sessions: impl Iterator<Item = &'a std::sync::Arc<Session>>) -> Revision {
    let live = sessions.filter(|session| !session.state.is_ending());
    live.map(|session| session.changed).fold(own, Revision::max)
}
