//! System calls that programs in a sandbox cannot make.
//!
//! Most dangerous calls already fail without capabilities. The filter closes the rest: ways to gain capabilities in a new
//! user namespace, parts of the kernel that namespaces do not separate, and frequent sources of kernel vulnerabilities.

use std::collections::BTreeMap;
use std::io;

use nix::libc;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

/// Calls that fail with `EPERM`.
const FORBIDDEN: [libc::c_long; 7] = [
    libc::SYS_add_key,
    libc::SYS_keyctl,
    libc::SYS_request_key,
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_syslog,
    libc::SYS_userfaultfd,
];
/// Calls that fail with `ENOSYS`, so that programs use older ones. A filter cannot read their arguments.
const MISSING: [libc::c_long; 2] = [libc::SYS_clone3, libc::SYS_io_uring_setup];
/// Permitted kinds of sockets. Others, such as `AF_VSOCK`, can leave the network namespace.
const FAMILIES: [libc::c_int; 4] = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK];
/// Bit that selects the x32 variant of a call on x86-64.
const X32: i64 = 0x4000_0000;

/// Installs the filter for this process and its descendants. Also forbids gaining privileges through `execve`.
pub(crate) fn install() -> io::Result<()> {
    try_install().map_err(io::Error::other)
}

fn try_install() -> Result<(), seccompiler::Error> {
    let first_argument = |operator, value: libc::c_int| {
        SeccompCondition::new(0, SeccompCmpArgLen::Dword, operator, value.unsigned_abs().into())
    };
    let flag = SeccompCmpOp::MaskedEq(libc::CLONE_NEWUSER.unsigned_abs().into());
    let new_user = SeccompRule::new(vec![first_argument(flag, libc::CLONE_NEWUSER)?])?;
    let other_family = FAMILIES.map(|family| first_argument(SeccompCmpOp::Ne, family));
    let other_family = SeccompRule::new(other_family.into_iter().collect::<Result<_, _>>()?)?;
    let always = |calls: &[libc::c_long]| calls.iter().map(|call| (*call, Vec::new())).collect::<Vec<_>>();
    let mut forbidden = always(&FORBIDDEN);
    forbidden.extend([libc::SYS_clone, libc::SYS_unshare].map(|call| (call, vec![new_user.clone()])));
    forbidden.extend([libc::SYS_socket, libc::SYS_socketpair].map(|call| (call, vec![other_family.clone()])));
    // Process 1 has the same user id, and needs its limits to serve the agent.
    let first_process = SeccompRule::new(vec![first_argument(SeccompCmpOp::Eq, 1)?])?;
    forbidden.push((libc::SYS_prlimit64, vec![first_process]));
    for (calls, errno) in [(forbidden, libc::EPERM), (always(&MISSING), libc::ENOSYS)] {
        let mut rules = BTreeMap::new();
        for (call, conditions) in calls {
            rules.insert(call | X32, conditions.clone());
            rules.insert(call, conditions);
        }
        let action = SeccompAction::Errno(errno.unsigned_abs());
        let filter = SeccompFilter::new(
            rules,
            SeccompAction::Allow,
            action,
            std::env::consts::ARCH.try_into()?,
        )?;
        seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?;
    }
    Ok(())
}
