//! Starts programs in sessions for users.
//!
//! Invariant: a program has an exit code only after all of its output was received. The engine sends the status last, so a
//! connection that ends without one is an error.

use async_trait::async_trait;
use bytes::Bytes;
use futures::SinkExt as _;
use futures::channel::{mpsc, oneshot};
use futures::future::{self, BoxFuture, FutureExt as _, Shared};
use futures::stream::{self, StreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use kube::api::AttachParams;
use regent_runtime::exec::{
    CANNOT_EXECUTE, NOT_FOUND, ProgramControl, ProgramExit, ProgramOutput, StartedProgram, exports, in_shell,
    kill, lacks_shell, take_pid,
};
use regent_runtime::{RuntimeError, StartId};
use regent_types::SessionName;
use regent_types::exec::{Channel, TerminalSize};
use regent_types::stream::ExecRequest;
use serde_json::json;
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio_util::task::AbortOnDropHandle;

use crate::api::NamespaceClient;
use crate::backend::Backend;
use crate::input;
use crate::names::CONTAINER;
use crate::ports::running_pod;
use crate::websocket::{self, Incoming};

// Channels of the protocol.
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
/// Messages of output or terminal sizes that wait for their receiver.
const QUEUED_MESSAGES: usize = 2;
/// Reason in the status of a program that exited with an error.
const NON_ZERO_EXIT: &str = "NonZeroExitCode";

impl Backend {
    /// Starts a program in the pod of a running session.
    pub(crate) async fn exec(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &ExecRequest,
    ) -> Result<StartedProgram, RuntimeError> {
        let workload = self.existing_workload(session, start_id).await?;
        let pod = running_pod(&workload, session, "start a program in")?;
        let client = &self.client;
        let pod_uid = pod.uid.clone();
        let pod = &pod.name;
        let lacks_shell = || lacks_shell(session, "use a directory, variables or a timeout in");
        let mut prologue = String::new();
        let mut holder = None;
        if let Some(exports) = exports(request) {
            let with_input = ExecRequest {
                stdin: true,
                ..ExecRequest::default()
            };
            let started = start_shell(client, pod, &with_input, input::holder()).await?;
            let (pid, connection) = holder.insert(started.ok_or_else(lacks_shell)?);
            // After an error, the shell of the program cannot read the line, and exits.
            let _ = connection.stdin.write_all((exports + "\n").as_bytes()).await;
            prologue = input::variables(*pid);
        }
        let mut writer = if request.stdin && !request.tty {
            start_shell(client, pod, request, input::writer()).await?
        } else {
            None
        };
        let mut shell = None;
        if let Some((writer, _)) = &writer {
            let without_input = ExecRequest {
                stdin: false,
                ..request.clone()
            };
            // Opens the input first, because the variables can be read only once.
            let command = in_shell(request, &(input::reader(*writer) + &prologue));
            shell = start_shell(client, pod, &without_input, command).await?;
        }
        if shell.is_none() {
            writer = None;
            shell = start_shell(client, pod, request, in_shell(request, &prologue)).await?;
        }
        drop(holder);
        let (pid, connection) = match shell {
            Some((pid, connection)) => (Some(pid), connection),
            None if request.cwd.is_some() || !request.env.is_empty() || request.timeout.is_some() => {
                return Err(lacks_shell());
            }
            // Without a shell, the program runs, but it receives no signals.
            None => (None, start(client, pod, request, request.command.clone()).await?),
        };
        let exit = connection.status.map(exit_code).boxed().shared();
        let (stdin, exit) = match writer.zip(pid) {
            Some(((_, writer), pid)) => {
                let (stdin, exit) = input_through(writer, pid, exit);
                (Some(Box::new(stdin) as _), exit)
            }
            None => (request.stdin.then(|| Box::new(connection.stdin) as _), exit),
        };
        Ok(StartedProgram {
            stdin,
            output: connection.output,
            exit,
            control: Box::new(Control {
                client: client.clone(),
                pod: pod.clone(),
                pod_uid,
                pid,
                sizes: request.tty.then_some(connection.sizes),
                _task: connection.task,
            }),
        })
    }
}

/// Connection to a process in a pod. Dropping `task` closes it.
struct Connection {
    task: AbortOnDropHandle<()>,
    stdin: DuplexStream,
    sizes: mpsc::Sender<TerminalSize>,
    output: ProgramOutput,
    /// Status at the end of the process, or `None` if the connection is lost.
    status: Shared<BoxFuture<'static, Option<Status>>>,
}

/// Returns the input of a program that reads from a writer, and its exit. The exit is an error if the writer fails first.
fn input_through(writer: Connection, program: u32, exit: ProgramExit) -> (DuplexStream, ProgramExit) {
    let Connection {
        task, stdin, status, ..
    } = writer;
    let exit = async move {
        let _open = task;
        tokio::select! {
            biased;
            Ok(1..) | Err(_) = status.map(exit_code) => Err("the input of the program was lost".to_owned()),
            exit = exit => exit,
        }
    };
    let exit = exit.boxed().shared();
    (input::send_parts(stdin, program, exit.clone().map(drop)), exit)
}

/// Starts a script that prints its process id. Returns `None` if the image cannot run it.
async fn start_shell(
    client: &NamespaceClient,
    pod: &str,
    request: &ExecRequest,
    command: Vec<String>,
) -> Result<Option<(u32, Connection)>, RuntimeError> {
    let connection = start(client, pod, request, command).await?;
    if let Some((pid, output)) = take_pid(connection.output).await? {
        return Ok(Some((pid, Connection { output, ..connection })));
    }
    // Only a failure shows that the program has not run. The caller would start it again.
    let error = match exit_code(connection.status.await) {
        Ok(0) => "the container engine lost the output".to_owned(),
        Ok(_) => return Ok(None),
        Err(error) => error,
    };
    Err(RuntimeError::Engine {
        what: format!("cannot run a program in pod {pod}"),
        retryable: false,
        source: error.into(),
    })
}

async fn start(
    client: &NamespaceClient,
    pod: &str,
    request: &ExecRequest,
    command: Vec<String>,
) -> Result<Connection, RuntimeError> {
    let params = AttachParams {
        container: Some(CONTAINER.to_owned()),
        // containerd discards the output of a terminal that has no input.
        stdin: request.stdin || request.tty,
        stdout: true,
        // A terminal has one output.
        stderr: !request.tty,
        tty: request.tty,
        ..AttachParams::default()
    };
    let connection = client
        .exec(pod, command, &params)
        .await
        .map_err(|error| error.with_context(format!("cannot start a program in pod {pod}")))?;
    let (stdin, input) = websocket::input();
    let (sizes, resizes) = mpsc::channel(QUEUED_MESSAGES);
    // Only closing the connection ends the input. A terminal stays open.
    let outgoing = if request.stdin && !request.tty {
        input
    } else {
        let resizes = stream::iter(request.tty.then_some(request.size)).chain(resizes);
        let messages = stream::select(input, resizes.map(resize_message));
        messages.chain(stream::pending()).boxed()
    };
    let (send, incoming) = websocket::split(connection, outgoing);
    let (pieces, output) = mpsc::channel(QUEUED_MESSAGES);
    let (report, status) = oneshot::channel();
    let task = tokio::spawn(async move {
        tokio::select! {
            () = send.then(|()| future::pending()) => {}
            status = receive(incoming, pieces) => drop(report.send(status)),
        }
    });
    Ok(Connection {
        task: AbortOnDropHandle::new(task),
        stdin,
        sizes,
        output: output.map(Ok).boxed(),
        status: status.map(Result::unwrap_or_default).boxed().shared(),
    })
}

fn resize_message(size: TerminalSize) -> Vec<u8> {
    let size = json!({ "Width": size.width, "Height": size.height });
    [&[RESIZE], size.to_string().as_bytes()].concat()
}

/// Passes the output of a process on. Returns its status, or `None` if the connection ends before it.
async fn receive(mut incoming: Incoming, mut output: mpsc::Sender<(Channel, Bytes)>) -> Option<Status> {
    loop {
        let (channel, content) = match incoming.next().await?.ok()? {
            (STDOUT, content) => (Channel::Stdout, content),
            (STDERR, content) => (Channel::Stderr, content),
            (STATUS, content) => return serde_json::from_slice(&content).ok(),
            _ => continue,
        };
        // Fails if the caller wants only the status.
        let _ = output.send((channel, content)).await;
    }
}

/// Returns the exit code in the status that the API server sends at the end of a program.
fn exit_code(status: Option<Status>) -> Result<i32, String> {
    let status = status.ok_or("the connection to the API server was lost")?;
    if status.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let message = status.message.unwrap_or_default();
    if status.reason.as_deref() != Some(NON_ZERO_EXIT) {
        // The container engine could not start the program.
        let is_missing = ["not found", "no such file"]
            .iter()
            .any(|text| message.contains(text));
        return Ok(i32::from(if is_missing { NOT_FOUND } else { CANNOT_EXECUTE }));
    }
    let causes = status
        .details
        .and_then(|details| details.causes)
        .unwrap_or_default();
    let code = causes
        .iter()
        .find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    let code = code.and_then(|cause| cause.message.as_ref()?.parse().ok());
    code.ok_or(message)
}

struct Control {
    client: NamespaceClient,
    pod: String,
    pod_uid: String,
    /// Process id inside the container.
    pid: Option<u32>,
    sizes: Option<mpsc::Sender<TerminalSize>>,
    /// Keeps the connection open.
    _task: AbortOnDropHandle<()>,
}

#[async_trait]
impl ProgramControl for Control {
    async fn resize(&self, size: TerminalSize) {
        if let Some(mut sizes) = self.sizes.clone() {
            // Fails only after the end of the program.
            let _ = sizes.send(size).await;
        }
    }

    async fn signal(&self, signal: &'static str) {
        let Some(pid) = self.pid else { return };
        // In a later pod, another process has this id.
        if !self.client.has_pod(&self.pod, &self.pod_uid).await {
            return;
        }
        let request = ExecRequest::default();
        match start(&self.client, &self.pod, &request, kill(pid, signal)).await {
            Ok(connection) => {
                drop(connection.output);
                connection.status.await;
            }
            Err(error) => tracing::debug!(%error, "failed to send a signal to a program"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connection_that_ends_without_a_status_is_an_error() {
        let message = |channel, text: &'static str| Ok((channel, Bytes::from(text)));
        let success = || message(STATUS, r#"{ "status": "Success" }"#);
        let reset = Err(std::io::ErrorKind::ConnectionReset.into());
        for (messages, expected) in [
            (vec![message(STDOUT, "all"), success()], Some(0)),
            (vec![message(STDOUT, "part")], None),
            (vec![message(STDOUT, "part"), reset, success()], None),
        ] {
            let (pieces, _output) = mpsc::channel(QUEUED_MESSAGES);
            let status = receive(stream::iter(messages).boxed(), pieces).await;
            assert_eq!(exit_code(status).ok(), expected);
        }
    }

    #[test]
    fn exit_code_is_read_from_the_status() {
        let code = |status| exit_code(Some(serde_json::from_value(status).unwrap()));
        assert_eq!(code(json!({ "status": "Success" })), Ok(0));
        let failed = json!({ "status": "Failure", "reason": "NonZeroExitCode", "message": "m",
            "details": { "causes": [{ "reason": "ExitCode", "message": "7" }] } });
        assert_eq!(code(failed), Ok(7));
        let missing =
            json!({ "status": "Failure", "reason": "InternalError", "message": "exec: \"a\": not found" });
        assert_eq!(code(missing), Ok(127));
        exit_code(None).unwrap_err();
    }
}
