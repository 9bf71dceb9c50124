//! The authenticated caller of an operation.

use regent_types::{NodeId, Principal, TokenId};

use crate::record::Role;

/// A user or agent with a valid API token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Id of the token.
    pub token: TokenId,
    /// User or agent to which the token belongs.
    pub principal: Principal,
    /// Role in the state in which the token was looked up.
    pub role: Role,
}

/// The authenticated caller of an operation.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Actor {
    #[display("{}", _0.principal)]
    Client(Identity),
    /// The cluster itself: a gateway or a periodic task of the leader.
    #[display("system")]
    Node(NodeId),
}

impl Actor {
    /// Returns the user or agent with its role. A node is neither.
    pub(crate) fn client(&self) -> Option<&Identity> {
        match self {
            Self::Client(client) => Some(client),
            Self::Node(_) => None,
        }
    }

    /// Returns the user or agent.
    pub(crate) fn principal(&self) -> Option<Principal> {
        self.client().map(|client| client.principal.clone())
    }
}
