//! Connects byte streams of sessions to the nodes that request them.
//!
//! Each stream has its own WebSocket and task, so streams delay neither each other nor commands. They continue if the
//! agent loses its control connection.

pub(crate) mod programs;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use regent_client::{NodeStream, WebSocketError};
use regent_stream::BoxedDuplex;
use regent_types::Code;
use regent_types::SessionName;
use regent_types::duration::HumanDuration;
use regent_types::frame::StreamOpenFrame;
use regent_types::observe::SessionUsage;
use regent_types::save::HomeJob;
use regent_types::stream::{ExecRequest, StreamReply, StreamTarget};
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::connection::NodeAddress;
use crate::disk::Disk;
use crate::error_chain::error_chain;
use crate::folders::FolderWriters;
use crate::logs::SessionLogs;
use crate::port_commands::{PortCommands, RunningSession};
use crate::saves::SaveService;
use regent_runtime::exec::{self, LogStream, StartedProgram};
use regent_runtime::{Runtime, RuntimeError, RuntimeKind};

/// Concurrent streams of an agent.
const MAX_STREAMS: usize = 8_192;
/// Descriptors that are set aside for each stream. A program takes five, and the rest is left for commands.
const DESCRIPTORS_PER_STREAM: u64 = 6;
/// Timeout for connecting directly to the node that requests a stream. Another node then relays it.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which an unreachable node is not tried directly again.
const UNREACHABLE_RETENTION: Duration = Duration::from_mins(1);
/// Maximum number of remembered nodes. A cluster has fewer.
const MAX_UNREACHABLE: usize = 64;
/// Margin to the node's timeout, in which the agent reports that the command of a port is still starting.
const ANSWER_MARGIN: Duration = Duration::from_secs(3);

/// Opens the streams of an agent's sessions.
pub(crate) struct SessionStreams {
    runtime: Arc<dyn Runtime>,
    logs: SessionLogs,
    disk: Arc<Disk>,
    writers: Arc<FolderWriters>,
    saves: Option<Arc<SaveService>>,
    commands: Arc<PortCommands>,
    slots: Arc<Mutex<Slots>>,
    /// URLs of nodes that could not be reached, with the time until which others relay for them.
    unreachable: Arc<Mutex<BTreeMap<String, Instant>>>,
}

impl SessionStreams {
    pub(crate) fn new(
        runtime: Arc<dyn Runtime>,
        logs: SessionLogs,
        disk: Arc<Disk>,
        writers: Arc<FolderWriters>,
        saves: Option<Arc<SaveService>>,
    ) -> Self {
        Self {
            runtime,
            logs,
            disk,
            writers,
            saves,
            commands: Arc::default(),
            slots: Arc::new(Mutex::new(Slots::within_descriptor_limit())),
            unreachable: Arc::default(),
        }
    }

