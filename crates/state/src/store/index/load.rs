//! Order in which agents are tried for a new session.
//!
//! The least loaded agent comes first: the one whose most used resource has the lowest utilization, then the one with
//! fewer sessions, then the first by id. Utilizations are compared by cross-multiplication, which is exact.

use std::cmp::Ordering;

use regent_types::AgentId;

use crate::record::{Agent, Capacity, Scheduling};

/// Position of an agent in the order in which agents are tried for a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Load {
    fullest: Utilization,
    sessions: u32,
    pub(crate) agent: AgentId,
}

impl Load {
    /// Returns `None` if the agent gets no sessions.
    pub(crate) fn of(agent: &Agent) -> Option<Self> {
        if !agent.is_online() || agent.scheduling != Scheduling::Eligible {
            return None;
        }
        let Capacity {
            max_sessions,
            cpu,
            memory,
            ..
        } = agent.capacity;
        let fullest = Utilization::of(agent.allocated.sessions.into(), max_sessions.map(u64::from))
            .max(Utilization::of(agent.allocated.cpu, cpu))
            .max(Utilization::of(agent.allocated.memory, memory));
        Some(Self {
            fullest,
            sessions: agent.allocated.sessions,
            agent: agent.id.clone(),
        })
    }
}

/// Utilization of a resource as a fraction. Unlimited resources have the utilization 0. Fractions are compared by value,
/// so 1/3 and 2/6 are equal.
#[derive(Debug, Clone, Copy)]
struct Utilization {
    used: u64,
    capacity: u64,
}

impl Utilization {
    fn of(used: u64, capacity: Option<u64>) -> Self {
        match capacity {
            None => Self { used: 0, capacity: 1 },
            Some(0) => Self {
                used: u64::from(used > 0),
                capacity: 1,
            },
            Some(capacity) => Self { used, capacity },
        }
    }
}

impl Ord for Utilization {
    fn cmp(&self, other: &Self) -> Ordering {
        let product = |used: u64, capacity: u64| u128::from(used) * u128::from(capacity);
        product(self.used, other.capacity).cmp(&product(other.used, self.capacity))
    }
}

impl PartialOrd for Utilization {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Utilization {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Utilization {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utilizations_are_compared_exactly() {
        let third = Utilization::of(1, Some(3));
        assert_eq!(
            third.cmp(&Utilization::of(333_333, Some(1_000_000))),
            Ordering::Greater
        );
        assert_eq!(third.cmp(&Utilization::of(2, Some(6))), Ordering::Equal);
        assert_eq!(
            Utilization::of(u64::MAX, Some(u64::MAX)).cmp(&Utilization::of(1, Some(1))),
            Ordering::Equal
        );
        assert_eq!(
            Utilization::of(5, None).cmp(&Utilization::of(0, Some(9))),
            Ordering::Equal
        );
    }
}
