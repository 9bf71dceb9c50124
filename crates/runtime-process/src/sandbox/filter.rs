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

/// Numbers of one system call.
#[derive(Clone, Copy)]
struct Call {
    native: libc::c_long,
    /// Number from `asm/unistd_32.h`.
    i386: libc::c_long,
}

impl Call {
    const fn new(native: libc::c_long, i386: libc::c_long) -> Self {
        Self { native, i386 }
    }
}

/// Calls to reject. A call is rejected if one of its rules matches, and always if it has no rules.
type Rules = Vec<(Call, Vec<SeccompRule>)>;

/// Calls that fail with `EPERM`.
const FORBIDDEN: [Call; 7] = [
    Call::new(libc::SYS_add_key, 286),
    Call::new(libc::SYS_keyctl, 288),
    Call::new(libc::SYS_request_key, 287),
    Call::new(libc::SYS_bpf, 357),
    Call::new(libc::SYS_perf_event_open, 336),
    Call::new(libc::SYS_syslog, 103),
    Call::new(libc::SYS_userfaultfd, 374),
];
/// Calls that fail with `ENOSYS`, so that programs use others.
const MISSING: [Call; 3] = [
    // A filter cannot read their arguments.
    Call::new(libc::SYS_clone3, 435),
    Call::new(libc::SYS_io_uring_setup, 425),
    // One call can take all of `fs.aio-max-nr`, which the whole machine shares.
    Call::new(libc::SYS_io_setup, 245),
];
/// Number of `socketcall` on i386.
const SOCKETCALL: libc::c_long = 102;
/// Operations `socket` and `socketpair` of `socketcall`. They fail with `ENOSYS`, because a filter cannot read their family.
const SOCKETCALL_CREATIONS: [libc::c_int; 2] = [1, 8];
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
    let new_user_namespace = SeccompRule::new(vec![first_argument(flag, libc::CLONE_NEWUSER)?])?;
    let other_family = FAMILIES.map(|family| first_argument(SeccompCmpOp::Ne, family));
    let other_family = SeccompRule::new(other_family.into_iter().collect::<Result<_, _>>()?)?;
    let always = |calls: &[Call]| calls.iter().map(|call| (*call, Vec::new())).collect::<Rules>();
    let first_argument_is = |value| SeccompRule::new(vec![first_argument(SeccompCmpOp::Eq, value)?]);

    let mut forbidden = always(&FORBIDDEN);
    forbidden.extend([
        (Call::new(libc::SYS_clone, 120), vec![new_user_namespace.clone()]),
        (Call::new(libc::SYS_unshare, 310), vec![new_user_namespace]),
        (Call::new(libc::SYS_socket, 359), vec![other_family.clone()]),
        (Call::new(libc::SYS_socketpair, 360), vec![other_family]),
        // Programs could lower the limits of process 1, which has their user id and must go on serving the agent.
        (Call::new(libc::SYS_prlimit64, 340), vec![first_argument_is(1)?]),
    ]);

    // A `SeccompFilter` has one action for all its rules, so each error number needs a filter of its own.
    for (calls, errno) in [(forbidden, libc::EPERM), (always(&MISSING), libc::ENOSYS)] {
        let mut native = BTreeMap::new();
        let mut i386 = BTreeMap::new();
        for (call, conditions) in calls {
            native.insert(call.native, conditions.clone());
            native.insert(call.native | X32, conditions.clone());
            i386.insert(call.i386, conditions);
        }
        if errno == libc::ENOSYS {
            i386.insert(
                SOCKETCALL,
                SOCKETCALL_CREATIONS
                    .into_iter()
                    .map(first_argument_is)
                    .collect::<Result<_, _>>()?,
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
    const LOAD_WORD: u16 = 0x20;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const JUMP: u16 = 0x05;
    /// Offset of `arch` in `seccomp_data`.
    const ARCH_OFFSET: u32 = 4;

    // The second program was compiled for this machine, so patch its check of the architecture. Only x86-64 runs i386 code.
    let Some(check) = i386.iter_mut().find(|instruction| instruction.k == X86_64) else {
        return native;
    };
    check.k = I386;

    let length = u32::try_from(native.len()).expect("a filter has at most 4096 instructions");
    // A call of i386 jumps over the native program. Any other call skips that jump (`jf: 1`).
    let dispatch = vec![
        sock_filter {
            code: LOAD_WORD,
            jt: 0,
            jf: 0,
            k: ARCH_OFFSET,
        },
        sock_filter {
            code: JUMP_IF_EQUAL,
            jt: 0,
            jf: 1,
            k: I386,
        },
        sock_filter {
            code: JUMP,
            jt: 0,
            jf: 0,
            k: length,
        },
    ];
    [dispatch, native, i386].concat()
}
