//! The hooks through which tests cause rare events between an evaluation and its answer.
//!
//! Without the feature `testing`, no test can arm them, and each hook passes on what it is given.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::WriteOption;
use parking_lot::Mutex;
use regent_faults::{Fault, seeded};
use tokio::sync::oneshot;

use crate::config::{LeaderId, TypeConfig};
use crate::machine::View;
use crate::state::{Rules, State};
use crate::transport::wire::{ProposeReply, Reply};

const IS_ENABLED: bool = cfg!(feature = "testing");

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
    /// Delay of the answers of the batch that is being appended.
    delay: Mutex<Option<Duration>>,
    /// The last draft, for [`Fault::UncommittedRead`].
    draft: Mutex<Option<Arc<dyn State>>>,
}

impl Disturbances {
    #[cfg(feature = "testing")]
    pub(crate) fn set_next(&self, disturbance: Disturbance) {
        *self.next.lock() = Some(disturbance);
    }

    /// Keeps the draft for [`Self::view_for_read`].
    pub(crate) fn note_draft<S: Rules>(&self, draft: Option<&S::Draft>) {
        if seeded(Fault::UncommittedRead) {
            *self.draft.lock() = draft.map(|draft| S::uncommitted(draft).copy());
        }
    }

    /// Lets the next disturbance happen. Returns the option with which the batch is appended.
    pub(crate) async fn before_append(&self, option: WriteOption<TypeConfig>) -> WriteOption<TypeConfig> {
        let next = if IS_ENABLED { self.next.lock().take() } else { None };
        match next {
            None => {}
            Some(Disturbance::Stall(duration)) => tokio::time::sleep(duration).await,
            Some(Disturbance::Refusal(delay)) => {
                *self.delay.lock() = Some(delay);
                return WriteOption::expect_leader(LeaderId { term: 0, node_id: 0 });
            }
        }
        if seeded(Fault::AppendedByAnyLeader) {
            return WriteOption::default();
        }
        option
    }

    /// Delays the answers of a batch after a [`Disturbance::Refusal`].
    pub(crate) fn delay_answers<F: Future>(&self, answers: F) -> impl Future<Output = F::Output> + use<F> {
        let delay = if IS_ENABLED {
            self.delay.lock().take()
        } else {
            None
        };
        async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            answers.await
        }
    }

    /// Returns the view for a linearizable read.
    pub(crate) fn view_for_read(&self, committed: Arc<View>) -> Arc<View> {
        if !seeded(Fault::UncommittedRead) {
            return committed;
        }
        match &*self.draft.lock() {
            Some(draft) if draft.revision() > committed.revision => Arc::new(View {
                state: draft.clone(),
                membership: committed.membership.clone(),
                ..*committed
            }),
            Some(_) | None => committed,
        }
    }
}

/// Answers a rejection before its change set is committed, for [`Fault::EarlyRefusal`].
pub(crate) fn answer_early(caller: &mut oneshot::Sender<ProposeReply>, reply: &Reply) {
    if seeded(Fault::EarlyRefusal) {
        let caller = std::mem::replace(caller, oneshot::channel().0);
        let _ = caller.send(ProposeReply::Done(reply.clone()));
    }
}
