//! Connections to ports and programs of sessions.

use std::time::Duration;

use regent_types::exec::check_query_size;
use regent_types::stream::ExecRequest;
use regent_types::{Code, Problem, SessionName};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::program::{self, Output, ProgramInput, ProgramOutput};
use crate::retries::{AttemptError, Effect, Retries};
use crate::send::classify_error_response;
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
        let path = &path;
        let open =
            |server: String| async move { self.connect_stream_within(&server, path, OPEN_TIMEOUT).await };
        self.open_on_any(Effect::None, open).await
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
        let path = &path;
        let open = |server: String| async move {
            self.open_websocket_within(&server, path, config, OPEN_TIMEOUT)
                .await
        };
        self.open_on_any(Effect::Repeated, open).await.map(program::split)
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

    /// Opens a WebSocket on one server after the other.
    async fn open_on_any<T, F>(&self, effect: Effect, open: impl Fn(String) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, WebSocketError>>,
    {
        let mut retries = Retries::of_stream(self, effect);
        loop {
            let server = retries.server();
            let url = self.server_url(server).to_string();
            let mut failure = match open(url.clone()).await {
                Ok(opened) => {
                    self.prefer(server);
                    return Ok(opened);
                }
                Err(error) => classify(&url, &error),
            };
            if effect == Effect::Repeated
                && failure.maybe_applied
                && matches!(failure.error.code(), None | Some(Code::NotServing))
            {
                let detail = format!("the program may have been started: {}", failure.error);
                failure.error = Error::Problem(Box::new(Problem::new(Code::OutcomeUnknown, detail)));
            }
            retries.failed(failure, 1).await?;
        }
    }
}

fn classify(server: &str, error: &WebSocketError) -> AttemptError {
    let is_sent = match error {
        WebSocketError::Refused { status, body } => {
            return classify_error_response(server, *status, body.as_bytes());
        }
        WebSocketError::Lost(_) | WebSocketError::TimedOut => true,
        WebSocketError::Failed(_) | WebSocketError::Malformed(_) => false,
    };
    let detail = format!("cannot connect to {server}: {error}");
    AttemptError {
        error: Error::Problem(Box::new(Problem::new(Code::NotServing, detail))),
        is_retryable: true,
        maybe_applied: is_sent,
        connected: is_sent || regent_dial::is_lookup_pending(error),
    }
}
