//! Input and output of a program that runs in a session. [`Channel`] describes the messages.

use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use regent_types::exec::{Channel, ExecStatus, TerminalSize};
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::{self, Message};

use crate::error::Error;
use crate::websocket::WebSocket;

/// Maximum output that is collected in memory, in bytes. The program in a session is not trusted.
const MAX_COLLECTED: usize = 64 << 20;
const NODE_LEFT: &str = "the node has closed it, as it does at a restart. That ends the program, but not its session; start it again";

/// Sends input to a program. All methods fail with [`Error::Program`] if the connection is broken.
#[derive(Debug)]
pub struct ProgramInput(SplitSink<WebSocket, Message>);

/// Receives the output and the exit code of a program.
#[derive(Debug)]
pub struct ProgramOutput(SplitStream<WebSocket>);

/// A piece of output, or the end of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramEvent {
    /// Standard output, or the output of the terminal.
    Stdout(Bytes),
    /// Standard error.
    Stderr(Bytes),
    /// Exit code, as in [`ExecStatus`]. The last event.
    Exited(i32),
}

/// Result of a program that has ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// Exit code, as in [`ExecStatus`].
    pub exit_code: i32,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
}

pub(crate) fn split(socket: WebSocket) -> (ProgramInput, ProgramOutput) {
    let (sink, stream) = socket.split();
    (ProgramInput(sink), ProgramOutput(stream))
}

#[expect(clippy::missing_errors_doc, reason = "documented with the type")]
impl ProgramInput {
    /// Writes to standard input.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.send(Channel::Stdin, bytes).await
    }

    /// Closes standard input.
    pub async fn close(&mut self) -> Result<(), Error> {
        self.send(Channel::Close, &[Channel::Stdin.number()]).await
    }

    /// Sends one of the [`SIGNALS`](regent_types::exec::SIGNALS), such as `INT`.
    pub async fn signal(&mut self, name: &str) -> Result<(), Error> {
        self.send(Channel::Signal, name.as_bytes()).await
    }

    /// Changes the size of the terminal.
    pub async fn resize(&mut self, size: TerminalSize) -> Result<(), Error> {
        let size = serde_json::json!(size).to_string();
        self.send(Channel::Resize, size.as_bytes()).await
    }

    async fn send(&mut self, channel: Channel, content: &[u8]) -> Result<(), Error> {
        let message = Message::binary([&[channel.number()], content].concat());
        self.0.send(message).await.map_err(|error| broken(&error))
    }
}

impl ProgramOutput {
    /// Returns the next event.
    ///
    /// # Errors
    /// [`Error::Program`] if the connection ends before the exit code, or if the agent failed.
    pub async fn next(&mut self) -> Result<ProgramEvent, Error> {
        while let Some(message) = self.0.next().await {
            let Message::Binary(message) = message.map_err(|error| broken(&error))? else {
                continue;
            };
            match message.first().copied().and_then(Channel::from_number) {
                Some(Channel::Stdout) => return Ok(ProgramEvent::Stdout(message.slice(1..))),
                Some(Channel::Stderr) => return Ok(ProgramEvent::Stderr(message.slice(1..))),
                Some(Channel::Status) => {
                    return match serde_json::from_slice(&message[1..]) {
                        Ok(ExecStatus {
                            exit_code,
                            error: None,
                        }) => Ok(ProgramEvent::Exited(exit_code)),
                        Ok(ExecStatus {
                            error: Some(error), ..
                        }) => Err(Error::Program(error)),
                        Err(error) => Err(Error::Program(format!("cannot parse the exit status: {error}"))),
                    };
                }
                Some(Channel::Stdin | Channel::Resize | Channel::Signal | Channel::Close) | None => {}
            }
        }
        Err(Error::Program(
            "the connection to the program was closed".to_owned(),
        ))
    }

    /// Waits until the program ends, and returns all its output.
    ///
    /// # Errors
    /// Like [`ProgramOutput::next`], and if the output exceeds 64 MiB.
    pub async fn collect(mut self) -> Result<Output, Error> {
        let mut output = Output::default();
        while output.stdout.len() + output.stderr.len() <= MAX_COLLECTED {
            match self.next().await? {
                ProgramEvent::Stdout(bytes) => output.stdout.extend_from_slice(&bytes),
                ProgramEvent::Stderr(bytes) => output.stderr.extend_from_slice(&bytes),
                ProgramEvent::Exited(exit_code) => return Ok(Output { exit_code, ..output }),
            }
        }
        Err(Error::Program(format!(
            "the program wrote more than {MAX_COLLECTED} bytes; read its output in pieces with `Client::exec`"
        )))
    }
}

fn broken(error: &tungstenite::Error) -> Error {
    let cause = match error {
        tungstenite::Error::Io(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            NODE_LEFT.to_owned()
        }
        tungstenite::Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => NODE_LEFT.to_owned(),
        other => other.to_string(),
    };
    Error::Program(format!("the connection to the program broke: {cause}"))
}
