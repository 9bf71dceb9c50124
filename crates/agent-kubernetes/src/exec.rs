//! Starts programs in sessions for users.

use futures::SinkExt as _;
use futures::future::{BoxFuture, FutureExt as _, Shared};
use futures::stream::{self, StreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use kube::api::{AttachParams, AttachedProcess, TerminalSize as KubernetesSize};
use regent_runtime::exec::{
    CANNOT_EXECUTE, NOT_FOUND, ProgramControl, ProgramExit, ProgramOutput, StartedProgram, in_shell, kill,
    output_of, take_pid,
};
use regent_runtime::{Generation, RuntimeError};
use regent_types::SessionName;
use regent_types::exec::{Channel, TerminalSize};
use regent_types::stream::ExecRequest;
use tokio::io::DuplexStream;

use crate::api::NamespaceClient;
use crate::backend::Backend;
use crate::input;
use crate::names::CONTAINER;
use crate::ports::running_pod;

/// Size of the buffers between the API server and the stream.
const BUFFER_BYTES: usize = 64 << 10;
/// Reason in the status of a program that exited with an error.
const NON_ZERO_EXIT: &str = "NonZeroExitCode";

impl Backend {
    /// Starts a program in the pod of a running session.
    pub(crate) async fn exec(
        &self,
        session: &SessionName,
        generation: Generation,
        request: &ExecRequest,
    ) -> Result<StartedProgram, RuntimeError> {
        let workload = self.existing_workload(session, generation).await?;
        let pod = running_pod(&workload, session, "start a program in")?;
        let (client, pod) = (&self.client, &pod.name);
        let writer = if request.stdin && !request.tty {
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
            shell = start_shell(
                client,
                pod,
                &without_input,
                input::reader(*writer, &request.command),
            )
            .await?;
        }
        let writer = writer.filter(|_| shell.is_some());
        if shell.is_none() {
            shell = start_shell(client, pod, request, in_shell(&request.command)).await?;
        }
        let (
            pid,
            Connection {
                mut process,
                output,
                status,
            },
        ) = match shell {
            Some((pid, connection)) => (Some(pid), connection),
            // Without a shell, the program runs, but it receives no signals.
            None => (None, start(client, pod, request, request.command.clone()).await?),
        };
        let exit = status.map(exit_code).boxed().shared();
        let (stdin, exit) = match writer.zip(pid) {
            Some(((_, writer), pid)) => {
                let (stdin, exit) = input_through(writer, pid, exit);
                (Some(Box::new(stdin) as _), exit)
            }
            None => (process.stdin().map(|stdin| Box::new(stdin) as _), exit),
        };
        Ok(StartedProgram {
            stdin,
            output,
            exit,
            control: Box::new(Control {
                client: client.clone(),
                pod: pod.clone(),
                pid,
                size: process.terminal_size().map(tokio::sync::Mutex::new),
                _process: process,
            }),
        })
    }
}

/// Connection to a process in a pod. Dropping `process` closes it.
struct Connection {
    process: AttachedProcess,
    output: ProgramOutput,
    /// Status at the end of the process, or `None` if the connection is lost.
    status: Shared<BoxFuture<'static, Option<Status>>>,
}

/// Returns the input of a program that reads from a writer, and its exit. The exit is an error if the writer fails first.
fn input_through(writer: Connection, program: u32, exit: ProgramExit) -> (DuplexStream, ProgramExit) {
    let Connection {
        mut process, status, ..
    } = writer;
    let stdin = process.stdin().expect("the writer has an input");
    let exit = async move {
        let _open = process;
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
    // kube does not end the output after a reset.
    let taken = tokio::select! {
        taken = take_pid(connection.output) => taken?,
        None = connection.status.clone() => None,
    };
    if let Some((pid, output)) = taken {
        return Ok(Some((pid, Connection { output, ..connection })));
    }
    // Only a status proves that the program is not running.
    exit_code(connection.status.await).map_err(|error| RuntimeError::Engine {
        what: format!("cannot start a program in pod {pod}"),
        retryable: false,
        source: error.into(),
    })?;
    Ok(None)
}

async fn start(
    client: &NamespaceClient,
    pod: &str,
    request: &ExecRequest,
    command: Vec<String>,
) -> Result<Connection, RuntimeError> {
    let params = AttachParams {
        container: Some(CONTAINER.to_owned()),
        stdin: request.stdin,
        stdout: true,
        // A terminal has one output.
        stderr: !request.tty,
        tty: request.tty,
        max_stdin_buf_size: Some(BUFFER_BYTES),
        max_stdout_buf_size: Some(BUFFER_BYTES),
        max_stderr_buf_size: Some(BUFFER_BYTES),
    };
    let mut process = client
        .exec(pod, command, &params)
        .await
        .map_err(|error| error.with_context(format!("cannot start a program in pod {pod}")))?;
    let output = stream::select(
        output_of(process.stdout(), Channel::Stdout),
        output_of(process.stderr(), Channel::Stderr),
    );
    let status = process.take_status().expect("taken only here");
    Ok(Connection {
        process,
        output: output.boxed(),
        status: status.boxed().shared(),
    })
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
    /// Process id inside the container.
    pid: Option<u32>,
    size: Option<tokio::sync::Mutex<futures::channel::mpsc::Sender<KubernetesSize>>>,
    /// Keeps the connection open.
    _process: AttachedProcess,
}

impl ProgramControl for Control {
    fn resize(&self, size: TerminalSize) -> BoxFuture<'_, ()> {
        async move {
            if let Some(sizes) = &self.size {
                let size = KubernetesSize {
                    width: size.width,
                    height: size.height,
                };
                // Fails only after the end of the program.
                let _ = sizes.lock().await.send(size).await;
            }
        }
        .boxed()
    }

    fn signal(&self, signal: &'static str) -> BoxFuture<'_, ()> {
        async move {
            let Some(pid) = self.pid else { return };
            let params = AttachParams {
                container: Some(CONTAINER.to_owned()),
                ..AttachParams::default()
            };
            match self.client.exec(&self.pod, kill(pid, signal), &params).await {
                Ok(mut process) => {
                    if let Some(status) = process.take_status() {
                        status.await;
                    }
                }
                Err(error) => tracing::debug!(%error, "failed to send a signal to a program"),
            }
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
