//! Reads a command or a rollout with requests that the node answers when the record changes or ends.
//!
//! Each request waits only for [`WAIT_SLICE`], so that the client soon leaves a node that is frozen or cut off. A node may refuse to
//! wait. The request is then repeated without `wait`, and the next one follows after a pause.

use std::time::{Duration, Instant};

use regent_dial::Backoff;
use regent_types::Revision;

use crate::request::ApiRequest;
use crate::send::ApiResponse;
use crate::{Client, Consistency, Error};

/// Time for which one request waits.
pub(crate) const WAIT_SLICE: Duration = Duration::from_secs(5);
/// Bounds of the pause after a request that did not wait. Refused callers must not load a node much more than waiting ones.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = WAIT_SLICE;

/// The requests of one wait.
pub(crate) struct Waiting<'a> {
    client: Client,
    path: [&'a str; 2],
    backoff: Backoff,
    pause: Duration,
}

impl<'a> Waiting<'a> {
    pub(crate) fn new(client: &Client, path: [&'a str; 2]) -> Self {
        Self {
            // A stale node may not know the record yet.
            client: client.with_consistency(Consistency::Linearizable),
            path,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            pause: Duration::ZERO,
        }
    }

    /// Returns the next response. Goes on while the cluster is unavailable: the work does too, and the caller may not even have its id.
    pub(crate) async fn next(&mut self, changed_after: Option<Revision>) -> Result<ApiResponse, Error> {
        let mut has_warned = false;
        loop {
            if !self.pause.is_zero() {
                tokio::time::sleep(self.pause).await;
            }
            let started = Instant::now();
            let request = ApiRequest::get(self.path).wait(WAIT_SLICE, changed_after);
            let response = self.client.send(request).await;
            let has_waited = started.elapsed() >= WAIT_SLICE / 2;
            self.pause = if has_waited {
                Duration::ZERO
            } else {
                self.backoff.next_long_delay()
            };
            match response {
                Err(error) if error.is_retryable() => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(path = self.path.join("/"), %error, "failed to read the record; retrying");
                    }
                }
                response => return response,
            }
        }
    }
}
