//! The command tree of `regent`.
//!
//! Options of `server` and `agent run` are fields of their configuration ([`crate::server::config`],
//! [`crate::agent::config`]). Options of other commands are defined next to their implementation.

use std::ffi::OsStr;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::agent::config::AgentConfig;
use crate::global_options::{GlobalOptions, hide_ignored};
use crate::output::Format;
use crate::server::config::ServerConfig;
use crate::{certificates, commands, debug, dev, internal, machine, manual};

const HELP: &str = "\
Environment variables:
  REGENT_TOKEN  API token for commands that connect to a cluster, in place of the stored login

Examples:
  regent dev                          Start a cluster on this machine to try Regent
  sudo regent init                    Create a cluster that further machines can join
  regent session create demo --wait   Start a session from the template `demo`
  regent cluster status               Show members and problems of the cluster";

/// Run and manage a Regent cluster, which places sessions (processes, containers or pods) on agents.
#[derive(Debug, Parser)]
#[command(name = "regent", version, propagate_version = true, after_help = HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Args {
    /// Parses the command line of this process.
    pub(crate) fn from_process() -> Result<Self, clap::Error> {
        let mut command = without_empty_variables(command());
        let matches = command.try_get_matches_from_mut(std::env::args_os())?;
        let mut args = Self::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
        // A shell evaluates their output, and would run the texts of a document as commands.
        let is_for_shell = matches!(
            args.command,
            Command::Login(commands::login::LoginArgs { print: true, .. })
                | Command::Home(commands::home::Command::Key(_))
        );
        if is_for_shell && matches.value_source("output") == Some(clap::parser::ValueSource::EnvVariable) {
            args.global.output = Format::Table;
        }
        if args.global.quiet {
            args.global.output = Format::Name;
        }
        Ok(args)
    }
}

/// Lets options ignore their environment variables if those are empty. Compose files pass unset variables on that way.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
    command
        .mut_args(|arg| {
            if arg.get_env().is_some_and(is_empty) {
                arg.env(None)
            } else {
                arg
            }
        })
        .mut_subcommands(without_empty_variables)
}

/// Returns the definition of the command line, from which help, man pages and completion scripts are generated.
pub(crate) fn command() -> clap::Command {
    hide_ignored(Args::command())
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a complete cluster on this machine, for development.
    Dev(dev::DevArgs),
    /// Create a cluster, with this machine as its first one.
    Init(machine::init::InitArgs),
    /// Add this machine to a cluster.
    Join(machine::join::JoinArgs),
    /// Move everything off this machine, and remove it from its cluster.
    Leave(machine::leave::LeaveArgs),
    /// Run a cluster node.
    Server(Box<ServerConfig>),
    /// Run an agent, or manage the agents of the cluster.
    #[command(subcommand, alias = "agents")]
    Agent(AgentCommand),
    /// Create and manage sessions, the workloads that run on agents.
    #[command(subcommand, alias = "sessions")]
    Session(commands::session::Command),
    /// Manage homes, which keep files from one session to the next.
    #[command(subcommand, alias = "homes")]
    Home(commands::home::Command),
    /// Manage templates, which define what a session runs.
    #[command(subcommand, alias = "templates")]
    Template(commands::template::Command),
    /// Inspect, cancel and retry commands sent to agents.
    #[command(subcommand, alias = "commands")]
    Command(commands::command::Command),
    /// Acquire and manage leases, which are locks that expire.
    #[command(subcommand, alias = "leases")]
    Lease(commands::lease::Command),
    /// Show cluster status, manage members, back up and restore.
    #[command(subcommand, alias = "clusters")]
    Cluster(commands::cluster::Command),
    /// Stream cluster events.
    #[command(alias = "event")]
    Events(commands::events::EventsArgs),
    /// Manage users and their quotas.
    #[command(subcommand, alias = "users")]
    User(commands::user::Command),
    /// Manage API tokens and join tokens.
    #[command(subcommand, alias = "tokens")]
    Token(commands::token::Command),
    /// Manage identity providers, through which users and jobs log in.
    #[command(subcommand, alias = "providers")]
    Provider(commands::provider::Command),
    /// Log in to a cluster, and store the login for later commands.
    Login(commands::login::LoginArgs),
    /// Remove the stored login and revoke its API token.
    Logout,
    /// Show the user that commands act as.
    Whoami,
    /// List stored logins, or switch to another cluster.
    #[command(subcommand, alias = "contexts")]
    Context(commands::context::Command),
    /// Create a certificate authority (CA) for a cluster.
    Ca(certificates::CaArgs),
    /// Issue TLS certificates for nodes, agents and clients.
    #[command(subcommand, alias = "certs")]
    Cert(certificates::Command),
    /// Collect a diagnostic bundle with secrets redacted.
    Debug(debug::DebugArgs),
    /// Print a shell completion script.
    Completion(manual::CompletionArgs),
    /// Generate man pages.
    Man(manual::ManArgs),
    /// Print the version.
    Version,
    /// Programs that other commands start. Not for direct use.
    #[command(hide = true)]
    Internal {
        #[command(subcommand)]
        command: internal::Command,
    },
}

/// The commands of `regent agent`. All except `run` send requests to the cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum AgentCommand {
    /// Run an agent on this machine.
    Run(Box<AgentConfig>),
    #[command(flatten)]
    Manage(commands::agent::Command),
}

#[cfg(test)]
mod tests {
    #[test]
    fn command_tree_is_valid() {
        super::command().debug_assert();
    }
}
