//! Connects byte streams of sessions to the nodes that request them.
//!
//! Each stream has its own WebSocket and task, so streams delay neither each other nor commands. They continue if the
//! agent loses its control connection.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use regent_client::{NodeStream, WebSocketError};
use regent_stream::BoxedDuplex;
use regent_types::Code;
use regent_types::frame::StreamOpenFrame;
use regent_types::stream::{StreamReply, StreamTarget};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::connection::NodeAddress;
use crate::executor::error_chain;
use crate::logs::SessionLogs;
use crate::programs;
use regent_runtime::exec::{self, LogStream, StartedProgram};
use regent_runtime::{Runtime, RuntimeError};

/// Concurrent streams of an agent. Each takes two file descriptors.
const MAX_STREAMS: usize = 8_192;
/// Timeout for connecting directly to the node that requests a stream. Another node then relays it.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which an unreachable node is not tried directly again.
const UNREACHABLE_RETENTION: Duration = Duration::from_mins(1);
/// Maximum number of remembered nodes. A cluster has fewer.
const MAX_UNREACHABLE: usize = 64;

/// Opens the streams of an agent's sessions.
pub(crate) struct SessionStreams {
    runtime: Arc<dyn Runtime>,
    logs: SessionLogs,
    slots: Arc<Semaphore>,
    /// URLs of nodes that could not be reached, with the time until which others relay for them.
    unreachable: Arc<Mutex<BTreeMap<String, Instant>>>,
}

impl SessionStreams {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, logs: SessionLogs) -> Self {
        Self {
            runtime,
            logs,
            slots: Arc::new(Semaphore::new(MAX_STREAMS)),
            unreachable: Arc::default(),
        }
    }

    /// Opens the target and connects it to the requesting node, in the background. `connected` is the node that the agent
    /// is connected to.
    pub(crate) fn open(&self, request: StreamOpenFrame, connected: NodeAddress) {
        let slot = self.slots.clone().try_acquire_owned();
        let (runtime, logs, unreachable) =
            (self.runtime.clone(), self.logs.clone(), self.unreachable.clone());
        let span = tracing::debug_span!("stream", session = %request.session_id, target = %request.target);
        let serve = async move {
            let timeout = Duration::from_millis(request.timeout_ms);
            let opened = async {
                if slot.is_err() {
                    return Err((Code::Busy, "the agent has too many streams".to_owned()));
                }
                let opened = open_target(&*runtime, &logs, &request);
                match tokio::time::timeout(timeout, opened).await {
                    Ok(Ok(target)) => Ok(target),
                    Ok(Err(error)) => Err((code_of(&error, &request.target), error_chain(&error))),
                    Err(_) if matches!(request.target, StreamTarget::Exec(_)) => Err((
                        Code::OutcomeUnknown,
                        "the program did not start in time".to_owned(),
                    )),
                    Err(_) => Err((Code::PortUnreachable, "the session does not answer".to_owned())),
                }
            };
            let dialed = tokio::time::timeout(timeout, dial(&request, &connected, &unreachable));
            let (opened, dialed) = tokio::join!(opened, dialed);
            match dialed {
                Ok(Ok(stream)) => return serve(stream, opened).await,
                Ok(Err(error)) => tracing::debug!(%error, "failed to connect a stream to its node"),
                Err(_) => tracing::debug!("timed out connecting a stream to its node"),
            }
            if let Ok(OpenTarget::Program(program)) = opened {
                programs::end(program).await;
            }
        };
        tokio::spawn(serve.instrument(span));
    }
}

/// An open target.
enum OpenTarget {
    Port(BoxedDuplex),
    Log(LogStream),
    Program(StartedProgram),
}

async fn open_target(
    runtime: &dyn Runtime,
    logs: &SessionLogs,
    request: &StreamOpenFrame,
) -> Result<OpenTarget, RuntimeError> {
    let (session, generation) = (&request.session_id, request.generation);
    match &request.target {
        StreamTarget::Port(port) => runtime
            .open(session, generation, *port)
            .await
            .map(OpenTarget::Port),
        StreamTarget::Log(log) => logs.open(session, generation, log).await.map(OpenTarget::Log),
        StreamTarget::Exec(program) => {
            let detached = program.detach.then(|| exec::detached(program));
            let program = detached.as_ref().unwrap_or(program);
            let started = runtime.exec(session, generation, program).await;
            started.map(OpenTarget::Program)
        }
    }
}

