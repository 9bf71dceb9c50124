//! Connections to ports and programs of sessions.

use std::time::{Duration, Instant};

use regent_types::exec::check_query_size;
use regent_types::stream::ExecRequest;
use regent_types::{Code, Problem, SessionName};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::backoff::FullJitter;
use crate::program::{self, Output, ProgramInput, ProgramOutput};
use crate::send::{INITIAL_BACKOFF, MAX_BACKOFF};
use crate::websocket::{NodeStream, WebSocketError};
use crate::{Client, Error};

/// Timeout of one attempt. A node waits up to 30 s for a session that it wakes.
const OPEN_TIMEOUT: Duration = Duration::from_secs(45);

impl Client {
    /// Connects to a TCP port of a session, through any node. Port 0 is the main port of the session's template. Wakes a
    /// hibernated session first.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it has ended;
    /// [`Code::PortUnreachable`] if nothing listens.
    pub async fn connect_port(&self, session: &SessionName, port: u16) -> Result<NodeStream, Error> {
        let path = format!("/api/v1/sessions/{session}/ports/{port}");
        let mut attempts = Attempts::new(self);
        loop {
            let opened = self.connect_stream_within(attempts.server(), &path, OPEN_TIMEOUT);
            if let Some(stream) = attempts.finish(opened.await).await? {
                return Ok(stream);
            }
        }
    }

    /// Starts a program in a session, through any node. Wakes a hibernated session first. The program ends when both halves
    /// are dropped, unless it is detached. [`Client::run`] is simpler if the program needs no input.
    ///
    /// # Errors
    /// [`Code::SessionNotFound`]; [`Code::Forbidden`] for another user's session; [`Code::WrongState`] if it has ended;
    /// [`Code::OutcomeUnknown`] if the program may have been started.
    pub async fn exec(
        &self,
        session: &SessionName,
        request: &ExecRequest,
    ) -> Result<(ProgramInput, ProgramOutput), Error> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        for word in &request.command {
            query.append_pair("command", word);
        }
        for (name, value) in [
            ("tty", request.tty),
            ("stdin", request.stdin),
            ("detach", request.detach),
        ] {
            if value {
                query.append_pair(name, "true");
            }
        }
        for (name, value) in &request.env {
            query.append_pair("env", &format!("{name}={value}"));
        }
        query.extend_pairs(request.cwd.iter().map(|cwd| ("cwd", cwd)));
        query.extend_pairs(request.timeout.map(|timeout| ("timeout", timeout.to_string())));
        if request.tty {
            query.append_pair("width", &request.size.width.to_string());
            query.append_pair("height", &request.size.height.to_string());
        }
        let query = query.finish();
        check_query_size(&query)
            .map_err(|detail| Error::Problem(Box::new(Problem::new(Code::InvalidRequest, detail))))?;
        let path = format!("/api/v1/sessions/{session}/exec?{query}");
        let config = WebSocketConfig::default();
        let mut attempts = Attempts::new(self);
        attempts.starts_program = true;
        loop {
            let opened = self.open_websocket_within(attempts.server(), &path, config, OPEN_TIMEOUT);
            if let Some(socket) = attempts.finish(opened.await).await? {
                return Ok(program::split(socket));
            }
        }
    }

    /// Runs a program without input in a session, and returns its exit code and output.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client, name: regent_client::types::SessionName) -> Result<(), regent_client::Error> {
    /// let output = client.run(&name, ["uname", "-r"]).await?;
    /// println!("{}: {}", output.exit_code, String::from_utf8_lossy(&output.stdout));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::exec`], and [`Error::Program`] if the connection breaks or the output exceeds 64 MiB. An exit code
    /// other than 0 is not an error.
    pub async fn run(
        &self,
        session: &SessionName,
        command: impl IntoIterator<Item: Into<String>>,
    ) -> Result<Output, Error> {
        let request = ExecRequest {
            command: command.into_iter().map(Into::into).collect(),
            ..ExecRequest::default()
        };
        let (_input, output) = self.exec(session, &request).await?;
        output.collect().await
    }
}

/// Attempts to open a WebSocket on one server after the other. Further rounds follow while the cluster has no leader.
struct Attempts<'a> {
    client: &'a Client,
    first: usize,
    finished: usize,
    started: Instant,
    backoff: FullJitter,
    /// Error of a server that had no leader in this round. It explains more than those of unreachable servers.
    no_leader: Option<Problem>,
    /// Whether a request starts a program. After a lost response, another attempt could start it twice.
    starts_program: bool,
}

impl<'a> Attempts<'a> {
    fn new(client: &'a Client) -> Self {
        Self {
            client,
            first: client.preferred(),
            finished: 0,
            started: Instant::now(),
            backoff: FullJitter::new(INITIAL_BACKOFF, MAX_BACKOFF),
            no_leader: None,
            starts_program: false,
        }
    }

    fn server(&self) -> &'a str {
        self.client.server_url(self.first + self.finished)
    }

    fn unknown_outcome(&self, error: &dyn std::fmt::Display) -> Error {
        let detail = format!(
            "the program may have been started through {}: {error}",
            self.server()
        );
        Error::Problem(Box::new(Problem::new(Code::OutcomeUnknown, detail)))
    }

    /// Returns what was opened, or `None` if the next server must be tried.
    async fn finish<T>(&mut self, opened: Result<T, WebSocketError>) -> Result<Option<T>, Error> {
        let server = self.server();
        let error = match opened {
            Ok(opened) => {
                self.client.prefer(self.first + self.finished);
                return Ok(Some(opened));
            }
            Err(WebSocketError::Refused { status, body }) => match serde_json::from_str::<Problem>(&body) {
                Ok(problem) => Error::Problem(Box::new(problem)),
                // A load balancer answers for a node that failed.
                Err(_) if self.starts_program && status.is_server_error() => {
                    return Err(self.unknown_outcome(&format!("HTTP status {status}")));
                }
                Err(_) => Error::UnexpectedResponse {
                    server: server.to_owned(),
                    status: status.as_u16(),
                    body,
                },
            },
            Err(error @ (WebSocketError::Lost(_) | WebSocketError::TimedOut)) if self.starts_program => {
                return Err(self.unknown_outcome(&error));
            }
            Err(error) => Error::Problem(Box::new(Problem::new(
                Code::NotServing,
                format!("cannot connect to {server}: {error}"),
            ))),
        };
        self.finished += 1;
        let may_have_started =
            self.starts_program && matches!(&error, Error::Problem(problem) if problem.status == 504);
        if !error.is_retryable() || may_have_started {
            return Err(error);
        }
        if matches!(error.code(), Some(Code::NoLeader | Code::NoQuorum)) {
            self.no_leader = error.problem().cloned();
        }
        if self.finished.is_multiple_of(self.client.server_count()) {
            let Some(no_leader) = self.no_leader.take() else {
                return Err(error);
            };
            let delay = self.backoff.next_delay();
            if self.started.elapsed() + delay >= self.client.timeout() {
                return Err(Error::Problem(Box::new(no_leader)));
            }
            tokio::time::sleep(delay).await;
        }
        Ok(None)
    }
}
