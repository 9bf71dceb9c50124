//! Resources in use, which count against the quota of a user and the capacity of an agent.

use crate::store::optional::optional_fields;
use regent_types::{AgentId, UserId, UserName};
use serde::{Deserialize, Serialize};

/// Resources in use by live sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Number of sessions.
    pub sessions: u32,
    /// CPU in thousandths of a core.
    pub cpu: u64,
    /// Memory in bytes.
    pub memory: u64,
    /// Optional fields.
    pub optional: UsageFields,
}

optional_fields! {
    /// Optional fields of [`Usage`].
    #[derive(Copy)]
    UsageFields {}
}

impl Usage {
    /// Returns the sum of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            sessions: self.sessions.saturating_add(other.sessions),
            cpu: self.cpu.saturating_add(other.cpu),
            memory: self.memory.saturating_add(other.memory),
            optional: UsageFields::default(),
        }
    }

    /// Returns the difference of both.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            sessions: self.sessions.saturating_sub(other.sessions),
            cpu: self.cpu.saturating_sub(other.cpu),
            memory: self.memory.saturating_sub(other.memory),
            optional: UsageFields::default(),
        }
    }
}

/// Resources of one record, with the user and the agent against which they count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Charge<'a> {
    pub(crate) usage: Usage,
    pub(crate) user: &'a UserName,
    pub(crate) user_id: UserId,
    pub(crate) agent: Option<&'a AgentId>,
}
