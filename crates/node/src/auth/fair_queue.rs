//! Runs expensive work of callers without a token on a few blocking threads, and lets the callers take turns.
//!
//! Each caller is hashed to a lane, as in stochastic fair queueing. Only the first request of a lane waits for a thread. So a
//! flood from one caller fills its own lane, and delays each other lane by one piece of work.

use std::hash::{BuildHasher as _, Hash, RandomState};

use tokio::sync::{Mutex, Semaphore};

use crate::api::error::{ApiError, Result};

/// Number of lanes. If all are busy with passwords, a login waits for some seconds.
const LANES: usize = 256;
/// Requests in one lane. Above the concurrent logins that `login_limiter` allows an address.
const MAX_WAITING: usize = 64;

pub struct FairQueue {
    threads: Semaphore,
    /// Free places of each lane, and the lock of its first request.
    lanes: Vec<(Semaphore, Mutex<()>)>,
    hasher: RandomState,
}

impl FairQueue {
    pub fn new(threads: usize) -> Self {
        Self {
            threads: Semaphore::new(threads),
            lanes: (0..LANES)
                .map(|_| (Semaphore::new(MAX_WAITING), Mutex::new(())))
                .collect(),
            hasher: RandomState::new(),
        }
    }

    /// Waits for the caller's turn and runs its work. Answers 429 if its lane is full.
    pub async fn run<T: Send + 'static>(
        &'static self,
        caller: impl Hash,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let (places, first) = &self.lanes[self.lane(caller)];
        let _place = places
            .try_acquire()
            .map_err(|_| ApiError::busy("too many requests of this client are waiting; try again", 1))?;
        let first = first.lock().await;
        let thread = self
            .threads
            .acquire()
            .await
            .expect("the semaphore is never closed");
        drop(first);
        // The thread keeps the permit, because it continues even if the request is cancelled.
        let done = tokio::task::spawn_blocking(move || (work(), thread).0).await;
        done.map_err(|_| ApiError::internal("a blocking task has failed"))
    }

    fn lane(&self, caller: impl Hash) -> usize {
        usize::from(self.hasher.hash_one(caller).to_le_bytes()[0]) % LANES
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// One user's correct logins filled the only queue, so all other logins got 429.
    #[tokio::test]
    async fn flood_delays_another_caller_by_one_turn() {
        static TURN: AtomicUsize = AtomicUsize::new(0);
        let queue: &FairQueue = Box::leak(Box::new(FairQueue::new(0)));
        let other = (1..1000)
            .find(|other| queue.lane(other) != queue.lane(0))
            .unwrap();
        let mut waiting = Vec::new();
        for caller in [0; MAX_WAITING].into_iter().chain([other]) {
            let mut request = Box::pin(tokio::task::unconstrained(
                queue.run(caller, || TURN.fetch_add(1, Ordering::SeqCst)),
            ));
            assert!(futures::poll!(&mut request).is_pending());
            waiting.push(request);
        }
        assert_eq!(queue.run(0, || ()).await.unwrap_err().code().status(), 429);
        queue.threads.add_permits(1);
        assert_eq!(
            futures::future::try_join_all(waiting).await.unwrap()[MAX_WAITING],
            1
        );
    }
}
