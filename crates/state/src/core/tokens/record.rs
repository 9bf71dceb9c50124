//! API tokens and join tokens.

use std::sync::Arc;

use regent_types::level::Since;
use regent_types::{AgentId, NodeId, Revision, TokenId, UserName};
use serde::{Deserialize, Serialize};

use crate::record::{Audience, Labels};
use crate::store::record::Record;
use crate::time::{Correct, Correction, Timestamp};

/// Time after its expiry for which a login can still be renewed, in milliseconds. Covers weekends and short holidays.
const RENEWAL_GRACE_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// An API token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiToken {
    /// Unique id.
    pub id: TokenId,
    /// SHA-256 of the secret.
    pub hash: [u8; 32],
    /// User or agent that it authenticates.
    pub subject: Subject,
    /// Description for users.
    pub description: String,
    /// True if it was created by a login with a password.
    pub login: bool,
    /// Token with which it was created. It is revoked together with that token.
    pub made_by: Option<TokenId>,
    /// User who has created it, or the join token for which it was exchanged. `None` for logins and other tokens from the cluster.
    pub created_by: Option<UserName>,
    /// Revision of creation.
    pub created: Revision,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Time of expiry. `None` means never.
    pub expires_at: Option<Timestamp>,
    /// True if it outlives the token with which it was created.
    pub is_permanent: bool,
    /// Node that keeps it for the root user of its machine. The removal of that node revokes it.
    pub root_of: Option<NodeId>,
    /// Present if it is a login that can be renewed.
    pub renewal_key: Option<RenewalKey>,
    /// Time of the last renewal.
    pub renewed_at: Option<Timestamp>,
}

impl ApiToken {
    /// Returns the renewal key, unless it is too late for a renewal. `now` is cluster time.
    pub fn renewal_key_at(&self, now: u64) -> Option<RenewalKey> {
        if self.kept_until()?.0 <= now {
            return None;
        }
        self.renewal_key
    }

    /// Returns the time from which the token can be neither used nor renewed.
    pub(crate) fn kept_until(&self) -> Option<Timestamp> {
        let grace_ms = if self.renewal_key.is_some() {
            RENEWAL_GRACE_MS
        } else {
            0
        };
        Some(self.expires_at?.plus(grace_ms))
    }
}

/// Key that encrypts the renewal secret of one login. Only the client stores that secret.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("RenewalKey(..)")]
pub struct RenewalKey(pub [u8; 32]);

impl Record for ApiToken {
    type Key = TokenId;

    fn key(&self) -> TokenId {
        self.id.clone()
    }

    fn subject(&self) -> String {
        self.id.to_string()
    }
}

impl Correct for ApiToken {
    fn correct(&mut self, correction: Correction) {
        correction.expiry(self.renewed_at.unwrap_or(self.created_at), &mut self.expires_at);
        self.renewed_at.correct(correction);
        self.created_at.correct(correction);
    }
}

/// User or agent that an API token authenticates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// A user.
    User(UserName),
    /// An agent.
    Agent(AgentId),
    /// None yet. The token can be used once, to join as a member or to get an agent's token.
    Join(JoinScope),
}

/// Scope of a join token. Only one for agents can be used more than once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
pub enum JoinScope {
    /// Admits a node.
    #[display("node")]
    Node,
    /// Admits agents.
    #[display("agent:{pattern}")]
    Agent {
        /// Id of the agent, or a prefix followed by `*`.
        pattern: String,
        /// Number of agents that it still admits, from 1.
        uses: u32,
        /// Properties that those agents get. With `None`, they register themselves.
        #[serde(with = "Since::<3>")]
        enrolment: Option<Arc<Enrolment>>,
    },
    /// Admits a node, and removes the dead machine with this name.
    #[display("node-replacing:{_0}")]
    ReplacingNode(AgentId),
    /// Admits a machine with only an agent, and removes the dead machine with this name.
    #[display("agent-replacing:{_0}")]
    ReplacingAgent(AgentId),
    /// Logs a browser in as an admin.
    #[display("console")]
    Console,
}

/// Properties that a join token gives to an agent, as an operator would.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Enrolment {
    /// Replace the agent's labels, unless they are empty.
    pub labels: Labels,
    /// Replace the agent's senders.
    pub senders: Option<Audience>,
}

impl JoinScope {
    /// Returns the properties that it gives to agents.
    pub fn enrolment(&self) -> Option<&Arc<Enrolment>> {
        match self {
            Self::Agent { enrolment, .. } => enrolment.as_ref(),
            Self::Node | Self::ReplacingNode(_) | Self::ReplacingAgent(_) | Self::Console => None,
        }
    }

    /// Returns true if an agent with this id may join.
    pub fn admits_agent(&self, id: &str) -> bool {
        match self {
            Self::Node | Self::ReplacingNode(_) | Self::ReplacingAgent(_) | Self::Console => false,
            Self::Agent { pattern, .. } => match pattern.strip_suffix('*') {
                Some(prefix) => id.starts_with(prefix),
                None => id == pattern,
            },
        }
    }

    /// Returns true if it admits any agent with a certain prefix.
    pub fn is_pattern(&self) -> bool {
        matches!(self, Self::Agent { pattern, .. } if pattern.ends_with('*'))
    }
}
