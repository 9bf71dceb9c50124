//! Serves the query parameter `wait`, which delays the response to a write until its record has settled.
//!
//! Invariant: a request is refused only before its write. After that, the response is the latest known record.

use std::time::Duration;

use regent_node::api::error::{ApiError, Result};
use regent_node::api::stream_limiter::{Permit, StreamLimiter};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::request::{ReadView, WriteRequest};
use regent_state::State;
use regent_types::Revision;
use regent_types::duration::HumanDuration;

static WAITING: StreamLimiter = StreamLimiter::new("requests that wait for a session or a command");
/// Maximum of `wait`. Long enough for the pull of an image.
const MAX_WAIT: HumanDuration = HumanDuration(300_000);

/// Permission of one request to wait.
pub(super) struct Wait {
    timeout: Duration,
    _permit: Permit<'static>,
}

impl Wait {
    /// Checks the time, and answers 429 if too many requests wait.
    pub(super) fn admit(wait: Option<HumanDuration>, caller: &AuthenticatedCaller) -> Result<Option<Self>> {
        let Some(wait) = wait else { return Ok(None) };
        if wait.millis() > MAX_WAIT.millis() {
            return Err(ApiError::field("wait", format!("must be at most {MAX_WAIT}")));
        }
        Ok(Some(Self {
            timeout: wait.duration(),
            _permit: WAITING.open(caller)?,
        }))
    }

    /// Waits until a state from `revision` on is settled, the time is over, or this node stops. Returns the latest state, unless it
    /// is older than `revision` or the caller's token is no longer valid.
    pub(super) async fn until(
        self,
        request: &WriteRequest,
        revision: Revision,
        is_settled: &(dyn Fn(&State) -> bool + Sync),
    ) -> Option<ReadView> {
        let api = &request.api;
        let mut applied = api.node().applied();
        let is_over = || {
            let view = api.node().view();
            view.revision >= revision && is_settled(&view.state)
        };
        tokio::select! {
            () = async { while !is_over() && applied.changed().await.is_ok() {} } => {}
            () = tokio::time::sleep(self.timeout) => {}
            () = api.stopping().cancelled() => {}
        }

        let view = api.node().view();
        if view.revision < revision {
            return None;
        }
        let caller = request
            .caller
            .revalidate(&view.state, api.node().cluster_now())
            .ok()?;
        Some(ReadView {
            view,
            caller,
            ask_leader: false,
        })
    }
}
