//! The command tree of `regent`. The options of each command are defined next to its implementation.

use std::ffi::OsStr;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::global_options::{GlobalOptions, hide_ignored};
use crate::linux_only::LinuxOnly;
use crate::output::Format;
use crate::{commands, help, manual};

const HELP: &str = "\
Environment variables:
  REGENT_TOKEN  API token, in place of the stored login

Examples:
  regent login --url https://node-1:8000   Log in to a cluster
  regent session create demo --wait        Start a session from the template `demo`

Nodes and agents need the program for Linux.";

/// Use and manage a Regent cluster, which places sessions (processes, containers or pods) on agents.
#[derive(Debug, Parser)]
#[command(name = "regent", version, propagate_version = true, after_help = HELP)]
struct Args {
    #[command(flatten)]
    global: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

/// Returns the command tree, with hidden placeholders for the commands that need Linux.
pub fn tree() -> clap::Command {
    Args::command()
}

/// Parses the command line of this process.
pub(crate) fn parse(tree: fn() -> clap::Command) -> Result<(ArgMatches, GlobalOptions), clap::Error> {
    let parse = |tree: clap::Command| without_empty_variables(tree).try_get_matches();
    // Only help texts and errors need the longer preparation, which would delay the start of each command.
    let matches = parse(tree()).or_else(|_| parse(help::with_groups(hide_ignored(tree()))))?;
    let mut global = GlobalOptions::from_arg_matches(&matches)?;
    // A shell evaluates their output, and would run the texts of a document as commands.
    let is_for_shell = matches!(
        Command::from_arg_matches(&matches),
        Ok(Command::Login(commands::login::LoginArgs { print: true, .. })
            | Command::Home(commands::home::Command::Key(_)))
    );
    if is_for_shell && matches.value_source("output") == Some(clap::parser::ValueSource::EnvVariable) {
        global.output = Format::Table;
    }
    if global.quiet {
        global.output = Format::Name;
    }
    Ok((matches, global))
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

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Dev(LinuxOnly),
    Init(LinuxOnly),
    Join(LinuxOnly),
    Leave(LinuxOnly),
    Server(LinuxOnly),
    /// Run an agent, or manage the agents of the cluster.
    #[command(subcommand, alias = "agents")]
    Agent(commands::agent::Command),
    /// Create and manage sessions, the workloads that run on agents.
    #[command(subcommand, alias = "sessions")]
    Session(commands::session::Command),
    /// Open a shell or run a command in a session, with OpenSSH.
    Ssh(commands::ssh::SshArgs),
    /// Print or install the settings with which ssh, scp, rsync, git and editors reach sessions.
    SshConfig(commands::ssh::config::ConfigArgs),
    /// Manage homes, which keep files from one session to the next.
    #[command(subcommand, alias = "homes")]
    Home(commands::home::Command),
    /// Manage templates, which define what a session runs.
    #[command(subcommand, alias = "templates")]
    Template(commands::template::Command),
    /// Send commands to agents, and inspect, cancel or retry them.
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
    /// Manage secrets, which sessions get as variables.
    #[command(subcommand, alias = "secrets")]
    Secret(commands::secret::Command),
    /// Manage users and their quotas.
    #[command(subcommand, alias = "users")]
    User(commands::user::Command),
    /// Manage API tokens and join tokens.
    #[command(subcommand, alias = "tokens")]
    Token(commands::token::Command),
    /// Manage identity providers, through which users and jobs log in.
    #[command(subcommand, alias = "providers")]
    Provider(commands::provider::Command),
    /// Create or update users, quotas, agents, lease prefixes, providers and templates from files.
    Apply(commands::apply::ApplyArgs),
    /// Log in to a cluster, and store the login for later commands.
    Login(commands::login::LoginArgs),
    /// Remove the stored login and revoke its API token.
    Logout,
    /// Show the user that commands act as.
    Whoami,
    /// List stored logins, or switch to another cluster.
    #[command(subcommand, alias = "contexts")]
    Context(commands::context::Command),
    Ca(LinuxOnly),
    Debug(LinuxOnly),
    /// Print a shell completion script.
    Completion(manual::CompletionArgs),
    /// Generate man pages.
    Man(manual::ManArgs),
    /// Print the version.
    Version,
    Internal(LinuxOnly),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_for_linux_say_so_with_any_arguments() {
        for line in [
            "dev",
            "server --help",
            "agent run --data x",
            "lease hold a -- b -c",
        ] {
            let words = ["regent"].into_iter().chain(line.split(' '));
            let matches = hide_ignored(tree()).try_get_matches_from(words).unwrap();
            let error = Command::from_arg_matches(&matches).unwrap_err();
            assert!(error.to_string().contains("Linux"), "{line}: {error}");
        }
    }
}
