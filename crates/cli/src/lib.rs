//! The command line of `regent`: one binary for nodes, agents, operators and users.
//!
//! [`server`], [`agent`] and [`dev`] run services. Most other commands send requests to a cluster and print the response
//! ([`commands`]).
//!
//! Exit codes: 0 on success, 1 if a request fails or output cannot be written, 2 for a wrong command line or
//! configuration. `lease hold` ([`hold`]) and `session exec` exit with the code of their program.

mod agent;
mod args;
mod certificates;
mod client_warnings;
mod cluster_client;
mod commands;
mod contexts;
mod debug;
mod dev;
mod files;
mod global_options;
mod hold;
mod input;
mod internal;
mod join_token;
mod lifeline;
mod logging;
mod machine;
mod manual;
mod memory_size;
mod otlp_endpoint;
mod output;
mod process_one;
mod recovery;
mod secrets;
mod server;
mod settings;
mod shutdown_signals;
mod terminal_filter;
mod tokio_runtime;
#[cfg_attr(not(feature = "otlp"), path = "no_traces.rs")]
mod traces;
mod unknown_variables;
mod usage_error;

use std::process::ExitCode;

use args::{AgentCommand, Args, Command};
use commands::{cluster, lease, session};
use global_options::GlobalOptions;
use traces::Traces;

/// Exit code for a failed request.
const FAILED: u8 = 1;
/// Exit code for a wrong command line or configuration.
const USAGE: u8 = 2;

