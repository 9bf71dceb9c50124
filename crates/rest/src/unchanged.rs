//! The parameter `unchangedSince`, with which a caller makes sure that a request meets what it has read.

use regent_node::api::error::Result;
use regent_node::request::{Committed, WriteRequest};
use regent_state::operation::{Guarded, IfUnchanged};
use regent_state::{Operation, Outcome};
use regent_types::Revision;
use serde::Deserialize;
use utoipa::IntoParams;

/// Query of a request that has no other parameter.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Unchanged {
    /// Answer 412 if the record has changed after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    pub(crate) unchanged_since: Option<Revision>,
}

/// Proposes an operation until it has finished. Only its first turn has the condition, because that turn changes the record.
pub(crate) async fn propose(
    request: &WriteRequest,
    operation: Guarded,
    since: Option<Revision>,
) -> Result<Committed> {
    if let Some(since) = since {
        let operation = operation.clone();
        let done = request
            .propose(Operation::IfUnchanged(IfUnchanged { since, operation }))
            .await?;
        if done.outcome != Outcome::Unfinished {
            return Ok(done);
        }
    }
    request.propose_to_its_end(operation.into()).await
}
