//! Divides the kernel's quotas among the users of an agent without root, although all sandboxes have one Unix user.
//!
//! The kernel counts processes, queued signals and so on at each level of nested user namespaces. The creator's limit of a
//! namespace applies to the count one level above it. So the shims of a user share a namespace, and nest their sandboxes in it:
//!
//! ```text
//! agent's namespace       counts everything; sessions may fill it except for the agent's reserve
//!   user's namespace      counts all sessions of one user
//!     sandbox
//! ```
//!
//! A namespace lasts as long as its processes. A shim finds it through the others, which each leave a file in the user's folder.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use regent_linux::lifeline::ProcessId;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, getegid, geteuid};

use super::init::lower_limit;
use super::plan::Plan;
use crate::layout::private_folder;

/// The agent keeps this fraction of each quota.
const RESERVE_DIVISOR: u64 = 8;
/// A user gets this fraction of what is left, but half of the processes.
const SHARE_DIVISOR: u64 = 4;
/// Quotas in `/proc/sys/user`.
const SETTINGS: [&str; 4] = [
    "inotify_instances",
    "inotify_watches",
    "fanotify_groups",
    "fanotify_marks",
];

/// One user's part of a quota.
pub(super) struct Share {
    /// Path of the setting below `/proc/sys`.
    path: String,
    value: u64,
}

/// Moves the calling shim into the namespace of its user. Call it before the first thread starts, and then [`apply`].
pub(super) fn enter(plan: &Plan, peers: &Path, shim: ProcessId) -> io::Result<Vec<Share>> {
    let shares = SETTINGS.into_iter().filter_map(share_of).collect();

    // The limits at the creation of the user's namespace apply to the agent's namespace, so they protect the reserve.
    let pids = read_number("/proc/sys/kernel/pid_max")?;
    lower_limit(Resource::Nproc, |all| all.min(pids))?;
    for resource in [Resource::Nproc, Resource::Sigpending, Resource::Msgqueue] {
        lower_limit(resource, |all| all - all / RESERVE_DIVISOR)?;
    }

    // The lock keeps two shims of one user from each creating a namespace.
    private_folder(peers)?;
    let lock = File::open(peers)?;
    lock.lock()?;
    if !join_peers(peers)? {
        create_namespace()?;
    }
    File::create(peers.join(shim.to_string()))?;

    // The limits at the creation of the sandbox apply to the user's namespace, so they are the user's share.
    lower_limit(Resource::Nproc, |all| plan.pids_limit.min(all / 2))?;
    lower_limit(Resource::Sigpending, |all| all / SHARE_DIVISOR)?;
    lower_limit(Resource::Msgqueue, |all| all / SHARE_DIVISOR)?;
    Ok(shares)
}

/// Returns a user's share of a quota, or `None` if the quota is unreadable. A kernel may lack fanotify.
fn share_of(name: &str) -> Option<Share> {
    let path = format!("user/max_{name}");
    let total = read_number(&format!("/proc/sys/{path}")).ok()?;
    Some(Share {
        path,
        value: total.div_ceil(SHARE_DIVISOR),
    })
}

/// Joins the namespace of another shim of the user, and removes stale files. Returns false if no namespace could be joined.
fn join_peers(peers: &Path) -> io::Result<bool> {
    let mut has_joined = false;
    for entry in fs::read_dir(peers)? {
        let entry = entry?;
        let peer = entry.file_name().to_string_lossy().parse::<ProcessId>().ok();
        let Some(namespace) = peer.and_then(open_namespace) else {
            fs::remove_file(entry.path())?;
            continue;
        };
        if has_joined {
            continue;
        }
        if setns(&namespace, CloneFlags::CLONE_NEWUSER).is_ok() {
            has_joined = true;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(has_joined)
}

/// Opens the user namespace of a shim that is still alive.
fn open_namespace(peer: ProcessId) -> Option<File> {
    // Open first and check afterwards. In the other order, the pid could be reused between the two steps.
    let namespace = File::open(format!("/proc/{}/ns/user", peer.pid)).ok()?;
    if !peer.is_alive() {
        return None;
    }
    Some(namespace)
}

fn create_namespace() -> io::Result<()> {
    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    unshare(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))
}

/// Sets the quotas of the caller's namespace. `settings` is `/proc/sys` of a sandbox, because that of the agent is read-only in
/// system containers.
pub(super) fn apply(shares: Vec<Share>, settings: &OwnedFd) -> io::Result<()> {
    for Share { path, value } in shares {
        let file = rustix::fs::openat(settings, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
        rustix::io::write(file, value.to_string().as_bytes())?;
    }
    Ok(())
}

fn read_number(path: &str) -> io::Result<u64> {
    fs::read_to_string(path)?.trim().parse().map_err(io::Error::other)
}
