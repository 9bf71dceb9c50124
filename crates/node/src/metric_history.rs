//! Keeps some metrics of this node for an hour, for the charts of the web console. They are not replicated.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_types::Time;
use regent_types::cluster::MetricSample;
use regent_types::session::SessionState;
use tokio::time::{MissedTickBehavior, interval};

use crate::replica::Node;

/// Interval between samples. Each one takes a pass over all sessions and commands, as a scrape of `/metrics` does.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples to keep: those of an hour.
const MAX_SAMPLES: usize = 360;

/// Samples of the last hour, oldest first. Cheap to clone.
#[derive(Clone, Default)]
pub struct MetricHistory(Arc<Mutex<VecDeque<MetricSample>>>);

impl MetricHistory {
    /// Returns all samples.
    pub fn samples(&self) -> Vec<MetricSample> {
        self.0.lock().iter().copied().collect()
    }

    fn add(&self, sample: MetricSample) {
        let mut samples = self.0.lock();
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

/// Takes samples at a fixed interval.
pub async fn run(history: MetricHistory, node: Node) {
    let mut tick = interval(SAMPLE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        // A new cluster has no time yet.
        if node.view().state.cluster_id().is_some() {
            history.add(sample(&node));
        }
    }
}

fn sample(node: &Node) -> MetricSample {
    let view = node.view();
    let state = &view.state;
    let online = state.agents().values().filter(|agent| agent.is_online());
    MetricSample {
        time: Time(node.cluster_now()),
        revision: view.revision,
        running_sessions: state.count_sessions(SessionState::Running) as u64,
        online_agents: online.count() as u64,
        open_commands: state.open_commands() as u64,
        leases: state.leases().len() as u64,
    }
}

#[cfg(test)]
mod tests {
    use regent_types::Revision;

    use super::*;

    #[test]
    fn oldest_samples_are_dropped_after_an_hour() {
        let history = MetricHistory::default();
        for at in 0..=MAX_SAMPLES as u64 {
            history.add(MetricSample {
                time: Time(at),
                revision: Revision(at),
                running_sessions: 0,
                online_agents: 0,
                open_commands: 0,
                leases: 0,
            });
        }
        let samples = history.samples();
        assert_eq!((samples.len(), samples[0].time), (MAX_SAMPLES, Time(1)));
    }
}
