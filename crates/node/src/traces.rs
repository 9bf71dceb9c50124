//! Creates the spans of proposals and commands for exported traces (decision 0027).
//!
//! The exporter derives the trace id of a command from the fields `cluster` and `command`, so that all nodes that process a
//! command contribute to one trace. Spans exist only while traces are exported or debug logging is enabled.

use regent_state::operation::CommandReport;
use regent_state::{Operation, State};
use regent_types::{ClusterId, CommandId};
use tracing::field::{Empty, display};
use tracing::{Span, debug_span};

/// Returns a span for the write of a request. Writes without a request have no span.
pub(crate) fn propose() -> Span {
    if Span::current().is_none() {
        return Span::none();
    }
    debug_span!("propose", otel.status_description = Empty)
}

/// Starts the traces of the commands that an operation created, and links them to its proposal. `state` must include the
/// operation. Commands that result from applying other operations have no such span.
pub(crate) fn commands_made(operation: &Operation, state: &State, proposal: &Span) {
    // A repeated operation, or one whose session is queued, has not created its command.
    for id in commands(operation)
        .into_iter()
        .filter(|id| state.command(id).is_some())
    {
        let command = debug_span!("command", cluster = origin(state), command = %id);
        command.follows_from(proposal);
        proposal.follows_from(&command);
    }
}

/// Returns a span for the sending of a command to its agent.
pub(crate) fn dispatch(state: &State, id: &CommandId, run: u32, attempt: u32) -> Span {
    debug_span!("dispatch", otel.kind = "producer", cluster = origin(state), command = %id, run, attempt)
}

/// Returns a span for the write of an agent's report about a command.
pub(crate) fn report(state: &State, operation: &Operation) -> Span {
    let (id, report) = match operation {
        Operation::CommandAcked(CommandReport { id, .. }) => (id, "ack"),
        Operation::CommandCompleted {
            report: CommandReport { id, .. },
            ..
        } => (id, "complete"),
        Operation::CommandFailed {
            report: CommandReport { id, .. },
            ..
        } => (id, "failed"),
        _ => return Span::none(),
    };
    debug_span!("report", cluster = origin(state), command = %id, report, otel.status_description = Empty)
}

/// Marks a span as failed.
pub(crate) fn failed(span: &Span, error: &impl std::fmt::Display) {
    span.record("otel.status_description", display(error));
}

/// Returns the id of the cluster from which this one was first restored, because agents keep using that id.
fn origin(state: &State) -> Option<&str> {
    let first = state.former_clusters().last().or_else(|| state.cluster_id());
    first.map(ClusterId::as_str)
}

/// Returns the ids that an operation assigns to the commands that it may create.
fn commands(operation: &Operation) -> Vec<&CommandId> {
    match operation {
        Operation::CreateSession(new) => vec![&new.command],
        Operation::DeleteSession(request)
        | Operation::EndSession(request)
        | Operation::HibernateSession(request)
        | Operation::WakeSession(request) => vec![&request.command],
        Operation::CreateCommand(new) => vec![&new.id],
        Operation::PlaceQueued(sessions) => sessions.iter().map(|(_, id)| id).collect(),
        _ => Vec::new(),
    }
}
