//! The agent's side of sandboxes: finds the tools, and plans the sandbox of each session.

use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};

use regent_linux::deadlines::Deadlines;
use regent_linux::firewall::ConnectionLimit;

use super::plan::View;
use super::plan::{Plan, User};
use crate::layout::Layout;
use crate::options::SandboxOptions;
use crate::users::UserIds;

/// Device through which slirp4netns connects a sandbox.
const TUN: &str = "/dev/net/tun";

/// Settings that all sandboxes of an agent share.
#[derive(Debug)]
pub(crate) struct Sandboxes {
    bwrap: PathBuf,
    slirp: PathBuf,
    quotas: PathBuf,
    view: View,
    pub(crate) deadlines: Deadlines,
    connection_limit: ConnectionLimit,
    /// `None` if the agent does not run as root.
    users: Option<UserIds>,
    pids_limit: u64,
}

impl Sandboxes {
    /// Checks what can be checked without starting a sandbox. Errors name the remedy.
    pub(crate) fn new(options: &SandboxOptions, layout: &Layout) -> io::Result<Self> {
        let bwrap = find("bwrap", "bubblewrap")?;
        let slirp = find("slirp4netns", "slirp4netns")?;
        if let Err(error) = OpenOptions::new().read(true).write(true).open(TUN) {
            return Err(io::Error::other(format!(
                "cannot open {TUN}: {error}; load the kernel module tun, and give the device its usual mode 0666"
            )));
        }
        let secrets = [&options.secrets[..], &[layout.data().to_owned(), layout.homes()]].concat();
        let users = rustix::process::geteuid().is_root().then_some(options.users);
        if users.is_some() {
            layout.claim_assigned_ids()?;
        }
        Ok(Self {
            bwrap,
            slirp,
            quotas: layout.data().join("quotas"),
            view: View::new(&options.shared, &secrets)?,
            deadlines: Deadlines::create(layout.data().join("deadlines"))?,
            connection_limit: options.connection_limit,
            users,
            pids_limit: options.pids_limit,
        })
    }

    /// Returns true if sandboxes see this file of the machine.
    pub(crate) fn see(&self, file: &Path) -> bool {
        self.view.has_file(file)
    }

    /// Returns the Unix user for the sessions of a home folder's owner.
    pub(crate) fn user(&self, layout: &Layout, owner: &str) -> io::Result<User> {
        match self.users {
            Some(ids) => layout.user_id(ids, owner).map(User::Assigned),
            None => Ok(self.unassigned_user()),
        }
    }

    /// Returns a user that no session of an agent with root can exhaust or disturb.
    pub(crate) fn unassigned_user(&self) -> User {
        match self.users {
            Some(ids) => User::Assigned(ids.reserved()),
            None => User::Mapped(rustix::process::geteuid().as_raw()),
        }
    }

    pub(crate) fn plan(&self, regent: &Path, home: PathBuf, user: User) -> io::Result<Plan> {
        Ok(Plan {
            bwrap: self.bwrap.clone(),
            slirp: self.slirp.clone(),
            regent: regent.to_owned(),
            home,
            deadlines: self.deadlines.folder().to_owned(),
            quotas: self.quotas.clone(),
            connection_limit: self.connection_limit,
            machine_name: std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default(),
            closed_networks: regent_linux::firewall::closed_networks()?,
            view: self.view.current(),
            user,
            pids_limit: self.pids_limit,
        })
    }
}

fn find(program: &str, package: &str) -> io::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| crate::enter::DEFAULT_PATH.into());
    let mut candidates = std::env::split_paths(&path).map(|folder| folder.join(program));
    let found = candidates.find(|path| path.is_absolute() && path.is_file());
    found.ok_or_else(|| io::Error::other(format!("{program} is not in PATH; install the package {package}")))
}
