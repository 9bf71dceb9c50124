//! Starts programs in sessions for users.

use async_trait::async_trait;
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::exec::{CreateExecOptions, ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use futures::future::FutureExt as _;
use futures::stream::StreamExt as _;
use regent_runtime::exec::{
    EXPORTS, ProgramControl, ProgramOutput, StartedProgram, TERM, exports, in_shell, kill, lacks_shell,
    notify_at_end, take_pid,
};
use regent_runtime::{RuntimeError, StartId};
use regent_types::SessionName;
use regent_types::exec::{Channel, TerminalSize};
use regent_types::stream::ExecRequest;
use tokio::io::AsyncWrite;
use tokio::sync::oneshot;

use crate::backend::{Backend, POLL_INTERVAL};
use crate::error::{engine_error, message};

/// Size of the pieces in which output is read.
const READ_BYTES: usize = 32 << 10;
/// Keys with which the engine disconnects from a terminal. They cannot be turned off, and the first one is held back until
/// the next key. The default begins with Ctrl-P, which shells and editors need.
const DETACH_KEYS: &str = "ctrl-^,ctrl-@,ctrl-_,ctrl-@,ctrl-],ctrl-@,ctrl-_,ctrl-]";
const START_FAILED: &str = "cannot start a program in the session";

/// A program that the engine has started, with its streams.
struct AttachedExec {
    id: String,
    stdin: Box<dyn AsyncWrite + Send + Unpin>,
    output: ProgramOutput,
}

impl Backend {
    /// Starts a program in the container of a running session.
    pub(crate) async fn exec(
        &self,
        session: &SessionName,
        start_id: StartId,
        request: &ExecRequest,
    ) -> Result<StartedProgram, RuntimeError> {
        let container = self
            .running_container(session, start_id, "start a program in")
            .await?;
        let _thawed = self.thawed(&container.id).await;
        let variables = exports(request).map(|exports| format!("{EXPORTS}={exports}"));
        let in_shell = ExecConfig {
            cmd: Some(in_shell(request, "")),
            env: Some(variables.into_iter().collect()),
            ..ExecConfig::default()
        };
        let shell = self.start_exec(&container.id, request, in_shell).await?;
        let (pid, exec) = if let Some((pid, output)) = take_pid(shell.output).await? {
            (Some(pid), AttachedExec { output, ..shell })
        } else {
            // The image may have no shell. The program then runs directly, but receives no signals, because its pid is unknown.
            self.ensure_not_started(&shell.id).await?;
            let program = without_shell(session, request)?;
            (None, self.start_exec(&container.id, request, program).await?)
        };

        let (output, ended) = notify_at_end(exec.output);
        let exit = exit_code(self.docker.clone(), exec.id.clone(), ended)
            .boxed()
            .shared();
        let control = Control {
            docker: self.docker.clone(),
            container: container.id,
            exec: exec.id,
            pid,
            has_terminal: request.tty,
        };
        Ok(StartedProgram {
            stdin: request.stdin.then_some(exec.stdin),
            output,
            exit,
            control: Box::new(control),
        })
    }

    /// Succeeds if the engine confirms that the shell never started. A missing process id may also mean a lost connection.
    async fn ensure_not_started(&self, exec: &str) -> Result<(), RuntimeError> {
        let inspected = self
            .docker
            .inspect_exec(exec)
            .await
            .map_err(engine_error(START_FAILED))?;
        if inspected.exit_code.is_some_and(|code| code != 0) && inspected.pid.is_none_or(|pid| pid == 0) {
            return Ok(());
        }
        Err(RuntimeError::Engine {
            what: START_FAILED.to_owned(),
            retryable: false,
            source: "/bin/sh did not print its process id; the program may be running".into(),
        })
    }

    async fn start_exec(
        &self,
        container: &str,
        request: &ExecRequest,
        program: ExecConfig,
    ) -> Result<AttachedExec, RuntimeError> {
        let failed = || engine_error(START_FAILED);
        let TerminalSize { width, height } = request.size;
        let options = ExecConfig {
            attach_stdin: Some(request.stdin),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            tty: Some(request.tty),
            console_size: request.tty.then(|| vec![height.into(), width.into()]),
            detach_keys: Some(DETACH_KEYS.to_owned()),
            ..program
        };
        let exec = self
            .docker
            .create_exec(container, options)
            .await
            .map_err(failed())?
            .id;
        let options = StartExecOptions {
            detach: false,
            tty: request.tty,
            output_capacity: Some(READ_BYTES),
        };
        let started = self
            .docker
            .start_exec(&exec, Some(options))
            .await
            .map_err(failed())?;
        let StartExecResults::Attached { output, input } = started else {
            unreachable!("only detached programs have no output");
        };
        let output = output.map(|output| match output {
            Ok(LogOutput::StdErr { message }) => Ok((Channel::Stderr, message)),
            Ok(output) => Ok((Channel::Stdout, output.into_bytes())),
            Err(error) => Err(std::io::Error::other(message(&error))),
        });
        Ok(AttachedExec {
            id: exec,
            stdin: Box::new(input),
            output: output.boxed(),
        })
    }
}

/// Returns the configuration that runs a program directly. Rejects requests that need a shell.
fn without_shell(session: &SessionName, request: &ExecRequest) -> Result<ExecConfig, RuntimeError> {
    let has_relative_cwd = request.cwd.as_ref().is_some_and(|cwd| !cwd.starts_with('/'));
    if request.timeout.is_some() || has_relative_cwd {
        return Err(lacks_shell(session, "use a timeout or a relative directory in"));
    }
    let mut env: Vec<String> = request
        .env
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    if request.tty && !request.env.contains_key("TERM") {
        env.push(format!("TERM={TERM}"));
    }
    Ok(ExecConfig {
        cmd: Some(request.command.clone()),
        env: Some(env),
        working_dir: request.cwd.clone(),
        ..ExecConfig::default()
    })
}

/// Returns the exit code of a program. The engine knows it soon after the end of the output.
async fn exit_code(docker: Docker, exec: String, ended: oneshot::Receiver<()>) -> Result<i32, String> {
    let _ = ended.await;
    loop {
        let inspected = docker
            .inspect_exec(&exec)
            .await
            .map_err(|error| message(&error))?;
        if inspected.running != Some(true) {
            let code = inspected.exit_code.and_then(|code| i32::try_from(code).ok());
            return code.ok_or_else(|| "the Docker engine does not know the exit code".to_owned());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct Control {
    docker: Docker,
    container: String,
    exec: String,
    /// Process id inside the container.
    pid: Option<u32>,
    has_terminal: bool,
}

#[async_trait]
impl ProgramControl for Control {
    async fn resize(&self, size: TerminalSize) {
        if self.has_terminal {
            let size = ResizeExecOptions {
                width: size.width,
                height: size.height,
            };
            if let Err(error) = self.docker.resize_exec(&self.exec, size).await {
                tracing::debug!(error = message(&error), "failed to resize a terminal");
            }
        }
    }

    async fn signal(&self, signal: &'static str) {
        let Some(pid) = self.pid else { return };
        let options = CreateExecOptions {
            cmd: Some(kill(pid, signal)),
            ..CreateExecOptions::default()
        };
        let options_of_start = StartExecOptions {
            detach: true,
            ..StartExecOptions::default()
        };
        let sent = async {
            let exec = self.docker.create_exec(&self.container, options).await?;
            self.docker.start_exec(&exec.id, Some(options_of_start)).await
        };
        if let Err(error) = sent.await {
            tracing::debug!(error = message(&error), "failed to send a signal to a program");
        }
    }
}
