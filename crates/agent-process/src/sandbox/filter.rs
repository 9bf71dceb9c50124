//! System calls that programs in a sandbox cannot make.
//!
//! Most dangerous calls already fail without capabilities. The filter closes the rest: ways to gain capabilities in a new
//! user namespace, parts of the kernel that namespaces do not separate, and frequent sources of kernel vulnerabilities.
//!
//! On x86-64, 32-bit programs have the same rules. Calls of any other architecture kill the program.

use std::collections::BTreeMap;
use std::io;

use nix::libc;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    sock_filter,
};

/// Number of a system call on this architecture, and on i386 (`asm/unistd_32.h`).
type Call = (libc::c_long, libc::c_long);
type Rules = Vec<(Call, Vec<SeccompRule>)>;

/// Calls that fail with `EPERM`.
const FORBIDDEN: [Call; 7] = [
    (libc::SYS_add_key, 286),
    (libc::SYS_keyctl, 288),
    (libc::SYS_request_key, 287),
    (libc::SYS_bpf, 357),
    (libc::SYS_perf_event_open, 336),
    (libc::SYS_syslog, 103),
    (libc::SYS_userfaultfd, 374),
];
/// Calls that fail with `ENOSYS`, so that programs use others.
const MISSING: [Call; 3] = [
    // A filter cannot read their arguments.
    (libc::SYS_clone3, 435),
    (libc::SYS_io_uring_setup, 425),
    // One call can take all of `fs.aio-max-nr`, which the whole machine shares.
    (libc::SYS_io_setup, 245),
];
/// `socketcall` of i386, and its operations that create sockets. A filter cannot read their family.
const SOCKETCALL: (libc::c_long, [libc::c_int; 2]) = (102, [1, 8]);
/// Permitted kinds of sockets. Others, such as `AF_VSOCK`, can leave the network namespace.
const FAMILIES: [libc::c_int; 4] = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK];
/// Bit that selects the x32 variant of a call on x86-64.
const X32: i64 = 0x4000_0000;
/// Ids of architectures, from `linux/audit.h`.
const X86_64: u32 = 0xc000_003e;
const I386: u32 = 0x4000_0003;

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
    let always = |calls: &[Call]| calls.iter().map(|call| (*call, Vec::new())).collect::<Rules>();
    let equal = |value| SeccompRule::new(vec![first_argument(SeccompCmpOp::Eq, value)?]);
    let mut forbidden = always(&FORBIDDEN);
    forbidden.extend([
        ((libc::SYS_clone, 120), vec![new_user.clone()]),
        ((libc::SYS_unshare, 310), vec![new_user]),
        ((libc::SYS_socket, 359), vec![other_family.clone()]),
        ((libc::SYS_socketpair, 360), vec![other_family]),
        // Process 1 has the same user id, and needs its limits to serve the agent.
        ((libc::SYS_prlimit64, 340), vec![equal(1)?]),
    ]);
    for (calls, errno) in [(forbidden, libc::EPERM), (always(&MISSING), libc::ENOSYS)] {
        let mut native = BTreeMap::new();
        let mut i386 = BTreeMap::new();
        for ((call, of_i386), conditions) in calls {
            native.extend([call, call | X32].map(|call| (call, conditions.clone())));
            i386.insert(of_i386, conditions);
        }
        if errno == libc::ENOSYS {
            i386.insert(
                SOCKETCALL.0,
                SOCKETCALL.1.into_iter().map(equal).collect::<Result<_, _>>()?,
            );
        }
        let compile = |rules| {
            let action = SeccompAction::Errno(errno.unsigned_abs());
            let architecture = std::env::consts::ARCH.try_into()?;
            BpfProgram::try_from(SeccompFilter::new(
                rules,
                SeccompAction::Allow,
                action,
                architecture,
            )?)
        };
        seccompiler::apply_filter(&with_i386(compile(native)?, compile(i386)?))?;
    }
    Ok(())
}

/// Joins two programs, so that the second one judges the calls of i386. seccompiler does not know that architecture.
fn with_i386(native: BpfProgram, mut i386: BpfProgram) -> BpfProgram {
    let Some(check) = i386.iter_mut().find(|instruction| instruction.k == X86_64) else {
        return native;
    };
    check.k = I386;
    let length = u32::try_from(native.len()).expect("a filter has at most 4096 instructions");
    // Loads `seccomp_data.arch`, compares it, and jumps over the native program if it is equal.
    let choice = [(0x20, 0, 4), (0x15, 1, I386), (0x05, 0, length)];
    [
        choice
            .map(|(code, jf, k)| sock_filter { code, jt: 0, jf, k })
            .into(),
        native,
        i386,
    ]
    .concat()
}
