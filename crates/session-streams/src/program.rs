//! Starts programs in sessions, for `exec` and `files`.

use regent_node::api::error::Result;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_state::operation::SessionAccess;
use regent_stream::channels::{FrameReader, FrameWriter};
use regent_types::SessionName;
use regent_types::stream::StreamTarget;
use tokio::io::{ReadHalf, WriteHalf};

use crate::Streams;
use crate::access::admit;
use crate::relay::broker::{SessionStream, SessionTarget};
use crate::relay::clients::StreamClient;
use crate::wake::{IfHibernated, open_stream, wait_until_running};

/// A program that runs in a session.
pub(super) struct RunningProgram {
    pub(super) input: FrameWriter<WriteHalf<SessionStream>>,
    pub(super) output: FrameReader<ReadHalf<SessionStream>>,
    pub(super) client: StreamClient,
}

/// Starts a program in a session, which is woken if necessary. `purpose` appears in the event about it.
pub(super) async fn start(
    streams: &Streams,
    caller: &AuthenticatedCaller,
    name: &SessionName,
    target: StreamTarget,
    purpose: String,
) -> Result<RunningProgram> {
    // Linearizable, because the local state may be stale right after `session create --wait`.
    streams.api.read().await?;
    let access = SessionAccess::Program(purpose);
    let session = wait_until_running(&streams.api, caller, name, &access, None, IfHibernated::Wake).await?;
    let client = admit(streams, caller, &session, access).await?;
    let target = SessionTarget {
        session: name.clone(),
        start: session.start(),
        target,
    };
    let stream = open_stream(streams, caller, &target).await?;
    let (output, input) = tokio::io::split(stream);
    Ok(RunningProgram {
        input: FrameWriter::new(input),
        output: FrameReader::new(output),
        client,
    })
}
