//! Settings of a sandbox, as stored with its session.

use std::path::PathBuf;

use regent_linux::firewall::ConnectionLimit;
use regent_types::cidr::Cidr;
use serde::{Deserialize, Serialize};

/// Settings of one sandbox, chosen by the agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) bwrap: PathBuf,
    pub(crate) slirp: PathBuf,
    /// Executable of Regent on the machine.
    pub(crate) regent: PathBuf,
    /// Home folder on the machine.
    pub(crate) home: PathBuf,
    /// Folder with the deadlines of exclusive sessions.
    pub(crate) deadlines: PathBuf,
    /// Folder in which the shims of each user find each other.
    pub(crate) quotas: PathBuf,
    pub(crate) connection_limit: ConnectionLimit,
    /// Host name of the machine.
    pub(crate) machine_name: String,
    /// Networks that `network: public` closes.
    pub(crate) closed_networks: Vec<Cidr>,
    pub(crate) view: View,
    pub(crate) user: User,
    /// Maximum number of processes and threads.
    pub(crate) pids_limit: u64,
}

/// Unix user of a session. The group has the same id.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum User {
    /// User of the machine that an agent with root has assigned.
    Assigned(u32),
    /// The agent's own user, which has this id in a user namespace.
    Mapped(u32),
}

/// Folders of the machine in a sandbox.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct View {
    /// Source and destination of each read-only mount.
    pub(super) mounts: Vec<(PathBuf, PathBuf)>,
    /// Links in `/etc` that lead out of the mounts. Only the agent knows them.
    #[serde(skip)]
    pub(super) outside_links: Vec<PathBuf>,
    /// Folders into which no such link is followed.
    #[serde(skip)]
    pub(super) never_linked: Vec<PathBuf>,
    /// Like `mounts`, for the targets of those links at the start of the session.
    pub(super) link_targets: Vec<(PathBuf, PathBuf)>,
    /// Target and path of each symbolic link, such as `/bin` on most systems.
    pub(super) links: Vec<(PathBuf, PathBuf)>,
}
