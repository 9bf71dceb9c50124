//! Limits how many agents join a node at the same time.
//!
//! Thousands of simultaneous joins would fill the runtime's queue, and delay the heartbeats of Raft until the node loses its quorum.
//! It then disconnects all agents, which begins the same again. Agents that wait here cost no processor time.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::api::error::ApiError;

/// Maximum number of connections between their upgrade and their welcome. Three nodes fill most of a batch of the leader.
const MAX_JOINING: usize = 128;
/// Maximum wait for a place. Agents give up after 3 s.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Time for which a connection keeps its place without joining, so that silent ones cannot block others.
pub(super) const MAX_SILENCE: Duration = Duration::from_millis(500);

/// The places of joining agents. They are given in the order of arrival.
pub struct Admission(Arc<Semaphore>);

impl Default for Admission {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_JOINING)))
    }
}

impl Admission {
    /// Waits for a place, which is free again when the permit is dropped.
    pub(super) async fn enter(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let permit = timeout(MAX_WAIT, self.0.clone().acquire_owned()).await;
        let permit =
            permit.map_err(|_| ApiError::overloaded("too many agents connect at once; retry later"))?;
        Ok(permit.expect("the semaphore is never closed"))
    }
}

#[cfg(test)]
mod tests {
    use futures::future::try_join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn further_agents_wait_for_a_place_or_are_told_to_retry() {
        let admission = Admission::default();
        let mut joining = try_join_all((0..MAX_JOINING).map(|_| admission.enter()))
            .await
            .unwrap();
        let refusal = admission.enter().await.unwrap_err();
        assert!(refusal.problem().retry_after().is_some());

        let (entered, ()) = tokio::join!(admission.enter(), async { drop(joining.pop()) });
        assert!(entered.is_ok());
    }
}
