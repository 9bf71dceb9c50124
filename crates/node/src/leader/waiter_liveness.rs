//! Tracks which server processes are alive on behalf of queued lease candidates.
//!
//! A candidate cannot outlive the server process that holds its connection or request, so each process sends one
//! heartbeat for all its candidates. If heartbeats stop for [`TIMEOUT_MS`], the leader removes that process's candidates
//! from their queues. This affects liveness only: a candidate removed by mistake joins the queue again.

use std::collections::BTreeMap;

use regent_state::record::WaiterLocation;

pub(crate) const HEARTBEAT_INTERVAL_MS: u64 = 500;
/// Covers several lost heartbeats and one leader election.
pub(crate) const TIMEOUT_MS: u64 = 2_500;
/// Time after which an expired process is reported again, if it still has candidates.
const RETRY_INTERVAL_MS: u64 = 1_000;

/// Deadline of each server process at which candidates wait, in milliseconds of a clock that keeps running during suspend.
#[derive(Debug, Default)]
pub(crate) struct WaiterLiveness {
    deadlines: BTreeMap<WaiterLocation, u64>,
}

impl WaiterLiveness {
    /// Records a heartbeat. Earlier processes of the same node expire immediately.
    pub(crate) fn record_heartbeat(&mut self, process: WaiterLocation, now: u64) {
        for (other, deadline) in &mut self.deadlines {
            if other.node == process.node && other.start < process.start {
                *deadline = (*deadline).min(now);
            }
        }
        self.deadlines.insert(process, now + TIMEOUT_MS);
    }

    /// Starts the timeout of a process that has a new candidate, unless it is already running.
    pub(crate) fn expect(&mut self, process: WaiterLocation, now: u64) {
        self.deadlines.entry(process).or_insert(now + TIMEOUT_MS);
    }

    /// Restarts the timeouts of all processes.
    pub(crate) fn restart(&mut self, now: u64) {
        for deadline in self.deadlines.values_mut() {
            *deadline = now + TIMEOUT_MS;
        }
    }

    /// Returns the processes whose timeout has passed. They are returned again after [`RETRY_INTERVAL_MS`].
    pub(crate) fn take_expired(&mut self, now: u64) -> Vec<WaiterLocation> {
        let mut expired = Vec::new();
        for (process, deadline) in &mut self.deadlines {
            if *deadline <= now {
                *deadline = now + RETRY_INTERVAL_MS;
                expired.push(*process);
            }
        }
        expired
    }

    /// Stops tracking a process that has no candidates.
    pub(crate) fn forget(&mut self, process: WaiterLocation) {
        self.deadlines.remove(&process);
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.deadlines.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use regent_types::NodeId;

    use super::*;

    fn process(node: u64, start: u64) -> WaiterLocation {
        WaiterLocation {
            node: NodeId(node),
            start,
        }
    }

    #[test]
    fn silent_process_expires_and_is_reported_again() {
        let mut liveness = WaiterLiveness::default();
        liveness.expect(process(1, 1), 0);
        liveness.expect(process(2, 1), 0);
        liveness.record_heartbeat(process(1, 1), 1_000);
        assert_eq!(liveness.take_expired(TIMEOUT_MS - 1), []);
        assert_eq!(liveness.next_deadline(), Some(TIMEOUT_MS));
        assert_eq!(liveness.take_expired(TIMEOUT_MS), [process(2, 1)]);
        assert_eq!(liveness.take_expired(TIMEOUT_MS + 1), []);
        assert_eq!(
            liveness.take_expired(TIMEOUT_MS + RETRY_INTERVAL_MS),
            [process(1, 1), process(2, 1)]
        );
        liveness.forget(process(2, 1));
        liveness.record_heartbeat(process(1, 1), 10_000);
        assert_eq!(liveness.next_deadline(), Some(10_000 + TIMEOUT_MS));
    }

    #[test]
    fn restarted_node_expires_its_earlier_process_at_once() {
        let mut liveness = WaiterLiveness::default();
        liveness.expect(process(1, 1), 0);
        liveness.expect(process(2, 9), 0);
        liveness.record_heartbeat(process(1, 2), 100);
        assert_eq!(liveness.take_expired(100), [process(1, 1)]);
    }

    #[test]
    fn new_candidate_does_not_extend_the_timeout() {
        let mut liveness = WaiterLiveness::default();
        liveness.expect(process(1, 1), 0);
        liveness.expect(process(1, 1), 2_000);
        assert_eq!(liveness.take_expired(TIMEOUT_MS), [process(1, 1)]);
    }
}
