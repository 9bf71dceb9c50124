//! Opens streams to sessions through their agents.

use std::sync::Arc;
use std::time::Duration;

use regent_state::record::{Agent, Connection};
use regent_stream::{BoxedDuplex, ByteStream};
use regent_types::frame::StreamOpenFrame;
use regent_types::session::SessionState;
use regent_types::stream::{StreamId, StreamReply, StreamTarget};
use regent_types::{Code, Problem, SessionName};
use tokio::time::{Instant, timeout_at};

use crate::agents::waiting_streams::WaitingStreams;
use crate::leader::client::{LeaderClient, StreamRequestError};

/// Timeout for opening a stream, including a reconnect of the agent.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before another attempt while the agent reconnects.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A stream to a program in a session.
pub(crate) type SessionStream = ByteStream<BoxedDuplex>;

/// A target in one run of a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionTarget {
    pub(crate) session: SessionName,
    /// Time at which the session was created. A later session of the same name has another one.
    pub(crate) created_at: u64,
    /// Generation of the session.
    pub(crate) generation: u64,
    pub(crate) target: StreamTarget,
}

/// Opens streams. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StreamBroker {
    leader: LeaderClient,
    waiting: WaitingStreams,
    /// URL at which agents reach this node.
    url: String,
}

impl StreamBroker {
    pub(crate) fn new(leader: LeaderClient, waiting: WaitingStreams, url: String) -> Self {
        Self { leader, waiting, url }
    }

    /// Returns the streams of this node that wait for their agents.
    pub(crate) fn waiting(&self) -> &WaitingStreams {
        &self.waiting
    }

    /// Opens a stream. Waits for an agent that is reconnecting.
    pub(crate) async fn open(&self, target: &SessionTarget) -> Result<SessionStream, Problem> {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let opened = loop {
            match self.try_open(target, deadline).await {
                Err(problem)
                    if problem.code == Code::AgentUnreachable && Instant::now() + RETRY_DELAY < deadline =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                opened => break opened,
            }
        };
        let opened = match opened {
            // Each replica of an agent saves the logs of the sessions that it has stopped.
            Err(problem) if problem.code == Code::LogNotFound => {
                self.try_standbys(target, deadline, problem).await
            }
            opened => opened,
        };
        let outcome = match &opened {
            Ok(_) => "opened".to_owned(),
            Err(problem) => problem.code.as_str(),
        };
        metrics::counter!("regent_streams_total", "outcome" => outcome).increment(1);
        opened
    }

    /// Opens a stream through the replica that leads the agent.
    async fn try_open(&self, target: &SessionTarget, deadline: Instant) -> Result<SessionStream, Problem> {
        let agent = self.agent_of(target).map_err(|problem| *problem)?;
        let connection = agent.leading().ok_or_else(|| {
            Problem::new(
                Code::AgentUnreachable,
                format!("agent {} is not connected", agent.id),
            )
        })?;
        self.open_through(&agent, connection, target, deadline).await
    }

    /// Tries the other replicas of the agent. Returns `problem` if none of them can open the target.
    async fn try_standbys(
        &self,
        target: &SessionTarget,
        deadline: Instant,
        problem: Problem,
    ) -> Result<SessionStream, Problem> {
        let agent = self.agent_of(target).map_err(|problem| *problem)?;
        let leading = agent.leading().map(|connection| connection.epoch);
        let standbys = agent
            .connections
            .values()
            .filter(|connection| Some(connection.epoch) != leading);
        for connection in standbys {
            if let Ok(stream) = self.open_through(&agent, connection, target, deadline).await {
                return Ok(stream);
            }
        }
        Err(problem)
    }

    /// Returns the agent of the session. Fails if the session does not run, unless the target is its log.
    fn agent_of(&self, target: &SessionTarget) -> Result<Arc<Agent>, Box<Problem>> {
        let view = self.leader.node().view();
        let needs_program = !matches!(target.target, StreamTarget::Log(_));
        let session = view.state.session(&target.session).filter(|session| {
            session.created_at.0 == target.created_at
                && session.generation == target.generation
                && (session.state.kind() == SessionState::Running || !needs_program)
        });
        let session = session.ok_or_else(|| {
            let detail = format!("session {} does not run any more", target.session);
            Box::new(Problem::new(Code::WrongState, detail))
        })?;
        let agent = session.agent.as_ref().and_then(|agent| view.state.agent(agent));
        agent.cloned().ok_or_else(|| {
            let detail = format!("session {} has no agent", target.session);
            Box::new(Problem::new(Code::AgentUnreachable, detail))
        })
    }

    async fn open_through(
        &self,
        agent: &Agent,
        connection: &Connection,
        target: &SessionTarget,
        deadline: Instant,
    ) -> Result<SessionStream, Problem> {
        let unreachable = |why: String| Problem::new(Code::AgentUnreachable, why);
        let waiting = self.waiting.register(&agent.id);
        let frame = StreamOpenFrame {
            stream_id: StreamId {
                node: self.leader.node().id(),
                secret: waiting.secret,
            },
            session_id: target.session.clone(),
            generation: target.generation,
            target: target.target.clone(),
            url: self.url.clone(),
            timeout_ms: u64::try_from(deadline.saturating_duration_since(Instant::now()).as_millis())
                .unwrap_or(u64::MAX),
        };
        self.leader
            .request_stream(connection.node, agent.id.clone(), connection.epoch, &frame)
            .await
            .map_err(|error| match error {
                StreamRequestError::Disconnected => {
                    unreachable(format!("agent {} is reconnecting", agent.id))
                }
                StreamRequestError::Unsupported => Problem::new(
                    Code::PortUnreachable,
                    format!(
                        "agent {} does not support connections to sessions; upgrade it",
                        agent.id
                    ),
                ),
            })?;
        // The agent may have started a program, and must not start it again.
        let code = match target.target {
            StreamTarget::Exec(_) => Code::OutcomeUnknown,
            StreamTarget::Port(_) | StreamTarget::Log(_) => Code::AgentUnreachable,
        };
        let lost = |why: String| Problem::new(code, why);
        let late = || {
            lost(format!(
                "agent {} did not connect to the session in time",
                agent.id
            ))
        };
        let arrived = timeout_at(deadline, waiting.arrived()).await;
        let connection = arrived
            .map_err(|_| late())?
            .ok_or_else(|| lost(format!("the connection of agent {} broke", agent.id)))?;
        let mut stream = ByteStream::server(connection);
        let reply = timeout_at(deadline, stream.receive_reply())
            .await
            .map_err(|_| late())?;
        match reply {
            Ok(StreamReply::Opened) => Ok(stream),
            Ok(StreamReply::Failed { code, detail }) => Err(Problem::new(code, detail)),
            Err(error) => Err(lost(format!("agent {} broke the connection: {error}", agent.id))),
        }
    }
}
