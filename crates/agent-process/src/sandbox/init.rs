//! First process of a sandbox. Completes the sandbox, drops all privileges, and then is the parent of the session.
//!
//! Standard input is a channel to the shim, and standard output is the session's log. Invariant: when the program starts,
//! this process has no more rights than the program, and no descriptor of a file outside of the sandbox.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitCode;

use nix::sched::CloneFlags;
use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;
use rustix::process::{DumpableBehavior, Gid, PidfdFlags, Resource, Rlimit, Signal, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets};

use super::plan::{Plan, User};
use super::view::MACHINE_ETC;
use super::{NAME_SERVER, filter, routes};
use crate::channel::{self, Failure, Reply, failed};
use crate::layout::LaunchRecord;
use crate::parent::Parent;

/// Options of the sandbox's terminals. The machine has a few thousand for all sandboxes.
const TERMINALS: &std::ffi::CStr = c"ptmxmode=0666,mode=620,max=128";
/// A sandbox of an agent without root gets this fraction of each quota that the kernel keeps per Unix user.
const QUOTA_DIVISOR: u64 = 8;

/// Main function of `regent internal init`.
pub(crate) fn main() -> ExitCode {
    let Err(failure) = run() else {
        return ExitCode::SUCCESS;
    };
    // Fails if the shim has ended.
    let _ = channel::send(io::stdin(), &Reply::Failed(failure), &[]);
    ExitCode::FAILURE
}

fn run() -> Result<(), Failure> {
    let shim = io::stdin();
    let (launch, plan, listener) = receive_launch().map_err(failed("cannot read the launch record"))?;
    // The shim now connects the network. That needs the namespaces that this process is in at the moment.
    channel::send(&shim, &Reply::Done, &[]).map_err(failed("cannot reach the shim"))?;
    complete(&launch, &plan).map_err(failed("cannot complete the sandbox"))?;
    let settings = protect_settings().map_err(failed("cannot protect the kernel's settings"))?;
    channel::receive::<Reply>(&shim).map_err(failed("cannot reach the shim"))?;
    drop_privileges(&plan, settings).map_err(failed("cannot drop the privileges of the sandbox"))?;

    let mut parent = Parent::new(&launch.program, Some(listener)).map_err(failed("cannot handle signals"))?;
    let program = parent.start_main(io::stdout().as_fd()).map_err(|mut failure| {
        if failure.permanent {
            failure.reason +=
                "; a sandbox sees only system folders and those that the agent shares with --process-share";
        }
        failure
    })?;
    let pidfd =
        rustix::process::pidfd_open(program, PidfdFlags::empty()).map_err(failed("cannot open a pidfd"))?;
    channel::send(&shim, &Reply::Done, &[pidfd.as_fd()]).map_err(failed("cannot reach the shim"))?;
    serve(&mut parent).map_err(failed("cannot serve the session"))
}

fn receive_launch() -> io::Result<(LaunchRecord, Plan, OwnedFd)> {
    let descriptors = channel::receive::<Reply>(io::stdin())?.descriptors;
    let [record, listener] = <[OwnedFd; 2]>::try_from(descriptors).map_err(|_| io::ErrorKind::InvalidData)?;
    let mut launch: LaunchRecord = serde_json::from_str(&io::read_to_string(File::from(record))?)?;
    let plan = launch.sandbox.take().ok_or(io::ErrorKind::InvalidData)?;
    Ok((launch, plan, listener))
}