    /// Opens the target and connects it to the requesting node, in the background. `connected` is the node that the agent
    /// is connected to.
    pub(crate) fn open(&self, request: StreamOpenFrame, connected: NodeAddress) {
        let slot = Slot::take(&self.slots, &request.session_id);
        let runtime = self.runtime.clone();
        let logs = self.logs.clone();
        let unreachable = self.unreachable.clone();
        let disk = self.disk.clone();
        let writers = self.writers.clone();
        let saves = self.saves.clone();
        let commands = self.commands.clone();
        let span = tracing::debug_span!("stream", session = %request.session_id, target = %request.target);
        let serve = async move {
            let timeout = Duration::from_millis(request.timeout_ms);
            let opened = async {
                if slot.is_none() {
                    return Err((
                        Code::Busy,
                        "the session or its agent has too many streams".to_owned(),
                    ));
                }
                let opened = open_target(&*runtime, &logs, &disk, &writers, &commands, saves, &request);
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
            if let Ok(OpenTarget::Program(program, _)) = opened {
                programs::end(program).await;
            }
        };
        tokio::spawn(serve.instrument(span));
    }
}

/// Open streams of each session. One session cannot take all slots.
struct Slots {
    free: usize,
    taken: BTreeMap<SessionName, usize>,
}

impl Slots {
    fn within_descriptor_limit() -> Self {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let streams = usize::try_from(descriptors / DESCRIPTORS_PER_STREAM);
        Self {
            free: streams.unwrap_or(MAX_STREAMS).min(MAX_STREAMS),
            taken: BTreeMap::new(),
        }
    }
}

/// Counts one stream until it is dropped.
struct Slot {
    slots: Arc<Mutex<Slots>>,
    session: SessionName,
}

impl Slot {
    fn take(slots: &Arc<Mutex<Slots>>, session: &SessionName) -> Option<Self> {
        let Slots { free, taken } = &mut *slots.lock();
        // For every eight streams that a session has, it must leave one slot free for other sessions.
        let reserved = taken.get(session).copied().unwrap_or(0) / 8;
        if *free <= reserved {
            return None;
        }
        *free -= 1;
        *taken.entry(session.clone()).or_default() += 1;
        Some(Self {
            slots: Arc::clone(slots),
            session: session.clone(),
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Slots { free, taken } = &mut *self.slots.lock();
        *free += 1;
        if let Some(count) = taken.remove(&self.session).filter(|count| *count > 1) {
            taken.insert(self.session.clone(), count - 1);
        }
    }
}

/// An open target.
enum OpenTarget {
    Port(BoxedDuplex),
    Log(LogStream),
    /// A program with its timeout.
    Program(StartedProgram, Option<Duration>),
    Usage(SessionUsage),
    Export(Arc<SaveService>, Box<HomeJob>),
}

async fn open_target(
    runtime: &dyn Runtime,
    logs: &SessionLogs,
    disk: &Disk,
    writers: &FolderWriters,
    commands: &PortCommands,
    saves: Option<Arc<SaveService>>,
    request: &StreamOpenFrame,
) -> Result<OpenTarget, RuntimeError> {
    let session = &request.session_id;
    let start_id = request.start_id;
    match &request.target {
        StreamTarget::Port(target) => {
            let Some(port) = &request.on_demand else {
                return runtime
                    .open(session, start_id, *target)
                    .await
                    .map(OpenTarget::Port);
            };
            let session = RunningSession {
                runtime,
                name: session,
                start_id,
            };
            let patience = Duration::from_millis(request.timeout_ms).saturating_sub(ANSWER_MARGIN);
            commands
                .open(session, port, Instant::now() + patience)
                .await
                .map(OpenTarget::Port)
        }
        StreamTarget::Usage => {
            let _suspended = writers.suspend(session).await;
            // One after the other, because measuring the disk can run a program in the session.
            let usage = runtime.usage(session, start_id).await?;
            let disk_bytes = disk.bytes_of(session).await;
            Ok(OpenTarget::Usage(SessionUsage { disk_bytes, ..usage }))
        }
        StreamTarget::Export(job) => {
            let missing = || RuntimeError::HomeNotFound {
                session: session.clone(),
                home: job.home.home_id,
            };
            Ok(OpenTarget::Export(saves.ok_or_else(missing)?, job.clone()))
        }
        StreamTarget::Log(log) => logs.open(session, start_id, log).await.map(OpenTarget::Log),
        StreamTarget::Files(arguments) => {
            let mut program = ExecRequest {
                command: [runtime.file_program(session, start_id).await?, arguments.clone()].concat(),
                stdin: arguments.first().is_some_and(|action| action == "unpack"),
                ..ExecRequest::default()
            };
            if runtime.kind() == RuntimeKind::Docker {
                // The libraries of an image do not match Regent's executable.
                program.env.insert("LD_PRELOAD".to_owned(), String::new());
            }
            let started = runtime.exec(session, start_id, &program).await;
            started.map(|started| OpenTarget::Program(started, None))
        }
        StreamTarget::Exec(program) => {
            let detached = program.detach.then(|| exec::detached(program));
            let program = detached.as_ref().unwrap_or(program);
            let started = runtime.exec(session, start_id, program).await;
            let limit = program.timeout.map(HumanDuration::duration);
            started.map(|started| OpenTarget::Program(started, limit))
        }
    }
}

async fn serve(mut stream: NodeStream, opened: Result<OpenTarget, (Code, String)>) {
    let result = match opened {
        Ok(target) => match (stream.send_reply(&StreamReply::Opened).await, target) {
            (Ok(()), OpenTarget::Port(port)) => regent_stream::copy_to_program(stream, port).await,
            (Ok(()), OpenTarget::Usage(usage)) => send_usage(stream, usage).await,
            (Ok(()), OpenTarget::Export(saves, job)) => match saves.export(&job, &mut stream).await {
                Ok(()) => end_export(stream).await,
                Err(error) => {
                    return tracing::warn!(home = %job.home.home_id, error, "export failed; breaking its stream");
                }
            },
            (Ok(()), OpenTarget::Log(log)) => send_log(stream, log).await,
            (Ok(()), OpenTarget::Program(program, limit)) => programs::connect(stream, program, limit).await,
            (Err(error), OpenTarget::Program(program, _)) => {
                programs::end(program).await;
                Err(error)
            }
            (
                Err(error),
                OpenTarget::Port(_) | OpenTarget::Log(_) | OpenTarget::Usage(_) | OpenTarget::Export(..),
            ) => Err(error),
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

/// Closing a connection with an unread heartbeat resets it, which discards output that is not sent yet.
async fn end_export(mut stream: NodeStream) -> io::Result<()> {
    stream.shutdown().await?;
    let _ = tokio::time::timeout(
        programs::CLOSE_TIMEOUT,
        tokio::io::copy(&mut stream, &mut tokio::io::sink()),
    )
    .await;
    Ok(())
}

async fn send_usage(mut stream: NodeStream, usage: SessionUsage) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(&usage)?).await?;
    stream.shutdown().await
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
        | RuntimeError::StaleStart { .. }
        | RuntimeError::StartNotFound { .. }
            if matches!(target, StreamTarget::Log(_)) =>
        {
            Code::LogNotFound
        }
        RuntimeError::NotFound { .. }
        | RuntimeError::StaleStart { .. }
        | RuntimeError::StartNotFound { .. }
        | RuntimeError::WrongState { .. } => Code::WrongState,
        RuntimeError::PortUnreachable { .. } => Code::PortUnreachable,
        // The engine may have started the program, so the node must not repeat the request.
        RuntimeError::Engine { .. } if matches!(target, StreamTarget::Exec(_)) => Code::OutcomeUnknown,
        RuntimeError::Fence(_)
        | RuntimeError::InvalidSpec { .. }
        | RuntimeError::StaleAssignment { .. }
        | RuntimeError::HomeNotFound { .. }
        | RuntimeError::StartFailed { .. }
        | RuntimeError::Waiting { .. }
        | RuntimeError::StopIncomplete { .. }
        | RuntimeError::Io { .. }
        | RuntimeError::Engine { .. } => Code::AgentUnreachable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_session_leaves_streams_for_others() {
        let slots = Arc::new(Mutex::new(Slots {
            free: 90,
            taken: BTreeMap::new(),
        }));
        let take = |name: &str| Slot::take(&slots, &name.parse().unwrap());
        let greedy: Vec<Slot> = std::iter::from_fn(|| take("greedy")).collect();
        assert_eq!(greedy.len(), 80);
        assert!(take("other").is_some());
        drop(greedy);
        let slots = slots.lock();
        assert_eq!((slots.free, slots.taken.len()), (90, 0));
    }
}
