//! Errors that end an agent.

use std::path::PathBuf;

use regent_client::Error as ClientError;
use regent_types::FencingToken;

use crate::control::effect::Fatal;
use crate::execute::ExecutorError;
use regent_runtime::RuntimeError;

/// Reason why the agent exited.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process replaced the agent, or the servers belong to another cluster.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The control plane rejected the agent's token.
    #[error("the control plane rejected the agent's token: {0}")]
    Refused(String),
    /// The cluster has deleted the agent.
    #[error(
        "the agent was deleted from the cluster, so it has ended its programs and kept their files; to use this machine again, create a new token"
    )]
    Deleted {
        /// No leader of the deleted agent had a higher fencing token. 0 if unknown.
        last_token: FencingToken,
    },
    /// The cluster has deleted the agent, and the programs may belong to a new one.
    #[error(
        "the agent was deleted from the cluster; it leaves the programs running, because a newer leader has used its runtime"
    )]
    DeletedAndFenced,
    /// The cluster has deleted the agent, and its runtime has failed.
    #[error(
        "the agent was deleted from the cluster, but its programs may still run; start it again, or end them by hand"
    )]
    ProgramsLeft(#[source] RuntimeError),
    /// The server URLs or the token are invalid.
    #[error(transparent)]
    Configuration(#[from] ClientError),
    /// The fence or the journal is unusable.
    #[error(transparent)]
    Records(#[from] ExecutorError),
    /// The file that records the cluster cannot be read or written.
    #[error("cannot read or write the cluster file {path}")]
    ClusterIdentity {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// The runtime failed to list its sessions.
    #[error("failed to list the runtime's sessions")]
    Runtime(#[from] RuntimeError),
}
