//! Serves `wait` for sessions. `POST /sessions` waits until the new session runs or has ended.

use std::sync::Arc;
use std::time::Duration;

use regent_node::api::Api;
use regent_node::replica::View;
use regent_node::request::WriteRequest;
use regent_state::record::Session;
use regent_state::{Permission, State};
use regent_types::duration::HumanDuration;
use regent_types::{Revision, SessionName};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::wait::Wait;

/// Query of `POST /sessions`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct CreateQuery {
    /// Answer when the session runs or has ended, but after this time at the latest: up to `5m` [default: at once]. Check
    /// `state` in the response. To wait again, repeat the request with the same `Idempotency-Key`.
    #[param(value_type = Option<String>, example = "30s")]
    pub(crate) wait: Option<HumanDuration>,
}

/// Waits until a new session runs or has ended. Returns its record with the state that contains it, unless the caller can no longer
/// read it. `revision` is that of the request.
pub(crate) async fn settle(
    wait: Wait,
    request: &WriteRequest,
    created: &Session,
    revision: Revision,
) -> Option<(View, Arc<Session>)> {
    let is_settled =
        |state: &State| latest(state, created).is_none_or(|session| !session.state.is_transitional());
    let changes = &mut request.api.node().applied();
    let read = wait
        .until(&request.api, &request.caller, changes, revision, &is_settled)
        .await?;
    let session = latest(read.state(), created)?.clone();
    read.may(Permission::ReadSession(&session))
        .then_some((read.view, session))
}

/// Returns the current record of a session, unless another session has its name now.
fn latest<'a>(state: &'a State, created: &Session) -> Option<&'a Arc<Session>> {
    let session = state.session(&created.name)?;
    (session.id == created.id && session.changed >= created.changed).then_some(session)
}

/// Returns the revision at which a session has last changed, or its agent has connected.
pub(crate) fn last_change(state: &State, session: &Session) -> Revision {
    let agent = session.agent.as_ref().and_then(|id| state.agent(id));
    let connections = agent.into_iter().flat_map(|agent| agent.connections.values());
    let connected = connections.map(|connection| Revision(connection.epoch.0));
    connected.fold(session.changed, Revision::max)
}

/// Waits briefly for the stop that follows the exit of an exclusive session. A script that has just seen the exit can then use
/// the name again.
pub(crate) async fn await_confirmed_end(api: &Api, name: &SessionName) {
    /// A stop on Docker takes some hundred milliseconds.
    const TIMEOUT: Duration = Duration::from_secs(2);
    let mut applied = api.node().applied();
    let confirmed = async {
        while api.node().view().state.is_end_unconfirmed(name) && applied.changed().await.is_ok() {}
    };
    // The operation is refused if the wait was not enough.
    let _ = tokio::time::timeout(TIMEOUT, confirmed).await;
}
