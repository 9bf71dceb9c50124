//! The proposals that wait for their evaluation on the leader.
//!
//! Under overload, a plain queue serves each proposal just before its deadline, so all time out and are repeated. Here, urgent
//! proposals go first, and one that has waited too long is refused while that is still certain to have no effect.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::PendingProposal;
use crate::state::Rules;
use crate::transport::wire::ProposeReply;

/// Decoded proposals. The semaphores of [`super::Proposals`] limit their number.
pub(super) struct Backlog<S: Rules> {
    urgent: VecDeque<(PendingProposal, S::Request)>,
    other: VecDeque<(PendingProposal, S::Request)>,
}

impl<S: Rules> Backlog<S> {
    pub(super) fn new() -> Self {
        Self {
            urgent: VecDeque::new(),
            other: VecDeque::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.other.is_empty()
    }

    pub(super) fn push(&mut self, pending: PendingProposal) {
        match S::decode_request(&pending.body) {
            Ok(request) if S::is_urgent(&request) => self.urgent.push_back((pending, request)),
            Ok(request) => self.other.push_back((pending, request)),
            Err(error) => {
                tracing::warn!(%error, "failed to decode a forwarded request; its node may run a newer version");
                pending.answer(ProposeReply::NeedsUpgrade);
            }
        }
    }

    /// Returns the next proposal to evaluate. Refuses those before it that are late, or whose reply has no room.
    pub(super) fn pop(&mut self) -> Option<(PendingProposal, S::Request)> {
        loop {
            let (pending, request) = self.urgent.pop_front().or_else(|| self.other.pop_front())?;
            if pending.is_late(Instant::now()) {
                pending.answer(ProposeReply::Busy);
            } else if pending.has_room_for_reply() {
                return Some((pending, request));
            } else {
                // Its node sends it again in another frame.
                pending.answer(ProposeReply::NotLeader);
            }
        }
    }

    /// Refuses the proposals that are late.
    pub(super) fn refuse_late(&mut self) {
        let now = Instant::now();
        for queue in [&mut self.urgent, &mut self.other] {
            if !queue.iter().any(|(pending, _)| pending.is_late(now)) {
                continue;
            }
            for (pending, request) in std::mem::take(queue) {
                if pending.is_late(now) {
                    pending.answer(ProposeReply::Busy);
                } else {
                    queue.push_back((pending, request));
                }
            }
        }
    }

    pub(super) fn refuse_all(&mut self, reply: &ProposeReply) {
        for (pending, _) in self.urgent.drain(..).chain(self.other.drain(..)) {
            pending.answer(reply.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::sync::{Semaphore, oneshot};

    use super::*;
    use crate::names::{Names, Request};

    fn push(
        backlog: &mut Backlog<Names>,
        request: &Request,
        seconds: u64,
    ) -> oneshot::Receiver<ProposeReply> {
        let body = Names::default().encode_request(request).unwrap();
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let (pending, response) = PendingProposal::new(body.into(), deadline, permit);
        backlog.push(pending);
        response
    }

    fn create(name: &str) -> Request {
        Request::Create(name.to_owned(), String::new())
    }

    fn names(backlog: &mut Backlog<Names>) -> Vec<String> {
        std::iter::from_fn(|| backlog.pop())
            .map(|(_, Request::Create(name, _) | Request::Set(name, _) | Request::Delete(name))| name)
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_proposals_go_first_and_abandoned_ones_never() {
        let mut backlog = Backlog::new();
        drop(push(&mut backlog, &create("abandoned"), 9));
        let delete = |name: &str| Request::Delete(name.to_owned());
        let requests = [create("c"), delete("a"), create("d"), delete("b")];
        let _responses = requests.map(|request| push(&mut backlog, &request, 9));
        assert_eq!(names(&mut backlog), ["a", "b", "c", "d"]);
    }

    #[tokio::test(start_paused = true)]
    async fn late_proposal_is_refused_behind_a_patient_one() {
        let mut backlog = Backlog::new();
        let _patient = push(&mut backlog, &create("patient"), 60);
        let mut hasty = push(&mut backlog, &create("hasty"), 9);
        tokio::time::advance(Duration::from_millis(2_999)).await;
        backlog.refuse_late();
        assert!(hasty.try_recv().is_err());
        tokio::time::advance(Duration::from_millis(1)).await;
        backlog.refuse_late();
        assert!(matches!(hasty.try_recv(), Ok(ProposeReply::Busy)));
        assert_eq!(names(&mut backlog), ["patient"]);
    }
}
