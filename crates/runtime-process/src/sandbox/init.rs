//! First process of a sandbox. Completes the sandbox, drops all privileges, and then is the parent of the session.
//!
//! Standard input is a channel to the shim, and standard output is the session's log. Invariant: when the program starts,
//! this process has no more rights than the program, and no descriptor of a file outside of the sandbox.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitCode;

use nix::sched::CloneFlags;
use regent_linux::firewall::{self, Rule, Uplink};
use regent_types::template::Network;
use rustix::fs::Mode;
use rustix::mount::MountFlags;
use rustix::process::{DumpableBehavior, Gid, PidfdFlags, Resource, Rlimit, Signal, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets};

use super::etc::NameFiles;
use super::plan::{Plan, User};
use super::{GATEWAY, dns, etc, filter, limits};
use crate::channel::{self, Failure, Reply, failed};
use crate::layout::LaunchRecord;
use crate::parent::Parent;

/// Maximum number of open pseudo-terminals of a sandbox. A machine usually has 3,072 for all of them.
const MAX_TERMINALS: u16 = 64;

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
    let Handover {
        launch,
        plan,
        listener,
        names,
    } = receive_launch().map_err(failed("cannot read the launch record"))?;

    // After this reply, the shim connects the network. slirp4netns enters the namespaces of this process for that, so
    // `drop_privileges`, which may change the user namespace, has to wait for the shim's next message.
    let sockets = dns::listen().map_err(failed("cannot open the sockets for DNS"))?;
    let settings = File::open("/proc/sys").map_err(failed("cannot open the kernel's settings"))?;
    let sent: Vec<_> = sockets
        .iter()
        .map(OwnedFd::as_fd)
        .chain([settings.as_fd()])
        .collect();
    channel::send(&shim, &Reply::Done, &sent).map_err(failed("cannot reach the shim"))?;
    drop(sockets);
    drop(settings);

    // The netlink socket stays open, because closing it now can block for several milliseconds.
    let _netlink =
        filter_network(&launch, &plan).map_err(failed("cannot filter the network of the sandbox"))?;
    complete(&launch, &plan, names).map_err(failed("cannot complete the sandbox"))?;
    protect_settings().map_err(failed("cannot protect the kernel's settings"))?;

    // Wait until the network is up and this process is in the session's control groups.
    channel::receive::<Reply>(&shim).map_err(failed("cannot reach the shim"))?;
    limits::show(&launch).map_err(failed("cannot show the limits"))?;
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount_remount("/", flags, "").map_err(failed("cannot protect the root folder"))?;
    drop_privileges(&plan).map_err(failed("cannot drop the privileges of the sandbox"))?;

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

/// Contents of the shim's first message.
struct Handover {
    launch: LaunchRecord,
    plan: Plan,
    /// Socket on which the agent's requests arrive.
    listener: OwnedFd,
    names: NameFiles,
}

fn receive_launch() -> io::Result<Handover> {
    let descriptors = channel::receive::<Reply>(io::stdin())?.descriptors;
    let [record, listener, hosts, resolv_conf] =
        <[OwnedFd; 4]>::try_from(descriptors).map_err(|_| io::ErrorKind::InvalidData)?;
    let mut launch: LaunchRecord = serde_json::from_str(&io::read_to_string(File::from(record))?)?;
    let plan = launch.sandbox.take().ok_or(io::ErrorKind::InvalidData)?;
    Ok(Handover {
        launch,
        plan,
        listener,
        names: NameFiles { hosts, resolv_conf },
    })
}

/// Installs the packet filter. Every sandbox needs one, because slirp4netns passes on too much in both directions.
fn filter_network(launch: &LaunchRecord, plan: &Plan) -> io::Result<OwnedFd> {
    let uplink = Uplink::Slirp { gateway: GATEWAY };
    let allowed = &launch.spec.allowed_networks;
    let rules = match launch.spec.network {
        Network::Outbound | Network::None => return firewall::install(&[], None, uplink),
        Network::Restricted => firewall::allow_only(allowed),
        Network::Public => {
            let closed = plan.closed_networks.iter().copied().map(Rule::Reject);
            allowed.iter().copied().map(Rule::Allow).chain(closed).collect()
        }
    };
    firewall::install(&rules, Some(plan.connection_limit), uplink)
}

/// Seals the mounts, fills `/etc`, limits the terminals, and lets programs listen on every port.
fn complete(launch: &LaunchRecord, plan: &Plan, names: NameFiles) -> io::Result<()> {
    rustix::process::umask(Mode::from_raw_mode(0o022));
    raise_oom_score();
    plan.view.seal(&launch.spec.folders)?;
    etc::fill(launch, plan, names)?;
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
    let terminals = format!("ptmxmode=0666,mode=620,max={MAX_TERMINALS}");
    rustix::mount::mount_remount("/dev/pts", MountFlags::NOSUID | MountFlags::NOEXEC, terminals)?;
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
}

/// Makes the kernel kill this process and its descendants before the agent, if memory runs out.
pub(crate) fn raise_oom_score() {
    // Fails only if the agent has an even higher score, which is then inherited.
    let _ = fs::write(
        "/proc/self/oom_score_adj",
        regent_runtime::OOM_SCORE_ADJ.to_string(),
    );
}

/// Makes `/proc/sys` read-only.
fn protect_settings() -> io::Result<()> {
    rustix::mount::mount_bind("/proc/sys", "/proc/sys")?;
    let flags =
        MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    rustix::mount::mount_remount("/proc/sys", flags, "")?;
    Ok(())
}

fn drop_privileges(plan: &Plan) -> io::Result<()> {
    match plan.user {
        User::Assigned(id) => crate::users::become_user(Uid::from_raw(id), Gid::from_raw(id))?,
        User::Mapped(id) => {
            // A nested user namespace has no rights over the other namespaces.
            nix::sched::unshare(CloneFlags::CLONE_NEWUSER)?;
            fs::write("/proc/self/uid_map", format!("{id} 0 1"))?;
            fs::write("/proc/self/gid_map", format!("{id} 0 1"))?;
        }
    }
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

/// Sets the soft and the hard limit to the result of `lower`, which receives the current hard limit.
pub(crate) fn lower_limit(resource: Resource, lower: impl FnOnce(u64) -> u64) -> io::Result<()> {
    let inherited = rustix::process::getrlimit(resource).maximum.unwrap_or(u64::MAX);
    let limit = Some(lower(inherited));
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
