//! Starts programs in sessions, for `exec` and `files`.

use regent_state::{Caller, Operation, Request};
use regent_stream::channels::{FrameReader, FrameWriter};
use regent_types::SessionName;
use regent_types::stream::{ExecRequest, StreamTarget};
use tokio::io::{ReadHalf, WriteHalf};

use super::wake::{IfHibernated, wait_until_running};
use crate::api::error::{ApiError, Result};
use crate::app::AppState;
use crate::auth::caller::AuthenticatedCaller;
use crate::relay::broker::{SessionStream, SessionTarget};
use crate::relay::clients::{ClientKind, StreamClient};

/// A program that runs in a session.
pub(super) struct RunningProgram {
    pub(super) input: FrameWriter<WriteHalf<SessionStream>>,
    pub(super) output: FrameReader<ReadHalf<SessionStream>>,
    pub(super) client: StreamClient,
}

/// Starts a program in a session, which is woken if necessary. `purpose` appears in the event about it.
pub(super) async fn start(
    app: &AppState,
    caller: &AuthenticatedCaller,
    name: &SessionName,
    request: ExecRequest,
    purpose: String,
) -> Result<RunningProgram> {
    // Linearizable, because the local state may be stale right after `session create --wait`.
    app.read().await?;
    let session = wait_until_running(app, caller, name, IfHibernated::Wake).await?;
    record_access(app, caller, name, purpose).await?;
    let client = app
        .stream_clients()
        .register(caller, &session, ClientKind::Program)?;
    let target = SessionTarget {
        session: name.clone(),
        created_at: session.created_at.0,
        generation: session.generation,
        target: StreamTarget::Exec(request),
    };
    let stream = app.streams().open(&target).await?;
    let (output, input) = tokio::io::split(stream);
    Ok(RunningProgram {
        input: FrameWriter::new(input),
        output: FrameReader::new(output),
        client,
    })
}

/// Writes an event about the use of a session. Also checks the permission of the caller in the latest state.
pub(crate) async fn record_access(
    app: &AppState,
    caller: &AuthenticatedCaller,
    name: &SessionName,
    purpose: String,
) -> Result<()> {
    let operation = Operation::AccessSession {
        name: name.clone(),
        purpose,
    };
    let request = Request {
        caller: Caller::Token(caller.token.clone()),
        idempotency: None,
        operation,
    };
    let recorded = app.propose(request).await?;
    match recorded.applied {
        Ok(_) => Ok(()),
        Err(rejection) => Err(ApiError::from(rejection).at(recorded.revision)),
    }
}
