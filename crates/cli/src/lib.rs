//! The commands of `regent` that send requests to a cluster and print the response ([`commands`]).
//!
//! They run on Linux, macOS and Windows, whose system calls are in `os`. On Linux, `regent-cli-linux` adds nodes, agents and the
//! commands that work on their files. Only the items that it uses are public.
//!
//! Invariant: this crate links no code of nodes or agents.

mod args;
pub mod client_warnings;
pub mod cluster_client;
pub mod commands;
mod contexts;
mod files;
pub mod global_options;
mod help;
pub mod input;
pub mod join_token;
mod linux_only;
mod manual;
pub mod memory_size;
#[cfg_attr(unix, path = "os/unix.rs")]
#[cfg_attr(windows, path = "os/windows.rs")]
mod os;
pub mod output;
pub mod pairs;
mod renewal;
pub mod secrets;
pub mod settings;
pub mod shutdown_signals;
mod terminal_filter;
pub mod tokio_runtime;
pub mod usage_error;

use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgMatches, FromArgMatches as _};
use regent_client::Client;

use args::Command;
pub use args::tree;
use commands::{cluster, lease, session};
pub use files::run_internal;
use global_options::{GlobalOptions, hide_ignored};
use usage_error::UsageError;

/// Exit code for a failed request.
const FAILED: u8 = 1;
/// Exit code for a wrong command line or configuration.
const USAGE: u8 = 2;
/// Exit code after Ctrl-C, as in a shell.
const INTERRUPTED: u8 = 130;

/// A signal has interrupted a command. The text describes the state of its work.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Interrupted(pub String);

/// Runs the command line of this process. `run_added` runs the commands that the caller has added to the tree, and returns
/// `None` for all others.
pub fn main(
    tree: fn() -> clap::Command,
    run_added: fn(&ArgMatches, &GlobalOptions) -> Option<anyhow::Result<ExitCode>>,
) -> ExitCode {
    regent_tls::install_provider();
    match args::parse(tree) {
        Ok((matches, global)) => run_added(&matches, &global)
            .unwrap_or_else(|| run(&matches, &global, tree))
            .unwrap_or_else(|error| {
                if output::is_closed(&error) {
                    // The reader of the output, such as `head`, has enough.
                    return ExitCode::SUCCESS;
                }
                output::error(&error);
                exit_code(&error)
            }),
        Err(error) => {
            // clap reports `--help` as an error too, but prints it to stdout.
            let is_usage = error.use_stderr();
            match error.print() {
                _ if is_usage => ExitCode::from(USAGE),
                Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => ExitCode::from(FAILED),
                _ => ExitCode::SUCCESS,
            }
        }
    }
}

/// Returns the exit code of a command that has failed.
pub fn exit_code(error: &anyhow::Error) -> ExitCode {
    if error.is::<Interrupted>() {
        return ExitCode::from(INTERRUPTED);
    }
    ExitCode::from(if error.is::<UsageError>() { USAGE } else { FAILED })
}

fn run(
    matches: &ArgMatches,
    global: &GlobalOptions,
    tree: fn() -> clap::Command,
) -> anyhow::Result<ExitCode> {
    let command = Command::from_arg_matches(matches)
        .map_err(|error| UsageError(error.to_string().trim_start_matches("error: ").to_owned()))?;
    match command {
        Command::Session(session::Command::Exec(program)) => {
            return Ok(commands::exec::run(program, global));
        }
        Command::Ssh(args) => return Ok(commands::ssh::run(&args, global)),
        Command::SshConfig(args) => commands::ssh::config::run(&args)?,
        Command::Completion(flags) => manual::completion(&flags, hide_ignored(tree()))?,
        Command::Man(flags) => manual::pages(&flags, hide_ignored(tree()))?,
        Command::Context(command) => commands::context::run(command, global.output)?,
        Command::Login(args) => tokio_runtime::single_threaded()?
            .block_on(commands::login::login(args, global))
            .map_err(cluster_client::with_connection_hint)?,
        Command::Logout => tokio_runtime::single_threaded()?.block_on(commands::login::logout(global))?,
        Command::Version => output::version(global.output)?,
        command => {
            client_warnings::start();
            tokio_runtime::single_threaded()?
                .block_on(send_request(command, global))
                .map_err(cluster_client::with_hint)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a command that sends requests to a cluster.
async fn send_request(command: Command, global: &GlobalOptions) -> anyhow::Result<()> {
    let format = global.output;
    let interval = if matches!(command, Command::Cluster(cluster::Command::Remove { .. })) {
        // A removal may be that of the only known node.
        Duration::ZERO
    } else {
        cluster_client::MEMBERS_INTERVAL
    };
    let client = connect(global, interval).await?;
    match command {
        Command::Session(command) => commands::session::run(&client, command, format).await,
        Command::Home(command) => commands::home::run(&client, command, format).await,
        Command::Agent(command) => commands::agent::run(&client, command, format).await,
        Command::Command(command) => commands::command::run(&client, command, format).await,
        Command::Lease(command) => lease::run(&client, command, format).await,
        Command::Template(command) => commands::template::run(&client, command, format).await,
        Command::Cluster(command) => cluster::run(&client, command, format).await,
        Command::Secret(command) => commands::secret::run(&client, command, format).await,
        Command::User(command) => commands::user::run(&client, command, format).await,
        Command::Token(command) => commands::token::run(&client, command, format).await,
        Command::Provider(command) => commands::provider::run(&client, command, format).await,
        Command::Apply(args) => commands::apply::run(&client, &args, format).await,
        Command::Whoami => commands::login::whoami(&client, format).await,
        Command::Events(args) => commands::events::run(&client, args, format).await,
        Command::Login(_)
        | Command::Logout
        | Command::Ssh(_)
        | Command::SshConfig(_)
        | Command::Context(_)
        | Command::Completion(_)
        | Command::Man(_)
        | Command::Version => unreachable!("handled by `run`"),
    }
}

/// Returns a client for the cluster. First updates the members of the stored login, unless that was done within `interval`.
pub async fn connect(global: &GlobalOptions, interval: Duration) -> anyhow::Result<Client> {
    if global.url.is_none() {
        let _ = cluster_client::refresh_members(global, interval).await;
    }
    cluster_client::connect(global)
}
