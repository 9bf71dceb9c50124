//! Effects of the controller, which the main loop carries out in order.

use regent_types::ClusterId;
use regent_types::FencingToken;
use regent_types::frame::{AgentFrame, CommandFrame, StreamOpenFrame};

use super::membership::ClusterIdentity;
use crate::execute::journal::RunKey;
use regent_runtime::SessionRef;

/// An effect to carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Send a frame.
    Send(Box<AgentFrame>),
    /// Send a WebSocket ping. The pong shows that the node is reachable.
    Ping,
    /// Save the cluster's identity durably before carrying out later effects.
    SaveCluster(ClusterIdentity),
    /// Execute a command, then call [`crate::control::Controller::finished`].
    Execute(Box<CommandFrame>),
    /// Raise the fence to this token, list the sessions and recover the journal. Then call
    /// [`crate::control::Controller::taken_over`] or [`crate::control::Controller::takeover_failed`].
    TakeOver(FencingToken),
    /// Delete the journal entry of a run that the control plane will not deliver again.
    Forget(RunKey),
    /// Remove the remains of a session that exited.
    Remove(SessionRef),
    /// List the homes, then call [`crate::control::Controller::homes_listed`].
    ListHomes,
    /// Open a byte stream to a session and connect it to the node that requests it.
    OpenStream(Box<StreamOpenFrame>),
    /// Close the connection and connect to the next node, for this reason.
    Reconnect(String),
    /// Close the connection and exit.
    Exit(Fatal),
}

/// Reason why the agent must exit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    /// A newer process connected as the same agent. Reconnecting would replace that process in turn,
    /// endlessly.
    #[error("another process connected as this agent: {reason}")]
    Superseded {
        /// Reason that the control plane sent.
        reason: String,
    },
    /// The servers belong to another cluster, which would stop this agent's sessions.
    #[error(
        "these servers are of cluster {found}, but this data folder belongs to cluster {ours}; use another data folder"
    )]
    OtherCluster {
        /// Cluster that the data folder belongs to.
        ours: ClusterId,
        /// Cluster that the servers belong to.
        found: ClusterId,
    },
}
