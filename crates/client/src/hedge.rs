//! Hedged reads: if a server does not answer quickly, the client also asks the next one and uses the first response
//! ("The Tail at Scale", Dean and Barroso, 2013). A server that is down or frozen then costs [`HEDGE_DELAY`] instead
//! of a timeout.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};

use crate::Client;
use crate::request::ApiRequest;
use crate::retries::AttemptError;
use crate::send::ApiResponse;

/// Delay before the next server is asked too. Longer than a normal read, which takes one round trip to the node and one
/// between the nodes.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

impl Client {
    /// Sends a read to all servers, beginning with `first`, until one succeeds or returns a permanent error. Returns
    /// the index of that server with the result, or else the most informative error.
    pub(crate) async fn hedged(
        &self,
        request: &ApiRequest,
        first: usize,
        timeout: Duration,
    ) -> (usize, Result<ApiResponse, AttemptError>) {
        let count = self.server_count();
        let mut asked = 0;
        let mut in_flight = FuturesUnordered::new();
        let mut last_failure: Option<(usize, AttemptError)> = None;
        loop {
            if asked < count {
                let server = (first + asked) % count;
                in_flight.push(async move { (server, self.attempt(request, server, None, timeout).await) });
                asked += 1;
            }
            let finished = tokio::select! {
                finished = in_flight.next() => finished,
                () = tokio::time::sleep(request.duration + HEDGE_DELAY), if asked < count => continue,
            };
            match (finished, last_failure.take()) {
                (Some((server, Err(failure))), earlier) if failure.is_retryable => {
                    last_failure = Some(match earlier {
                        Some(earlier) if earlier.1.usefulness() > failure.usefulness() => earlier,
                        _ => (server, failure),
                    });
                }
                (Some(result), _) => return result,
                (None, Some((server, failure))) => return (server, Err(failure)),
                (None, None) => unreachable!("each read is in flight until it returns or fails"),
            }
        }
    }
}
