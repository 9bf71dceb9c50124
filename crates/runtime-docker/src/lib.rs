//! Docker runtime: runs each session as a container of one Docker engine.
//!
//! | modules | job |
//! | --- | --- |
//! | `runtime`, `options` | public API: [`DockerRuntime`] and its [`DockerOptions`] |
//! | `start`, `stop`, `hibernate`, `list`, `ports`, `logs`, `usage`, `exec` | actions on sessions |
//! | `pruned` | finds hibernated sessions whose containers were removed |
//! | `spec`, `mounts` | translate a start request into a container configuration; pure, including all security checks |
//! | `names` | names and labels of containers, volumes and networks |
//! | `containers`, `volumes`, `network`, `readiness`, `init` | calls to the engine |
//! | `images`, `regent_image` | pull images; build an image and a volume from the agent's own executable |
//! | `exclusive` | puts the watchdog between the init and the program of an exclusive session |
//! | `gate`, `tools` | filter the network of a container before its program runs |
//! | `home_user` | gives the files of a home to the user of its next container |
//! | `gpus` | assigns free GPUs to containers |
//! | `separation` | keeps the networks of users apart |
//! | `relay` | program inside each container that connects the agent to its ports |
//! | `cleaner` | program that empties a volume which the engine cannot remove |
//! | `helper_containers` | runs the agent's executable for `tools`, `saves` and the `cleaner` |
//! | `events`, `exits`, `exit_tracker`, `memory_kills` | follow engine events and report the exit of each session once |
//! | `backend` | state that all of these share |
//!
//! # Fencing
//!
//! Container labels are immutable, so the fencing token is kept in a file. The replicas of an agent run on one host and
//! share that file ([`regent_runtime::fence`]). A new leader raises the token before its first action, and every action
//! checks it first. Container names contain session and start, and the engine rejects duplicate names, so two
//! leaders cannot start the same start twice.
//!
//! A deposed leader that passed the check just before the token was raised can still complete one action:
//!
//! - It can create a container for a start that the control plane does not know. The next `list` returns that
//!   container, and the reconciler adopts or removes it.
//! - It can remove a network that was unused. A start that needs it fails and is retried.
//! - It can stop, remove, pause or resume the container of its command.
//!
//! It cannot affect a newer start that runs: containers are addressed by id, volumes of a session contain the
//! start that created them in their names, and the engine does not remove a home that a container uses.
//!
//! # State stored in the engine
//!
//! Labels hold the immutable data of a session. A hibernated session is either paused, or stopped and marked by a small
//! labelled volume that names the stopped run. All replicas therefore see the same state, even without the data folder.

mod backend;
mod cleaner;
mod containers;
mod error;
mod events;
mod exclusive;
mod exec;
mod exit_tracker;
mod exits;
mod folders;
mod freeze;
mod gate;
mod gpus;
mod helper_containers;
mod hibernate;
mod home_user;
mod homes;
mod images;
mod init;
mod list;
mod logs;
mod memory_kills;
mod mounts;
mod names;
mod network;
mod options;
mod ports;
mod pruned;
mod pulls;
mod readiness;
mod regent_image;
pub mod relay;
mod runtime;
mod saves;
mod separation;
mod spec;
mod start;
mod stop;
mod tools;
mod usage;
mod volumes;

use std::process::ExitCode;

pub use helper_containers::VOLUME_PATH;
pub use options::{DockerOptions, PullPolicy};
pub use runtime::DockerRuntime;

/// Runs the program for containers that the arguments of this process name, if any. Call it before the command line is parsed,
/// because the environment belongs to the session.
pub fn run_internal() -> Option<ExitCode> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let [internal, name, first, rest @ ..] = &arguments[..] else {
        return None;
    };
    match (internal.to_str()?, name.to_str()?) {
        ("internal", "gate") => Some(gate::main(first, rest)),
        ("internal", "own-volume") => {
            let owner = first.to_str()?.parse().ok()?;
            Some(home_user::main(owner).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
        }
        ("internal", "docker-tool") => match tools::main(first.to_str()?) {
            Ok(()) => Some(ExitCode::SUCCESS),
            Err(_) => Some(ExitCode::FAILURE),
        },
        _ => None,
    }
}
