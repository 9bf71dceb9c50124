//! Opens streams to sessions through their agents.

use std::sync::Arc;
use std::time::Duration;

use regent_node::agents::waiting_streams::WaitingStreams;
use regent_node::leader::client::{LeaderClient, StreamRequestError};
use regent_state::record::{Agent, Connection, RestartPolicy, Session};
use regent_stream::{BoxedDuplex, ByteStream};
use regent_types::frame::StreamOpenFrame;
use regent_types::save::HomeJob;
use regent_types::session::SessionState;
use regent_types::stream::{PortTarget, StreamId, StreamReply, StreamTarget};
use regent_types::template::ManifestPort;
use regent_types::{AgentId, Code, Problem, SessionName, StartId};
use tokio::time::{Instant, timeout_at};

use super::listed_ports;
use super::reasons::{RECONNECT_TIMEOUT, agent_offline, describe_for_guest, is_open};

/// Timeout for opening a stream, including a reconnect of the agent.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before another attempt while the agent reconnects.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time for an agent to report the exit of a program that refused a connection.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a refused connection waits for the restart of the program.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// A stream to a program in a session.
pub type SessionStream = ByteStream<BoxedDuplex>;

/// A target in one run of a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionTarget {
    pub(crate) session: SessionName,
    pub(crate) start: StartId,
    pub(crate) target: StreamTarget,
}

/// Opens streams. Cheap to clone.
#[derive(Clone)]
pub struct StreamBroker {
    leader: LeaderClient,
    waiting: WaitingStreams,
    /// URL at which agents reach this node.
    url: String,
}

impl StreamBroker {
    pub fn new(leader: LeaderClient, waiting: WaitingStreams, url: String) -> Self {
        Self { leader, waiting, url }
    }

    /// Returns the streams of this node that wait for their agents.
    pub(crate) fn waiting(&self) -> &WaitingStreams {
        &self.waiting
    }

    /// Opens a stream. Waits for an agent that is reconnecting, and for the restart of a program that has just exited.
    pub async fn open(&self, target: &SessionTarget) -> Result<SessionStream, Problem> {
        let opened = match self.open_start(target).await {
            Err(problem) if matches!(problem.code, Code::WrongState | Code::PortUnreachable) => {
                self.open_after_restart(target, problem).await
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

    /// Opens a stream on which an agent sends the archive of an export.
    pub async fn open_export(&self, id: &AgentId, job: HomeJob) -> Result<SessionStream, Problem> {
        let agent = self.leader.node().view().state.agent(id).cloned();
        let Some((agent, connection)) = agent.as_ref().and_then(|agent| Some((agent, agent.leading()?)))
        else {
            let detail = format!(
                "agent {id} has the home and is offline, and no other agent may take it; try again later"
            );
            return Err(Problem::new(Code::AgentUnreachable, detail));
        };
        let target = SessionTarget {
            session: job.home.session_id.clone(),
            start: StartId::default(),
            target: StreamTarget::Export(Box::new(job)),
        };
        self.open_through(agent, connection, &target, Instant::now() + OPEN_TIMEOUT)
            .await
    }

    /// Opens a stream to the start that the target names.
    async fn open_start(&self, target: &SessionTarget) -> Result<SessionStream, Problem> {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        loop {
            let problem = match self.try_open(target, deadline).await {
                Ok(stream) => return Ok(stream),
                Err(problem) => problem,
            };
            // Each replica of an agent saves the logs of the sessions that it has stopped.
            if problem.code == Code::LogNotFound {
                return self.try_standbys(target, deadline, problem).await;
            }
            if problem.code != Code::AgentUnreachable {
                return Err(problem);
            }
            let node = self.leader.node();
            let offline = self.session_of(target).and_then(|session| {
                agent_offline(
                    &node.view().state,
                    &session,
                    node.cluster_now(),
                    RECONNECT_TIMEOUT,
                )
            });
            if offline.is_some() || Instant::now() + RETRY_DELAY >= deadline {
                return Err(offline.unwrap_or(problem));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Opens a stream to the next start of the session. Returns `refused` if the session does not restart.
    async fn open_after_restart(
        &self,
        target: &SessionTarget,
        refused: Problem,
    ) -> Result<SessionStream, Problem> {
        let started = Instant::now();
        let mut applied = self.leader.node().applied();
        loop {
            applied.mark_unchanged();
            let Some(session) = self.session_of(target) else {
                return Err(refused);
            };
            let port = match target.target {
                StreamTarget::Port(port) => Some(port),
                StreamTarget::Log(_)
                | StreamTarget::Exec(_)
                | StreamTarget::Files(_)
                | StreamTarget::Export(_)
                | StreamTarget::Usage => None,
            };
            let is_open = is_open(&session, port);
            let is_restarting = !is_open
                && matches!(
                    session.state.kind(),
                    SessionState::Restarting | SessionState::Pending | SessionState::Starting
                );
            let timeout = if is_restarting {
                RESTART_TIMEOUT
            } else if !is_open {
                return Err(refused);
            } else if session.start() != target.start {
                let mut next = target.clone();
                next.start = session.start();
                return self.open_start(&next).await;
            } else if session
                .options
                .restart
                .is_some_and(|policy| policy != RestartPolicy::Never)
            {
                EXIT_REPORT_TIMEOUT
            } else {
                return Err(refused);
            };
            if !matches!(timeout_at(started + timeout, applied.changed()).await, Ok(Ok(()))) {
                // The broker does not know the caller.
                let late = Problem::new(Code::AgentUnreachable, describe_for_guest(&session));
                return Err(if is_restarting { late } else { refused });
            }
        }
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

    /// Returns the session of the target, in any start.
    fn session_of(&self, target: &SessionTarget) -> Option<Arc<Session>> {
        let view = self.leader.node().view();
        let session = view.state.session(&target.session)?;
        (session.id == target.start.session).then(|| session.clone())
    }

    /// Returns the settings of the target if it is a port with a command.
    fn port_with_command(&self, target: &SessionTarget) -> Option<ManifestPort> {
        let StreamTarget::Port(PortTarget(number)) = target.target else {
            return None;
        };
        let ports = listed_ports::all(&*self.session_of(target)?);
        ManifestPort::find(&ports, number)
            .filter(|port| port.starts_on_demand())
            .cloned()
    }

    /// Returns the agent of the session. Fails if the session does not run, unless the target is its log.
    fn agent_of(&self, target: &SessionTarget) -> Result<Arc<Agent>, Box<Problem>> {
        let view = self.leader.node().view();
        let needs_program = !matches!(target.target, StreamTarget::Log(_));
        let session = self.session_of(target).filter(|session| {
            session.start() == target.start && (session.state.has_program() || !needs_program)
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
            start_id: target.start,
            target: target.target.clone(),
            url: self.url.clone(),
            timeout_ms: u64::try_from(deadline.saturating_duration_since(Instant::now()).as_millis())
                .unwrap_or(u64::MAX),
            on_demand: self.port_with_command(target).map(Box::new),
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
            StreamTarget::Port(_)
            | StreamTarget::Log(_)
            | StreamTarget::Export(_)
            | StreamTarget::Usage
            | StreamTarget::Files(_) => Code::AgentUnreachable,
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