/// Fills `/etc`, makes the root folder read-only, and lets programs listen on every port.
fn complete(launch: &LaunchRecord, plan: &Plan) -> io::Result<()> {
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let (User::Assigned(id) | User::Mapped(id)) = plan.user;
    let (name, home) = (&launch.spec.user, launch.program.home.display());
    let shell = crate::engine::launch::default_shell();
    let machine = |file: &str| fs::read_to_string(Path::new(MACHINE_ETC).join(file)).unwrap_or_default();
    let resolver = machine("resolv.conf");
    let searches = resolver
        .lines()
        .filter(|line| line.starts_with("search") || line.starts_with("options"));
    let searches = searches.collect::<Vec<_>>().join("\n");
    let files = [
        (
            "passwd",
            format!(
                "{name}:x:{id}:{id}:{name}:{home}:{shell}\nroot:x:0:0::/root:/bin/false\nnobody:x:65534:65534::/:/bin/false\n"
            ),
        ),
        ("group", format!("{name}:x:{id}:\nroot:x:0:\nnogroup:x:65534:\n")),
        ("hostname", format!("{}\n", launch.spec.session)),
        (
            "hosts",
            format!(
                "127.0.0.1 localhost\n127.0.0.1 {}\n{}",
                launch.spec.session,
                machine("hosts")
            ),
        ),
        ("resolv.conf", format!("nameserver {NAME_SERVER}\n{searches}\n")),
    ];
    for (file, content) in &files {
        fs::write(Path::new("/etc").join(file), content)?;
    }
    for entry in fs::read_dir(MACHINE_ETC)? {
        let entry = entry?;
        match std::os::unix::fs::symlink(entry.path(), Path::new("/etc").join(entry.file_name())) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    if let User::Assigned(id) = plan.user {
        // The user must be able to delete the folders that bwrap has created for mounts below `/tmp`.
        for folder in plan
            .view
            .parents()
            .filter(|folder| folder.starts_with("/tmp") || folder.starts_with("/var/tmp"))
        {
            // Fails for a folder inside of another mount, which is read-only.
            let _ = std::os::unix::fs::lchown(folder, Some(id), Some(id));
        }
    }
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount_remount("/", flags, "")?;
    rustix::mount::mount_remount("/dev/pts", MountFlags::NOSUID | MountFlags::NOEXEC, TERMINALS)?;
    routes::confine_loopback()?;
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
}

/// Makes `/proc/sys` read-only. Returns the writable folder below it.
fn protect_settings() -> io::Result<File> {
    let writable = File::open("/proc/sys")?;
    rustix::mount::mount_bind("/proc/sys", "/proc/sys")?;
    let flags =
        MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    rustix::mount::mount_remount("/proc/sys", flags, "")?;
    Ok(writable)
}

fn drop_privileges(plan: &Plan, settings: File) -> io::Result<()> {
    match plan.user {
        User::Assigned(id) => crate::users::become_user(Uid::from_raw(id), Gid::from_raw(id))?,
        User::Mapped(id) => {
            // A nested user namespace has no rights over the other namespaces, and counts its own processes.
            nix::sched::unshare(CloneFlags::CLONE_NEWUSER)?;
            fs::write("/proc/self/uid_map", format!("{id} 0 1"))?;
            fs::write("/proc/self/gid_map", format!("{id} 0 1"))?;
            share_quotas(&settings)?;
        }
    }
    drop(settings);
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, none)?;
    lower_limit(Resource::Nproc, |inherited| inherited.min(plan.pids_limit))?;
    // Programs have the same user id, and could otherwise trace this process or take its descriptors.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // A change of the user clears the signal that bwrap has set.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    filter::install()
}

/// Keeps one sandbox from using up the quotas of the Unix user that all sandboxes share.
fn share_quotas(settings: &File) -> io::Result<()> {
    for name in ["instances", "watches"] {
        let all = fs::read_to_string(format!("/proc/sys/fs/inotify/max_user_{name}"))?;
        let all: u64 = all.trim().parse().map_err(io::Error::other)?;
        let path = format!("user/max_inotify_{name}");
        let own = rustix::fs::openat(settings, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
        rustix::io::write(own, all.div_ceil(QUOTA_DIVISOR).to_string().as_bytes())?;
    }
    lower_limit(Resource::Sigpending, |all| all / QUOTA_DIVISOR)?;
    lower_limit(Resource::Msgqueue, |all| all / QUOTA_DIVISOR)
}

pub(crate) fn lower_limit(resource: Resource, lower: impl FnOnce(u64) -> u64) -> io::Result<()> {
    let limit = Some(lower(
        rustix::process::getrlimit(resource).maximum.unwrap_or(u64::MAX),
    ));
    Ok(rustix::process::setrlimit(
        resource,
        Rlimit {
            current: limit,
            maximum: limit,
        },
    )?)
}

/// Serves requests until all processes have ended, or the shim has. Reports the exit of the program to the shim.
fn serve(parent: &mut Parent<'_>) -> io::Result<()> {
    let shim = io::stdin();
    while parent.has_children {
        let [is_orphaned] = parent.wait([Some(shim.as_fd())], None)?;
        if is_orphaned {
            break;
        }
        if let Some(status) = parent.status.take() {
            channel::send(&shim, &Reply::Exited(status.into_raw()), &[])?;
        }
    }
    Ok(())
}
