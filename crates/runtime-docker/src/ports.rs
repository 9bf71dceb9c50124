//! Connects to ports of sessions, through the [`relay`](crate::relay) in each container.
//!
//! No port is published on the engine's machine. A relay starts with the first connection and serves all later ones, because
//! an `exec` takes far longer than a connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::exec::{CreateExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ContainerInspectResponse;
use futures::StreamExt as _;
use http::Request;
use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use regent_runtime::{RuntimeError, StartId};
use regent_stream::BoxedDuplex;
use regent_types::SessionName;
use regent_types::stream::PortTarget;
use tokio_util::io::StreamReader;

use crate::backend::{Backend, Relay};
use crate::containers::{address, main_port};
use crate::error::message;
use crate::names;
use crate::relay::{FRAME_BYTES, STREAM_WINDOW, TOTAL_WINDOW};

/// Timeout of a connection, including the start of the relay within the session's CPU limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// User and group of the relay. They differ from those of most sessions, whose programs then cannot signal it.
const RELAY_USER: &str = "65534:65534";

impl Backend {
    /// Connects to a port of a running session.
    pub(crate) async fn open(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> Result<BoxedDuplex, RuntimeError> {
        let container = self.running_container(session, start_id, "connect to").await?;
        let connected = match target.0.or_else(|| main_port(&container.inspected)) {
            Some(port) => self.connect(&container.id, &container.inspected, port).await,
            None => Err("its template names no TCP port".to_owned()),
        };
        connected.map_err(|reason| RuntimeError::PortUnreachable {
            session: session.clone(),
            target,
            reason,
        })
    }

    /// Connects to a port of a running container. The error text is for users.
    pub(crate) async fn connect(
        &self,
        id: &str,
        inspected: &ContainerInspectResponse,
        port: u16,
    ) -> Result<BoxedDuplex, String> {
        let failed = |error: hyper::Error| {
            format!("the relay in its container ended ({error}); check the session's limits")
        };
        let request = Request::connect(SocketAddr::new(address(inspected), port).to_string());
        let request = request
            .body(Empty::new())
            .expect("an address is a valid authority");
        let connected = async {
            let mut relay = self.relay(id, inspected).await?;
            let response = relay.send_request(request).await.map_err(failed)?;
            if !response.status().is_success() {
                return Err("no program listens on it".to_owned());
            }
            let stream = hyper::upgrade::on(response).await.map_err(failed)?;
            Ok(Box::new(TokioIo::new(stream)) as BoxedDuplex)
        };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connected).await;
        connected.unwrap_or_else(|_| {
            // The relay may hang, so the next connection starts another. This one ends with its last connection.
            self.relays.lock().remove(id);
            Err("it does not answer".to_owned())
        })
    }

    /// Returns the relay of a container. Starts one if none runs.
    async fn relay(&self, id: &str, inspected: &ContainerInspectResponse) -> Result<Relay, String> {
        let slot = Arc::clone(self.relays.lock().entry(id.to_owned()).or_default());
        let mut slot = slot.lock().await;
        if let Some(relay) = slot.as_ref().filter(|relay| !relay.is_closed()) {
            return Ok(relay.clone());
        }
        let record = names::record(inspected).ok_or("its container has no label of Regent")?;
        let relay = self.start_relay(id, record.relay).await;
        let relay = relay.map_err(|error| format!("cannot start the relay in its container: {error}"))?;
        Ok(slot.insert(relay).clone())
    }

    async fn start_relay(&self, id: &str, command: Vec<String>) -> Result<Relay, String> {
        let options = CreateExecOptions {
            attach_stdin: Some(true),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            user: Some(RELAY_USER.to_owned()),
            working_dir: Some("/".to_owned()),
            // The libraries of the image do not match those of the relay.
            env: Some(vec!["LD_PRELOAD=".to_owned()]),
            cmd: Some(command),
            ..CreateExecOptions::default()
        };
        let started = async {
            let _thawed = self.thawed(id).await;
            let exec = self.docker.create_exec(id, options).await?;
            // Without options, bollard would first ask the engine whether the program has a terminal.
            self.docker
                .start_exec(&exec.id, Some(StartExecOptions::default()))
                .await
        };
        let StartExecResults::Attached { output, input } = started.await.map_err(|error| message(&error))?
        else {
            unreachable!("only detached programs have no output");
        };
        let container = id.to_owned();
        let output = output.map(move |output| match output {
            Ok(LogOutput::StdErr { message }) => {
                let error = String::from_utf8_lossy(&message);
                tracing::warn!(
                    container,
                    ?error,
                    "relay failed; the next connection starts another"
                );
                Err(io::Error::other("the relay failed"))
            }
            Ok(output) => Ok(output.into_bytes()),
            Err(error) => Err(io::Error::other(message(&error))),
        });
        let (relay, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(TOTAL_WINDOW)
            .max_frame_size(FRAME_BYTES)
            .handshake(TokioIo::new(tokio::io::join(StreamReader::new(output), input)))
            .await
            .map_err(|error| error.to_string())?;
        tokio::spawn(connection);
        Ok(relay)
    }
}
