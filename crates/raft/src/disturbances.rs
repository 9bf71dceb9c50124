//! Lets tests cause rare events between an evaluation and its append. Compiled only with the feature `testing`.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::WriteOption;
use parking_lot::Mutex;
use regent_state::faults::{self, Fault};
use regent_state::{Draft, State};

use crate::config::{LeaderId, TypeConfig};
use crate::machine::View;

/// An event that hits the next batch of a leader.
#[derive(Debug, Clone, Copy)]
pub enum Disturbance {
    /// The batch is appended this long after its evaluation, as if the task did not get a processor.
    Stall(Duration),
    /// openraft refuses the batch, and accepts the following ones. The leader learns of that after this delay.
    Refusal(Duration),
}

#[derive(Default)]
pub(crate) struct Disturbances {
    next: Mutex<Option<Disturbance>>,
    /// The last draft, for [`Fault::UncommittedRead`].
    draft: Mutex<Option<State>>,
}

impl Disturbances {
    pub(crate) fn set_next(&self, disturbance: Disturbance) {
        *self.next.lock() = Some(disturbance);
    }

    /// Lets the next disturbance happen. Returns the option with which the batch is appended, and the delay of its results.
    pub(crate) async fn before_append(
        &self,
        draft: Option<&Draft>,
        mut option: WriteOption<TypeConfig>,
    ) -> (WriteOption<TypeConfig>, Duration) {
        if faults::seeded(Fault::UncommittedRead) {
            *self.draft.lock() = draft.map(|draft| draft.state().clone());
        }
        if faults::seeded(Fault::AppendedByAnyLeader) {
            option = WriteOption::default();
        }
        let next = self.next.lock().take();
        match next {
            None => {}
            Some(Disturbance::Stall(duration)) => tokio::time::sleep(duration).await,
            Some(Disturbance::Refusal(delay)) => {
                return (
                    WriteOption::expect_leader(LeaderId { term: 0, node_id: 0 }),
                    delay,
                );
            }
        }
        (option, Duration::ZERO)
    }

    /// Returns the view for a linearizable read.
    pub(crate) fn view_for_read(&self, committed: Arc<View>) -> Arc<View> {
        match &*self.draft.lock() {
            Some(draft) if draft.revision() > committed.revision => Arc::new(View {
                state: draft.clone(),
                ..View::clone(&committed)
            }),
            Some(_) | None => committed,
        }
    }
}
