//! Serves the query parameter `wait`, which delays a response until its record has settled.
//!
//! Invariant: a request is refused only before its write. After that, the response is the latest known record.

use std::time::Duration;

use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::stream_limiter::{Permit, StreamLimiter};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::request::ReadView;
use regent_state::State;
use regent_types::Revision;
use regent_types::duration::HumanDuration;
use tokio::sync::watch;

static WAITING: StreamLimiter =
    StreamLimiter::new("requests that wait for a session, a command or a rollout");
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
    /// is older than `revision` or the caller's token is no longer valid. `changes` signals each state that may be settled.
    pub(super) async fn until<T: Send + Sync>(
        self,
        api: &Api,
        caller: &AuthenticatedCaller,
        changes: &mut watch::Receiver<T>,
        revision: Revision,
        is_settled: &(dyn Fn(&State) -> bool + Sync),
    ) -> Option<ReadView> {
        let is_over = || {
            let view = api.node().view();
            view.revision >= revision && is_settled(&view.state)
        };
        tokio::select! {
            () = async { while !is_over() && changes.changed().await.is_ok() {} } => {}
            () = tokio::time::sleep(self.timeout) => {}
            () = api.stopping().cancelled() => {}
        }

        let view = api.node().view();
        if view.revision < revision {
            return None;
        }
        let caller = caller.revalidate(&view.state, api.node().cluster_now()).ok()?;
        Some(ReadView {
            view,
            caller,
            ask_leader: false,
        })
    }
}
