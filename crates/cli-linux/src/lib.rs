//! The command line of `regent`: one binary for nodes, agents, operators and users.
//!
//! [`server`], [`agent`], [`serve`] and [`dev`] run services. Most other commands send requests to a cluster and print the response
//! ([`regent_cli`]).
//!
//! Exit codes: 0 on success, 1 if a request fails or output cannot be written, 2 for a wrong command line or
//! configuration. `lease hold` ([`hold`]) and `session exec` exit with the code of their program.

mod agent;
mod args;
mod certificates;
mod debug;
mod dev;
mod hold;
mod install;
mod internal;
mod lifeline;
mod logging;
mod machine;
mod otlp_endpoint;
mod process_one;
mod recovery;
mod serve;
mod server;
mod settings;
#[cfg_attr(not(feature = "otlp"), path = "no_traces.rs")]
mod traces;
mod unknown_variables;

use std::process::ExitCode;

use clap::FromArgMatches as _;
use clap::error::ErrorKind;
use regent_cli::{
    client_warnings, cluster_client, commands, exit_code, global_options, input, join_token, memory_size,
    output, secrets, shutdown_signals, tokio_runtime, usage_error,
};

use args::{AgentCommand, ClusterCommand, Command, LeaseCommand, TemplateCommand};
use global_options::GlobalOptions;
use traces::Traces;

/// Time for which an ending service waits for its threads. A stop can wait a minute for its session, and the next agent continues it.
const BLOCKING_WORK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    if let Some(code) = regent_runtime_process::run_internal().or_else(regent_cli::run_internal) {
        return code;
    }
    #[cfg(feature = "docker")]
    if let Some(code) = regent_runtime_docker::run_internal() {
        return code;
    }
    regent_panics::exit_on_panic(logging::report_panic, |panic| {
        logging::stop(Some(&anyhow::anyhow!("{panic}")));
    });
    if let Some(code) = hold::run_internal() {
        return code;
    }
    regent_cli::main(args::tree, |matches, global| {
        match Command::from_arg_matches(matches) {
            Err(error) if error.kind() == ErrorKind::InvalidSubcommand => None,
            Err(error) => Some(Err(error.into())),
            Ok(command) => Some(run(command, global)),
        }
    })
}

fn run(command: Command, global: &GlobalOptions) -> anyhow::Result<ExitCode> {
    let is_long_running = matches!(
        command,
        Command::Server(_) | Command::Agent(_) | Command::Lease(LeaseCommand::Hold(_)) | Command::Dev(_)
    );
    if is_long_running && let Some(code) = process_one::run_as_init()? {
        return Ok(code);
    }
    match command {
        Command::Internal { command } => return Ok(internal::run(command)),
        Command::Server(flags) => {
            let config = settings::load(global.config.as_deref(), *flags)?;
            let instance = config.node_id.map_or_default(|id| id.to_string());
            let traces = Traces::start(config.otlp_endpoint.as_ref(), "regent-server", instance)?;
            return run_service(global.log_format, traces, server::run(config));
        }
        Command::Agent(AgentCommand::Run(mut flags)) => {
            flags.take_global(global);
            let config = agent::config::AgentConfig::load(global.config.as_deref(), *flags)?;
            let instance = match (&config.agent_id, &config.replica) {
                (Some(agent), Some(replica)) => format!("{agent}/{replica}"),
                (agent, _) => agent.as_ref().map_or_default(ToString::to_string),
            };
            let traces = Traces::start(config.otlp_endpoint.as_ref(), "regent-agent", instance)?;
            return run_service(global.log_format, traces, agent::run(config));
        }
        Command::Agent(AgentCommand::Serve(flags)) => {
            let config = serve::ServeConfig::load(global, *flags)?;
            // One thread and a short queue, because each machine of a fleet runs it beside its real work.
            let runtime = tokio_runtime::single_threaded()?;
            logging::start(global.log_format, None, logging::SHORT_QUEUE)?;
            return Ok(run_with_log(runtime, None, serve::run(config)));
        }
        Command::Lease(LeaseCommand::Hold(hold)) => return Ok(hold::run(hold, global)),
        Command::Template(TemplateCommand::Install(args)) => install::run(&args)?,
        Command::Dev(flags) => return tokio_runtime::single_threaded()?.block_on(dev::run(flags)),
        Command::Init(args) => tokio_runtime::single_threaded()?.block_on(machine::init::run(args))?,
        Command::Join(args) => tokio_runtime::single_threaded()?.block_on(machine::join::run(args))?,
        Command::Leave(args) => tokio_runtime::single_threaded()?.block_on(machine::leave::run(args))?,
        Command::Ca(ca) => certificates::create_ca(&ca, global.output)?,
        Command::Debug(flags) => tokio_runtime::single_threaded()?.block_on(debug::run(flags, global))?,
        Command::Cluster(command) => {
            client_warnings::start();
            tokio_runtime::single_threaded()?
                .block_on(run_recovery(command, global))
                .map_err(cluster_client::with_hint)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_recovery(command: ClusterCommand, global: &GlobalOptions) -> anyhow::Result<()> {
    let format = global.output;
    match command {
        ClusterCommand::Backup(args) => {
            let client = regent_cli::connect(global, cluster_client::MEMBERS_INTERVAL).await?;
            recovery::backup::run(&client, args, format).await
        }
        ClusterCommand::Restore(args) => recovery::restore(args, format).await,
        ClusterCommand::Recover(args) => recovery::recover::run(args, format).await,
        ClusterCommand::ReadStore(args) => recovery::store::read(args, format).await,
        ClusterCommand::AdminToken { data } => recovery::admin_token::print(&data, format).await,
    }
}

/// Runs a node or an agent with logs and traces until it ends.
fn run_service(
    log_format: global_options::LogFormat,
    traces: Option<Traces>,
    service: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    let runtime = tokio_runtime::multi_threaded()?;
    logging::start(log_format, traces.as_ref(), logging::LONG_QUEUE)?;
    Ok(run_with_log(runtime, traces, service))
}

/// Runs a service after the start of its log, and ends the log.
fn run_with_log(
    runtime: tokio::runtime::Runtime,
    traces: Option<Traces>,
    service: impl Future<Output = anyhow::Result<ExitCode>>,
) -> ExitCode {
    unknown_variables::warn();
    let result = runtime.block_on(service);
    // Ends all tasks, which closes their spans before the last export.
    runtime.shutdown_timeout(BLOCKING_WORK_TIMEOUT);
    if let Some(traces) = traces {
        traces.shut_down();
    }
    // The error goes through the log queue: writing to stderr directly could block forever.
    logging::stop(result.as_ref().err());
    result.unwrap_or_else(|error| exit_code(&error))
}
