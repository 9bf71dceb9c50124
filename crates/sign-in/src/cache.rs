//! Keeps a document of an identity provider, and limits how often strangers can make the node fetch it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Age at which a document is fetched again, so that a withdrawn key stops working.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// Age up to which a document is used while its provider is down.
const MAX_AGE: Duration = Duration::from_hours(1);
/// Time between two fetches after a burst of [`FETCH_BURST`].
const FETCH_INTERVAL: Duration = Duration::from_secs(5);
const FETCH_BURST: u32 = 3;

pub(super) struct Cached<T> {
    value: Mutex<Option<(Instant, Arc<T>)>>,
    /// Locked during a fetch.
    last_fetch: tokio::sync::Mutex<LastFetch>,
}

struct LastFetch {
    end: Instant,
    error: String,
    /// Time at which a whole burst is permitted again.
    rested: Instant,
}

impl<T> Cached<T> {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        let last_fetch = LastFetch {
            end: now,
            error: String::new(),
            rested: now,
        };
        Self {
            value: Mutex::new(None),
            last_fetch: last_fetch.into(),
        }
    }

    /// Returns the document. Fetches it first if it is old or does not suffice, unless the rate limit forbids that.
    pub(super) async fn get(
        &self,
        suffices: impl Fn(&T) -> bool,
        fetch: impl Future<Output = Result<T, String>>,
    ) -> Result<Arc<T>, String> {
        if let Some(value) = self
            .younger_than(REFRESH_INTERVAL)
            .filter(|value| suffices(value))
        {
            return Ok(value);
        }
        let asked = Instant::now();
        let mut last = self.last_fetch.lock().await;
        // Concurrent callers share one fetch.
        if last.end <= asked && last.rested <= asked + FETCH_INTERVAL * (FETCH_BURST - 1) {
            match fetch.await {
                Ok(value) => {
                    *self.value.lock() = Some((Instant::now(), Arc::new(value)));
                    last.error.clear();
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to reach identity provider; retrying at a later sign-in");
                    last.error = error;
                }
            }
            // Only finished fetches count. Otherwise callers that disconnect could prevent every refresh.
            last.end = Instant::now();
            last.rested = last.rested.max(last.end) + FETCH_INTERVAL;
        }
        self.younger_than(MAX_AGE).ok_or_else(|| last.error.clone())
    }

    /// Returns the error of the last fetch.
    pub(super) async fn last_error(&self) -> Option<String> {
        Some(self.last_fetch.lock().await.error.clone()).filter(|error| !error.is_empty())
    }

    fn younger_than(&self, age: Duration) -> Option<Arc<T>> {
        let value = self.value.lock().clone();
        value.filter(|(at, _)| at.elapsed() < age).map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn old_documents_are_refreshed_and_outlast_a_short_outage() {
        let cached = Cached::new();
        let get = async |answer: Result<u8, &str>| {
            let fetch = async { answer.map_err(str::to_owned) };
            cached.get(|_| true, fetch).await.map(|value| *value)
        };
        for _ in 0..=FETCH_BURST {
            let abandoned = cached.get(|_| true, std::future::pending());
            assert!(tokio::time::timeout(Duration::ZERO, abandoned).await.is_err());
        }
        assert_eq!(get(Ok(1)).await, Ok(1));
        assert_eq!(get(Ok(2)).await, Ok(1));
        tokio::time::advance(REFRESH_INTERVAL).await;
        assert_eq!(get(Ok(2)).await, Ok(2));
        tokio::time::advance(REFRESH_INTERVAL).await;
        assert_eq!(get(Err("down")).await, Ok(2));
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(get(Err("down")).await, Err("down".to_owned()));
    }
}
