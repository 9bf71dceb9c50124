//! Reads a record with requests that the node answers when the record changes or ends.
//!
//! Each request waits at most for [`WAIT_SLICE`], so that the client soon leaves a node that is frozen or cut off. A node may refuse to
//! wait. The request is then repeated without `wait`, and the next one follows after a pause.

use std::time::{Duration, Instant};

use regent_dial::Backoff;
use regent_types::Revision;
use serde::de::DeserializeOwned;

use crate::request::ApiRequest;
use crate::send::ApiResponse;
use crate::{Client, Consistency, Error};

/// Time for which one request waits.
pub(crate) const WAIT_SLICE: Duration = Duration::from_secs(5);
/// Time for which the first request of [`Waiting::until`] waits. It doubles up to [`WAIT_SLICE`]. The texts that explain a long wait
/// come from other records, so their changes wake nothing.
const FIRST_SLICE: Duration = Duration::from_millis(500);
/// Bounds of the pause after a request that did not wait. Refused callers must not load a node much more than waiting ones.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = WAIT_SLICE;

/// The requests of one wait.
pub(crate) struct Waiting {
    client: Client,
    request: ApiRequest,
    backoff: Backoff,
    pause: Duration,
}

impl Waiting {
    pub(crate) fn new(client: &Client, request: ApiRequest) -> Self {
        Self {
            // A stale node may not know the record yet.
            client: client.with_consistency(Consistency::Linearizable),
            request,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            pause: Duration::ZERO,
        }
    }

    /// Returns the next response. Goes on while the cluster is unavailable: the work does too, and the caller may not even have its id.
    pub(crate) async fn next(&mut self, changed_after: Option<Revision>) -> Result<ApiResponse, Error> {
        let mut has_warned = false;
        loop {
            match self.ask(WAIT_SLICE, changed_after).await {
                Err(error) if error.is_retryable() => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(path = self.request.path(), %error, "failed to read the record; retrying");
                    }
                }
                response => return response,
            }
        }
    }

    /// Returns the first version of the record that `is_done` accepts. It sees the current one, and then one after each change.
    pub(crate) async fn until<T: DeserializeOwned>(
        mut self,
        mut is_done: impl FnMut(&T) -> bool,
    ) -> Result<T, Error> {
        let mut slices = Backoff::new(FIRST_SLICE, WAIT_SLICE);
        let mut response = self.client.send(self.request.clone()).await?;
        loop {
            let record = response.json()?;
            if is_done(&record) {
                return Ok(record);
            }
            let known = response.etag();
            response = self.ask(slices.next_ceiling(), response.index()).await?;
            if response.etag() != known {
                self.pause = Duration::ZERO;
                self.backoff.reset();
                slices.reset();
            }
        }
    }

    async fn ask(&mut self, slice: Duration, changed_after: Option<Revision>) -> Result<ApiResponse, Error> {
        if !self.pause.is_zero() {
            tokio::time::sleep(self.pause).await;
        }
        let started = Instant::now();
        let response = self
            .client
            .send(self.request.clone().wait(slice, changed_after))
            .await;
        let has_waited = started.elapsed() >= slice / 2;
        self.pause = if has_waited {
            Duration::ZERO
        } else {
            self.backoff.next_long_delay()
        };
        response
    }
}