async fn serve(mut stream: NodeStream, opened: Result<OpenTarget, (Code, String)>) {
    let result = match opened {
        Ok(target) => match (stream.send_reply(&StreamReply::Opened).await, target) {
            (Ok(()), OpenTarget::Port(port)) => regent_stream::copy(stream, port, |_, _| {}).await,
            (Ok(()), OpenTarget::Log(log)) => send_log(stream, log).await,
            (Ok(()), OpenTarget::Program(program)) => programs::connect(stream, program).await,
            (Err(error), OpenTarget::Program(program)) => {
                programs::end(program).await;
                Err(error)
            }
            (Err(error), OpenTarget::Port(_) | OpenTarget::Log(_)) => Err(error),
        },
        Err((code, detail)) => {
            tracing::debug!(detail, "failed to open a stream");
            let sent = stream.send_reply(&StreamReply::Failed { code, detail }).await;
            sent.and(stream.close().await)
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "stream broke");
    }
}

/// Sends a log until its end, or until the client closes the stream.
async fn send_log(stream: NodeStream, mut log: LogStream) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let send = async {
        while let Some(lines) = log.next().await {
            writer.write_all(&lines?).await?;
            writer.flush().await?;
        }
        writer.shutdown().await
    };
    let mut byte = [0];
    tokio::select! {
        sent = send => sent,
        // Clients send nothing.
        _ = reader.read(&mut byte) => Ok(()),
    }
}

/// Connects to the requesting node, directly if possible. Any other node relays the stream, so the node that the agent is
/// connected to always works, also behind a load balancer.
async fn dial(
    request: &StreamOpenFrame,
    connected: &NodeAddress,
    unreachable: &Mutex<BTreeMap<String, Instant>>,
) -> Result<NodeStream, WebSocketError> {
    let path = format!(
        "/api/v1/agents/streams/{}?agent_id={}",
        request.stream_id, connected.agent
    );
    let is_direct = request.url != connected.server
        && unreachable
            .lock()
            .get(&request.url)
            .is_none_or(|until| *until <= Instant::now());
    if is_direct {
        let dialed = connected.client.connect_stream(&request.url, &path);
        match tokio::time::timeout(DIRECT_TIMEOUT, dialed).await {
            Ok(Ok(stream)) => return Ok(stream),
            // The node answered, so a relay would receive the same answer.
            Ok(Err(error @ WebSocketError::Refused { .. })) => return Err(error),
            Ok(Err(error)) => {
                tracing::debug!(node = request.url, %error, "cannot reach the node directly; using a relay");
            }
            Err(_) => tracing::debug!(
                node = request.url,
                "cannot reach the node directly; using a relay"
            ),
        }
        let mut unreachable = unreachable.lock();
        unreachable.retain(|_, until| *until > Instant::now());
        if unreachable.len() < MAX_UNREACHABLE {
            unreachable.insert(request.url.clone(), Instant::now() + UNREACHABLE_RETENTION);
        }
    }
    connected.client.connect_stream(&connected.server, &path).await
}

/// Returns the error code for the client that requested the stream.
fn code_of(error: &RuntimeError, target: &StreamTarget) -> Code {
    match error {
        RuntimeError::NotFound { .. }
        | RuntimeError::StaleGeneration { .. }
        | RuntimeError::GenerationNotFound { .. }
            if matches!(target, StreamTarget::Log(_)) =>
        {
            Code::LogNotFound
        }
        RuntimeError::NotFound { .. }
        | RuntimeError::StaleGeneration { .. }
        | RuntimeError::GenerationNotFound { .. }
        | RuntimeError::WrongState { .. } => Code::WrongState,
        RuntimeError::PortUnreachable { .. } => Code::PortUnreachable,
        // The engine may have started the program, so the node must not repeat the request.
        RuntimeError::Engine { .. } if matches!(target, StreamTarget::Exec(_)) => Code::OutcomeUnknown,
        RuntimeError::Fence(_)
        | RuntimeError::InvalidSpec { .. }
        | RuntimeError::StartFailed { .. }
        | RuntimeError::StopIncomplete { .. }
        | RuntimeError::Io { .. }
        | RuntimeError::Engine { .. } => Code::AgentUnreachable,
    }
}
