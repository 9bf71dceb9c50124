//! Serves the query parameter `wait`, which delays a response until its record has settled.
//!
//! Invariant: a request is refused only before its write. After that, the response is the latest known record.

use std::time::Duration;

use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::query::{Consistency, Read};
use regent_node::api::stream_limiter::{Permit, StreamLimiter};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::record_watch::{RecordWatch, Watched};
use regent_node::request::{ReadRequest, ReadView};
use regent_state::State;
use regent_types::Revision;
use regent_types::duration::HumanDuration;
use serde::Deserialize;
use tokio::sync::watch;
use utoipa::IntoParams;

static WAITING: StreamLimiter = StreamLimiter::new("requests that wait for a record");
/// Maximum of `wait`. Long enough for the pull of an image.
const MAX_WAIT: HumanDuration = HumanDuration(300_000);

/// Query of a read that can wait.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct GetQuery {
    /// `linearizable` (default) sees every write acknowledged before the request. `stale` reads the state of this node,
    /// even without a quorum.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Minimum revision to read, such as the `X-Regent-Index` of an earlier response.
    min_index: Option<Revision>,
    /// Answer when it has ended, but after this time at the latest: up to `5m` [default: immediately]. Check the response.
    #[param(value_type = Option<String>, example = "30s")]
    wait: Option<HumanDuration>,
    /// With `wait`, also answer when it has changed after this revision, such as the `X-Regent-Index` of an earlier response.
    #[serde(rename = "changedAfter")]
    changed_after: Option<Revision>,
}

impl GetQuery {
    /// Returns the query of a linearizable read.
    pub(super) fn new(wait: Option<HumanDuration>, changed_after: Option<Revision>) -> Self {
        Self {
            wait,
            changed_after,
            ..Self::default()
        }
    }

    /// Returns true if the caller waits for any change, and has not seen this revision.
    pub(super) fn is_newer(&self, changed: Revision) -> bool {
        self.changed_after.is_some_and(|seen| changed > seen)
    }

    /// Returns the first state that is settled, or the latest one at the end of the wait.
    ///
    /// `authorize` runs only before a wait, whose length would reveal changes. The handler checks the returned state itself.
    pub(super) async fn view(
        &self,
        request: &ReadRequest,
        watch: &RecordWatch,
        watched: Watched,
        authorize: &(dyn Fn(&ReadView) -> Result<()> + Sync),
        is_settled: &(dyn Fn(&State) -> bool + Sync),
    ) -> Result<ReadView> {
        let read = Read {
            consistency: self.consistency,
            min_index: self.min_index,
        };
        let wait = Wait::admit(self.wait, request.caller())?;
        let snapshot = request.view(read).await?;
        let Some(wait) = wait else {
            return Ok(snapshot);
        };
        if is_settled(snapshot.state()) {
            return Ok(snapshot);
        }
        authorize(&snapshot)?;

        // A request that waits must not keep an old state in memory.
        let revision = snapshot.revision();
        let ask_leader = snapshot.ask_leader;
        drop(snapshot);
        let changes = &mut watch.subscribe(watched).changes;
        match wait
            .until(&request.api, request.caller(), changes, revision, is_settled)
            .await
        {
            Some(latest) => Ok(ReadView { ask_leader, ..latest }),
            None => request.view(read).await,
        }
    }
}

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
