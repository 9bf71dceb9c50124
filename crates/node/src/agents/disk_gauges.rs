//! Metrics of an agent's disk, from its heartbeats.
//!
//! Invariant: they are 0 on all nodes but the one that serves the agent, so sums over the nodes are right.

use metrics::{Gauge, gauge};
use regent_types::AgentId;
use regent_types::frame::DiskReport;

#[derive(Debug)]
pub(super) struct DiskGauges([Gauge; 3]);

impl DiskGauges {
    pub(super) fn new(agent: &AgentId) -> Self {
        let names = [
            "regent_agent_disk_free_bytes",
            "regent_agent_disk_size_bytes",
            "regent_agent_session_disk_bytes",
        ];
        Self(names.map(|name| gauge!(name, "agent" => agent.to_string())))
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
    pub(super) fn set(&self, disk: DiskReport) {
        for (gauge, bytes) in self.0.iter().zip([disk.free, disk.size, disk.used_by_sessions]) {
            gauge.set(bytes as f64);
        }
    }
}

impl Drop for DiskGauges {
    fn drop(&mut self) {
        self.set(DiskReport::default());
    }
}