/// Time for which an ending service waits for its threads. A stop can wait a minute for its session, and the next agent continues it.
const BLOCKING_WORK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    if let Some(code) = regent_agent_process::run_internal().or_else(files::run_internal) {
        return code;
    }
    #[cfg(feature = "docker")]
    if let Some(code) = regent_agent_docker::run_internal() {
        return code;
    }
    regent_panics::exit_on_panic(logging::report_panic, || logging::stop(None));
    regent_tls::install_provider();
    match Args::from_process() {
        Ok(args) => run(args).unwrap_or_else(|error| {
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

fn exit_code(error: &anyhow::Error) -> ExitCode {
    ExitCode::from(if error.is::<usage_error::UsageError>() {
        USAGE
    } else {
        FAILED
    })
}

fn run(args: Args) -> anyhow::Result<ExitCode> {
    let Args { global, command } = args;
    let is_long_running = matches!(
        command,
        Command::Server(_)
            | Command::Agent(AgentCommand::Run(_))
            | Command::Lease(lease::Command::Hold(_))
            | Command::Dev(_)
    );
    if is_long_running && let Some(code) = process_one::run_as_init()? {
        return Ok(code);
    }
    match command {
        Command::Internal { command } => return Ok(internal::run(command)),
        Command::Server(flags) => {
            let config = settings::load(global.config.as_deref(), *flags)?;
            let instance = config.node_id.map(|id| id.to_string()).unwrap_or_default();
            let traces = Traces::start(config.otlp_endpoint.as_ref(), "regent-server", instance)?;
            return run_service(global.log_format, traces, server::run(config));
        }
        Command::Agent(AgentCommand::Run(mut flags)) => {
            flags.take_global(&global);
            let config = agent::config::AgentConfig::load(global.config.as_deref(), *flags)?;
            let instance = match (&config.agent_id, &config.replica) {
                (Some(agent), Some(replica)) => format!("{agent}/{replica}"),
                (agent, _) => agent.as_ref().map(ToString::to_string).unwrap_or_default(),
            };
            let traces = Traces::start(config.otlp_endpoint.as_ref(), "regent-agent", instance)?;
            return run_service(global.log_format, traces, agent::run(config));
        }
        Command::Lease(lease::Command::Hold(hold)) => return Ok(hold::run(hold, &global)),
        Command::Session(session::Command::Exec(program)) => {
            return Ok(commands::exec::run(program, &global));
        }
        Command::Dev(flags) => return tokio_runtime::single_threaded()?.block_on(dev::run(flags)),
        Command::Init(args) => tokio_runtime::single_threaded()?.block_on(machine::init::run(args))?,
        Command::Join(args) => tokio_runtime::single_threaded()?.block_on(machine::join::run(args))?,
        Command::Leave(args) => tokio_runtime::single_threaded()?.block_on(machine::leave::run(args))?,
        Command::Ca(ca) => certificates::create_ca(&ca, global.output)?,
        Command::Cert(command) => certificates::issue(command, global.output)?,
        Command::Completion(flags) => manual::completion(&flags, args::command())?,
        Command::Man(flags) => manual::pages(&flags, args::command())?,
        Command::Context(command) => commands::context::run(command, global.output)?,
        Command::Login(args) => tokio_runtime::single_threaded()?
            .block_on(commands::login::login(args, &global))
            .map_err(cluster_client::with_connection_hint)?,
        Command::Logout => tokio_runtime::single_threaded()?.block_on(commands::login::logout(&global))?,
        Command::Version => output::version(global.output)?,
        Command::Debug(flags) => tokio_runtime::single_threaded()?.block_on(debug::run(flags, &global))?,
        command => {
            client_warnings::start();
            tokio_runtime::single_threaded()?
                .block_on(send_request(command, &global))
                .map_err(cluster_client::with_hint)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a command that sends requests to a cluster.
async fn send_request(command: Command, global: &GlobalOptions) -> anyhow::Result<()> {
    let format = global.output;
    // These work on files, without a cluster.
    let command = match command {
        Command::Cluster(cluster::Command::Restore(args)) => return recovery::restore(args, format).await,
        Command::Cluster(cluster::Command::Recover(args)) => return recovery::recover(args, format).await,
        Command::Cluster(cluster::Command::ReadStore(args)) => {
            return recovery::store::read(args, format).await;
        }
        Command::Cluster(cluster::Command::AdminToken { data }) => {
            return cluster::admin_token(&data, format).await;
        }
        command => command,
    };
    if global.url.is_none() {
        // A removal may be that of the only known node.
        let is_removal = matches!(command, Command::Cluster(cluster::Command::Remove { .. }));
        let interval = if is_removal {
            std::time::Duration::ZERO
        } else {
            cluster_client::MEMBERS_INTERVAL
        };
        let _ = cluster_client::refresh_members(global, interval).await;
    }
    let client = cluster_client::connect(global)?;
    match command {
        Command::Session(command) => commands::session::run(&client, command, format).await,
        Command::Home(command) => commands::home::run(&client, command, format).await,
        Command::Agent(AgentCommand::Manage(command)) => commands::agent::run(&client, command, format).await,
        Command::Command(command) => commands::command::run(&client, command, format).await,
        Command::Lease(command) => lease::run(&client, command, format).await,
        Command::Template(command) => commands::template::run(&client, command, format).await,
        Command::Cluster(command) => cluster::run(&client, command, format).await,
        Command::User(command) => commands::user::run(&client, command, format).await,
        Command::Token(command) => commands::token::run(&client, command, format).await,
        Command::Provider(command) => commands::provider::run(&client, command, format).await,
        Command::Whoami => commands::login::whoami(&client, format).await,
        Command::Events(args) => commands::events::run(&client, args, format).await,
        Command::Agent(AgentCommand::Run(_))
        | Command::Dev(_)
        | Command::Init(_)
        | Command::Join(_)
        | Command::Leave(_)
        | Command::Debug(_)
        | Command::Login(_)
        | Command::Logout
        | Command::Context(_)
        | Command::Ca(_)
        | Command::Cert(_)
        | Command::Server(_)
        | Command::Completion(_)
        | Command::Man(_)
        | Command::Version
        | Command::Internal { .. } => unreachable!("handled by `run`"),
    }
}

/// Runs a node or an agent with logs and traces until it ends.
fn run_service(
    log_format: logging::Format,
    traces: Option<Traces>,
    service: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    logging::start(log_format, traces.as_ref())?;
    unknown_variables::warn();
    let runtime = tokio_runtime::multi_threaded()?;
    let result = runtime.block_on(service);
    // Ends all tasks, which closes their spans before the last export.
    runtime.shutdown_timeout(BLOCKING_WORK_TIMEOUT);
    if let Some(traces) = traces {
        traces.shut_down();
    }
    // The error goes through the log queue: writing to stderr directly could block forever.
    logging::stop(result.as_ref().err());
    Ok(result.unwrap_or_else(|error| exit_code(&error)))
}
