//! One health check of a session: an HTTP request, a connection or a program.
//!
//! The session may be hostile, so every read and every wait has a bound, and errors never contain its output.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use regent_runtime::exec::StartedProgram;
use regent_runtime::{ObservedState, Runtime, RuntimeError, StartId};
use regent_stream::BoxedDuplex;
use regent_types::SessionName;
use regent_types::stream::{ExecRequest, PortTarget};
use regent_types::template::{AppProtocol, HealthCheck, HttpCheck, ManifestPort};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::error_chain::error_chain;
use crate::streams::programs;

/// Timeout for the runtime to connect or to start a program. The check's own timeout starts after that, so that a slow
/// engine fails no check. Longer than the connect timeouts of the runtimes.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the engine to confirm that the session runs.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of bytes read from a connection or a program.
const MAX_READ_BYTES: usize = 1 << 20;

/// Reason why a check did not pass.
pub(super) enum ProbeError {
    /// The session failed the check.
    Failed(String),
    /// The check could not be made.
    Inconclusive(String),
    /// The session was removed or replaced, or its checks were cancelled.
    Gone,
}

/// Health check of one start of a session.
#[derive(Clone)]
pub(super) struct Probe {
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) session: SessionName,
    pub(super) start_id: StartId,
    pub(super) check: HealthCheck,
    /// Settings of the port of an HTTP check, if the template lists it.
    pub(super) listed_port: Option<ManifestPort>,
    pub(super) timeout: Duration,
    pub(super) cancel: CancellationToken,
}

impl Probe {
    /// Checks the session once. The caller must not drop the future, because a program would keep running.
    pub(super) async fn run(&self) -> Result<(), ProbeError> {
        match (&self.check.http, self.check.tcp) {
            (Some(http), _) => {
                let stream = self.connect(http.port).await?;
                self.in_time(get(stream, http, self.listed_port.as_ref())).await
            }
            (None, Some(tcp)) => self.connect(tcp.port).await.map(drop),
            (None, None) if self.check.command.is_empty() => Ok(()),
            (None, None) => self.execute().await,
        }
    }

    /// Returns whether the engine answers and runs the session. Streams also break or hang if the engine fails.
    pub(super) async fn engine_confirms(&self) -> bool {
        let Ok(Ok(found)) = timeout(CONFIRM_TIMEOUT, self.runtime.list()).await else {
            return false;
        };
        let expected = (&self.session, self.start_id, ObservedState::Running);
        found
            .iter()
            .any(|observed| (&observed.session, observed.start_id, observed.state) == expected)
    }

    pub(super) async fn connect(&self, port: Option<u16>) -> Result<BoxedDuplex, ProbeError> {
        opened(self.runtime.open(&self.session, self.start_id, PortTarget(port))).await
    }

    async fn execute(&self) -> Result<(), ProbeError> {
        let request = ExecRequest {
            command: self.check.command.clone(),
            ..ExecRequest::default()
        };
        let mut program = opened(self.runtime.exec(&self.session, self.start_id, &request)).await?;
        let result = self.in_time(wait(&mut program)).await;
        if !matches!(program.exit.peek(), Some(Ok(_))) {
            programs::end(program).await;
        }
        result
    }

    async fn in_time(&self, check: impl Future<Output = Result<(), ProbeError>>) -> Result<(), ProbeError> {
        let late = |_| ProbeError::Failed(format!("timed out after {} ms", self.timeout.as_millis()));
        let result = self
            .cancel
            .run_until_cancelled(timeout(self.timeout, check))
            .await;
        result.ok_or(ProbeError::Gone)?.map_err(late)?
    }
}

