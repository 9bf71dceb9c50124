//! The commands that need Linux. Each has a placeholder in the tree of [`regent_cli`].
//!
//! Options of `server` and `agent run` are fields of their configuration ([`crate::server::config`],
//! [`crate::agent::config`]). Options of other commands are defined next to their implementation.

use std::path::PathBuf;

use clap::Subcommand;

use crate::agent::config::AgentConfig;
use crate::recovery::backup::BackupArgs;
use crate::recovery::recover::RecoverArgs;
use crate::recovery::{self, RestoreArgs};
use crate::serve::ServeConfig;
use crate::server::config::ServerConfig;
use crate::{certificates, debug, dev, hold, install, internal, machine};

const ABOUT: &str =
    "Run and manage a Regent cluster, which places sessions (processes, containers or pods) on agents";

const HELP: &str = "\
Environment variables:
  REGENT_TOKEN  API token for commands that connect to a cluster, in place of the stored login

Examples:
  regent dev                          Start a cluster on this machine to try Regent
  sudo regent init                    Create a cluster that further machines can join
  regent session create demo --wait   Start a session from the template `demo`
  regent cluster status               Show members and problems of the cluster";

/// Returns the complete command tree.
pub(crate) fn tree() -> clap::Command {
    let own = Command::augment_subcommands(clap::Command::new("regent"));
    replace_placeholders(regent_cli::tree(), &own)
        .about(ABOUT)
        .after_help(HELP)
}

/// Puts each subcommand of `own` in the place of the placeholder with its name.
fn replace_placeholders(tree: clap::Command, own: &clap::Command) -> clap::Command {
    tree.mut_subcommands(|shared| match own.find_subcommand(shared.get_name()) {
        None => shared,
        Some(own) if shared.has_subcommands() => replace_placeholders(shared, own),
        Some(own) => own.clone().display_order(shared.get_display_order()),
    })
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
    #[command(subcommand)]
    Agent(AgentCommand),
    #[command(subcommand)]
    Template(TemplateCommand),
    #[command(subcommand)]
    Lease(LeaseCommand),
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Create a certificate authority (CA) for a cluster.
    Ca(certificates::CaArgs),
    /// Collect a diagnostic bundle with secrets redacted.
    Debug(debug::DebugArgs),
    /// Programs that other commands start. Not for direct use.
    #[command(hide = true)]
    Internal {
        #[command(subcommand)]
        command: internal::Command,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum AgentCommand {
    /// Run an agent on this machine.
    Run(Box<AgentConfig>),
    /// Run an agent that offers the executable files of a directory as actions.
    Serve(Box<ServeConfig>),
}

#[derive(Debug, Subcommand)]
pub(crate) enum TemplateCommand {
    /// Install the programs that shipped templates need in sandboxes on this machine.
    Install(install::InstallArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Run a program while holding a lease, and stop it if the lease is lost.
    Hold(hold::HoldArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Print a new token of an admin, on the machine of a running node.
    #[command(
        after_help = "Needs no login, but the right to write the data folder. The audit log records it."
    )]
    AdminToken {
        /// Data folder of the node.
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
    },
    /// Write a backup of the complete cluster state to a file.
    Backup(BackupArgs),
    /// Create a new single-node cluster from a backup.
    Restore(RestoreArgs),
    /// Create a new single-node cluster from the data of nodes that survived a loss of quorum.
    Recover(RecoverArgs),
    /// List the homes in a store with their passwords for restic, without a cluster.
    ReadStore(recovery::store::ReadStoreArgs),
}

#[cfg(test)]
mod tests {
    #[test]
    fn command_tree_is_valid() {
        crate::global_options::hide_ignored(super::tree()).debug_assert();
    }
}
