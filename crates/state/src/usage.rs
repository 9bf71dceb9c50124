//! Resources in use, which count against the quota of a user and the capacity of an agent.

use regent_types::{AgentId, UserId, UserName};
use serde::{Deserialize, Serialize};

/// Resources in use by live sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Number of sessions that have a place: all except the stopped ones.
    pub sessions: u32,
    /// Number of sessions that are hibernated by a stop.
    pub stopped: u32,
    /// CPU in thousandths of a core.
    pub cpu: u64,
    /// Memory in bytes.
    pub memory: u64,
    /// Number of GPUs.
    pub gpu: u32,
}

impl Usage {
    /// Returns the number of sessions that have not ended.
    pub fn live(self) -> u32 {
        self.sessions.saturating_add(self.stopped)
    }

    /// Returns the sum of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            sessions: self.sessions.saturating_add(other.sessions),
            stopped: self.stopped.saturating_add(other.stopped),
            cpu: self.cpu.saturating_add(other.cpu),
            memory: self.memory.saturating_add(other.memory),
            gpu: self.gpu.saturating_add(other.gpu),
        }
    }

    /// Returns the difference of both.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            sessions: self.sessions.saturating_sub(other.sessions),
            stopped: self.stopped.saturating_sub(other.stopped),
            cpu: self.cpu.saturating_sub(other.cpu),
            memory: self.memory.saturating_sub(other.memory),
            gpu: self.gpu.saturating_sub(other.gpu),
        }
    }
}

/// The room that one live session holds. The default is that of a stopped session: none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Reservation {
    /// True if it counts against limits on the number of sessions.
    pub has_place: bool,
    /// CPU in thousandths of a core.
    pub cpu: u32,
    /// Memory in bytes.
    pub memory: u64,
    /// Number of GPUs.
    pub gpu: u16,
}

impl From<Reservation> for Usage {
    fn from(reserved: Reservation) -> Self {
        Self {
            sessions: reserved.has_place.into(),
            stopped: (!reserved.has_place).into(),
            cpu: reserved.cpu.into(),
            memory: reserved.memory,
            gpu: reserved.gpu.into(),
        }
    }
}

/// Returns the limit if `more` does not fit below it. Asking for nothing always fits, also above a limit that was lowered.
pub(crate) fn exceeded<T: Copy + Into<u64>>(limit: Option<T>, used: T, more: T) -> Option<T> {
    limit.filter(|limit| more.into() > 0 && used.into().saturating_add(more.into()) > (*limit).into())
}

/// Resources of one record, with the user and the agent against which they count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Charge<'a> {
    pub(crate) usage: Usage,
    pub(crate) user: &'a UserName,
    pub(crate) user_id: UserId,
    pub(crate) agent: Option<&'a AgentId>,
}

/// The usage of an agent or user after a change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum NewUsage {
    Agent(AgentId, Usage),
    User(UserName, Usage),
}