/// Waits for a request to the runtime, and separates errors of the session from those of the engine.
async fn opened<T>(request: impl Future<Output = Result<T, RuntimeError>>) -> Result<T, ProbeError> {
    let late = |_| ProbeError::Failed("the session does not answer".to_owned());
    let result = timeout(OPEN_TIMEOUT, request).await.map_err(late)?;
    result.map_err(|error| match error {
        RuntimeError::PortUnreachable { .. }
        | RuntimeError::InvalidSpec { .. }
        | RuntimeError::StaleAssignment { .. }
        | RuntimeError::HomeNotFound { .. }
        | RuntimeError::StartFailed { .. }
        | RuntimeError::Waiting { .. } => ProbeError::Failed(error_chain(&error)),
        RuntimeError::NotFound { .. } | RuntimeError::StaleStart { .. } => ProbeError::Gone,
        RuntimeError::StartNotFound { .. }
        | RuntimeError::WrongState { .. }
        | RuntimeError::Fence(_)
        | RuntimeError::StopIncomplete { .. }
        | RuntimeError::Io { .. }
        | RuntimeError::Engine { .. } => ProbeError::Inconclusive(error_chain(&error)),
    })
}

/// Sends a `GET` request and checks the status of the response. Ignores its body.
async fn get(stream: BoxedDuplex, check: &HttpCheck, port: Option<&ManifestPort>) -> Result<(), ProbeError> {
    let host = port.and_then(|port| port.host.as_deref()).unwrap_or("localhost");
    let request = Request::get(check.path.as_deref().unwrap_or("/"))
        .header(header::HOST, host)
        .header(header::USER_AGENT, "regent-health-check")
        .header(header::CONNECTION, "close")
        .body(String::new())
        .map_err(|error| ProbeError::Failed(format!("invalid HTTP request: {error}")))?;
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(reader.take(MAX_READ_BYTES as u64), writer);
    let (stream, hint): (BoxedDuplex, _) = if port.is_some_and(|port| port.app_protocol == AppProtocol::Https)
    {
        let stream = regent_tls::connect_to_program(stream, host).await;
        let stream = stream.map_err(|error| ProbeError::Failed(error.to_string()))?;
        (Box::new(stream), "")
    } else {
        let hint = "; if the program speaks HTTPS, set `appProtocol: https` for the port";
        (Box::new(stream), hint)
    };
    let failed = |error: hyper::Error| ProbeError::Failed(format!("HTTP request failed: {error}{hint}"));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    let response = drive(sender.send_request(request), connection).await;
    match response.map_err(failed)?.status().as_u16() {
        200..400 => Ok(()),
        status => Err(ProbeError::Failed(format!("HTTP status {status}"))),
    }
}

/// Waits for a program and checks its exit code. Discards its output.
async fn wait(program: &mut StartedProgram) -> Result<(), ProbeError> {
    let StartedProgram { output, exit, .. } = program;
    let discard = async {
        let mut read = 0;
        while read < MAX_READ_BYTES
            && let Some(Ok((_, bytes))) = output.next().await
        {
            read += bytes.len();
        }
    };
    match drive(exit.clone(), discard)
        .await
        .map_err(ProbeError::Inconclusive)?
    {
        0 => Ok(()),
        code => Err(ProbeError::Failed(format!("the command exited with code {code}"))),
    }
}

/// Waits for `result`, and polls `background` meanwhile.
async fn drive<T>(result: impl Future<Output = T>, background: impl Future) -> T {
    let mut result = std::pin::pin!(result);
    tokio::select! {
        result = &mut result => return result,
        _ = background => {}
    }
    result.await
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncWriteExt as _, duplex};
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

    use super::*;

    #[tokio::test]
    async fn http_check_uses_protocol_and_host_of_its_port() {
        regent_tls::install_provider();
        let made = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let config = regent_tls::ServerConfig::builder_with_provider(regent_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = config.with_single_cert(vec![made.cert.der().clone()], key.into());
        let (near, far) = duplex(1 << 16);
        let serve = async {
            let mut program = TlsAcceptor::from(Arc::new(config.unwrap()))
                .accept(far)
                .await
                .unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(program.read_u8().await.unwrap().into());
            }
            program
                .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                .await
                .unwrap();
            program.shutdown().await.unwrap();
            head
        };
        let port = json!({"containerPort": 1, "appProtocol": "https", "host": "app:1"});
        let (check, port) = (HttpCheck::default(), serde_json::from_value(port).unwrap());
        let (head, checked) = tokio::join!(serve, get(Box::new(near), &check, Some(&port)));
        assert!(checked.is_ok() && head.contains("host: app:1\r\n"), "{head}");
    }
}
