//! `regent internal`: programs that other commands start as separate processes. Not for direct use.
//!
//! Those of the process runtime are in [`regent_runtime_process::run_internal`], and those of `lease hold` in
//! [`crate::hold::run_internal`].

use std::io::{stdin, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use regent_linux::lifeline::{Lifeline, ProcessId};
use regent_runtime_process::{ProcessOptions, ProcessRuntime, SandboxOptions};

use crate::machine::service;
use crate::{output, tokio_runtime};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Connect a Docker agent to the ports of the container in which this runs.
    #[cfg(feature = "docker")]
    Relay,
    /// Delete the files of a Docker volume, in a container that mounts it.
    #[cfg(feature = "docker")]
    EmptyVolume,
    /// Save or restore a home, with the messages of `regent_saves::protocol` on standard input and output.
    Home {
        /// Folder of the home.
        folder: PathBuf,
    },
    /// Start and end a sandbox, for the checks of `regent init`, `join` and `dev`.
    CheckSandbox,
    /// Print what a service lacks, for the same checks.
    CheckService(service::ServiceNeeds),
    /// Print the OpenAPI document, from which the types of the web console are generated.
    Openapi,
    /// Run until `regent dev` ends. All processes of `dev` watch this one.
    Keeper {
        /// Process of `regent dev` (`PID:STARTTIME`).
        #[arg(long)]
        lifeline: ProcessId,
    },
}

/// Runs the program.
pub(crate) fn run(command: Command) -> ExitCode {
    match command {
        #[cfg(feature = "docker")]
        Command::Relay => exit_code(regent_runtime_docker::relay::run()),
        #[cfg(feature = "docker")]
        Command::EmptyVolume => exit_code(regent_linux::files::removal::empty_folder(
            regent_runtime_docker::VOLUME_PATH.as_ref(),
        )),
        #[expect(clippy::disallowed_methods, reason = "the output is a binary protocol")]
        Command::Home { folder } => exit_code(regent_saves::run(&folder, stdin(), stdout())),
        Command::CheckSandbox => exit_code(check_sandbox()),
        Command::CheckService(needs) => exit_code(service::main(&needs)),
        Command::Openapi => match output::line(regent_server::openapi_json()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::FAILURE,
        },
        Command::Keeper { lifeline } => {
            let ended = Lifeline::open(lifeline).and_then(|dev| dev.wait());
            if ended.is_ok() {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

fn check_sandbox() -> std::io::Result<()> {
    let data = tempfile::tempdir()?;
    let runtime = tokio_runtime::single_threaded().map_err(std::io::Error::other)?;
    let _entered = runtime.enter();
    let options =
        ProcessOptions::new(data.path(), Some(SandboxOptions::default())).map_err(std::io::Error::other)?;
    ProcessRuntime::open(options)
        .map(drop)
        .map_err(std::io::Error::other)
}

fn exit_code(result: std::io::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::error(&error.into());
            ExitCode::FAILURE
        }
    }
}
