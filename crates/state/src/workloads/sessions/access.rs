//! Accesses to the inside of a session: the permission that each needs, and its event.

use regent_types::SessionName;
use serde::{Deserialize, Serialize};

use super::origins;
use crate::limits::cut;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::Session;
use crate::store::tables::{AnyRecord, EventKind};
use crate::txn::Txn;

/// Kind of an access to a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAccess {
    /// Redeems a link. Its idempotency key marks the link as used, and the first page creates the event.
    Link,
    /// HTTP requests to its host names.
    Pages,
    /// TCP connections, such as those of a desktop.
    Ports,
    /// The output of its program.
    Log,
    /// Starts a program or copies files. The text says which, and must not contain secrets.
    Program(String),
}

impl SessionAccess {
    /// Returns the permission that the caller needs, at the start and while the stream is open.
    pub fn permission<'a>(&self, session: &'a Session) -> Permission<'a> {
        match self {
            Self::Link | Self::Pages => Permission::OpenSessionPage(session),
            Self::Ports | Self::Log => Permission::UseSession(session),
            Self::Program(_) => Permission::ExecInSession(session),
        }
    }

    /// Returns the reason of the event.
    pub fn describe(&self) -> &str {
        match self {
            Self::Link => "redeemed a link",
            Self::Pages => "opened pages",
            Self::Ports => "connected to ports",
            Self::Log => "read the log",
            Self::Program(text) => text,
        }
    }
}

/// Records that the caller uses a session.
pub(crate) fn record(txn: &mut Txn<'_>, name: &SessionName, access: &SessionAccess) -> Applied {
    let session = txn.state().require::<Session>(name)?.clone();
    txn.authorize(access.permission(&session))?;
    if *access == SessionAccess::Link {
        origins::reserve(txn, &session)?;
    } else {
        let reason = cut(access.describe().to_owned());
        txn.emit(EventKind::SessionAccessed, AnyRecord::Session(session), &reason);
    }
    Ok(Outcome::Done)
}
