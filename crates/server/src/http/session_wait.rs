//! Serves `POST /sessions?wait=`: delays the response until the new session runs or has ended.
//!
//! Invariant: a request is refused only before its session is created. After that, the response is the latest known record.

use std::sync::Arc;
use std::time::Duration;

use regent_raft::View;
use regent_state::record::Session;
use regent_state::{Permission, State};
use regent_types::duration::HumanDuration;
use regent_types::{Revision, SessionName};
use serde::Deserialize;
use utoipa::IntoParams;

use super::event_limits::{Permit, Streams};
use crate::api::error::{ApiError, Result};
use crate::app::AppState;
use crate::auth::caller::AuthenticatedCaller;
use crate::request::WriteRequest;

static WAITING: Streams = Streams::new("requests that wait for a session");
/// Maximum of `wait`. Long enough for the pull of an image.
const MAX_WAIT: HumanDuration = HumanDuration(300_000);

/// Query of `POST /sessions`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct CreateQuery {
    /// Answer when the session runs or has ended, but after this time at the latest: up to `5m` [default: at once]. Check
    /// `state` in the response. To wait again, repeat the request with the same `Idempotency-Key`.
    #[param(value_type = Option<String>, example = "30s")]
    wait: Option<HumanDuration>,
}

/// Permission of one request to wait.
pub(super) struct Wait {
    timeout: Duration,
    _permit: Permit<'static>,
}

impl CreateQuery {
    /// Checks the time, and answers 429 if too many requests wait.
    pub(super) fn admit(&self, caller: &AuthenticatedCaller) -> Result<Option<Wait>> {
        let Some(wait) = self.wait else { return Ok(None) };
        if wait.millis() > MAX_WAIT.millis() {
            return Err(ApiError::field("wait", format!("must be at most {MAX_WAIT}")));
        }
        Ok(Some(Wait {
            timeout: Duration::from_millis(wait.millis()),
            _permit: WAITING.open(caller)?,
        }))
    }
}

impl Wait {
    /// Waits until the session runs or has ended, the time is over, or this node stops. Returns its record with the state that
    /// contains it, unless the caller can no longer read it. `revision` is that of the request.
    pub(super) async fn settle(
        self,
        request: &WriteRequest,
        created: &Session,
        revision: Revision,
    ) -> Option<(Arc<View>, Arc<Session>)> {
        let app = &request.app;
        let mut applied = app.node().applied();
        let is_settled = || {
            let view = app.node().view();
            let session = latest(&view.state, created);
            view.revision >= revision && session.is_none_or(|session| !session.state.is_transitional())
        };
        tokio::select! {
            () = async { while !is_settled() && applied.changed().await.is_ok() {} } => {}
            () = tokio::time::sleep(self.timeout) => {}
            () = app.stopping().cancelled() => {}
        }
        let view = app.node().view();
        let session = latest(&view.state, created)?.clone();
        let caller = request
            .caller
            .revalidate(&view.state, app.node().cluster_now())
            .ok()?;
        let is_readable = caller.may(&view.state, Permission::ReadSession(&session));
        is_readable.then_some((view, session))
    }
}

/// Returns the current record of a session, unless another session has its name now.
fn latest<'a>(state: &'a State, created: &Session) -> Option<&'a Arc<Session>> {
    let session = state.session(&created.name)?;
    (session.id == created.id && session.changed >= created.changed).then_some(session)
}

/// Waits briefly for the stop that follows the exit of an exclusive session. A script that has just seen the exit can then use
/// the name again.
pub(super) async fn await_confirmed_end(app: &AppState, name: &SessionName) {
    /// A stop on Docker takes some hundred milliseconds.
    const TIMEOUT: Duration = Duration::from_secs(2);
    let mut applied = app.node().applied();
    let confirmed = async {
        while app.node().view().state.is_end_unconfirmed(name) && applied.changed().await.is_ok() {}
    };
    // The operation is refused if the wait was not enough.
    let _ = tokio::time::timeout(TIMEOUT, confirmed).await;
}
