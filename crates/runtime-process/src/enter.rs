//! Last step between the parent of a session and one of its programs: `regent internal enter MODE HOME CWD PROGRAM ARGUMENTS`.
//!
//! Some settings can only be made in the new process. Invariant: the user's environment takes effect only afterwards.
//! Variables such as `LD_PRELOAD` would run the user's code too early, so the parent passes all of them with a prefix.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use regent_runtime::exec::{CANNOT_EXECUTE, NOT_FOUND, TERM};
use regent_types::stream::ExecRequest;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit};
use serde::{Deserialize, Serialize};

use crate::channel::{self, Failure, Reply};

/// Prefix of the variables that are meant for the program.
const PREFIX: &str = "_";
/// Maximum number of open files of a program.
const MAX_OPEN_FILES: u64 = 65_536;
/// Makes the kernel kill programs before their parent and the agent if memory runs out.
const OOM_SCORE: &str = "500";

/// Meaning of a program's standard input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Channel that receives the failure of the start. The main program then reads from `/dev/null`.
    Main,
    /// Terminal that becomes the controlling one.
    Terminal,
    /// Plain input.
    Pipes,
}

impl Mode {
    fn as_str(self) -> &'static str {
        match self {
            Self::Main => "main",
            Self::Terminal => "terminal",
            Self::Pipes => "pipes",
        }
    }
}

/// Returns the command that starts a program in the environment of a session.
pub(crate) fn command(session: &Program, mode: Mode, request: &ExecRequest) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("regent")
        .args(["internal", "enter", mode.as_str()])
        .arg(&session.home)
        .arg(request.cwd.as_deref().unwrap_or_default())
        .args(&request.command)
        .env_clear();
    let prefixed = |(name, value): (&String, &String)| (format!("{PREFIX}{name}"), value.clone());
    command.envs(session.env.iter().map(prefixed));
    if mode == Mode::Terminal {
        command.env(format!("{PREFIX}TERM"), TERM);
    }
    command.envs(request.env.iter().map(prefixed));
    command
}

/// Main function of `regent internal enter`. `cwd` may be empty. Returns only if the program cannot be executed.
pub(crate) fn main(
    mode: &OsStr,
    home: &Path,
    cwd: &OsStr,
    program: &OsStr,
    arguments: &[OsString],
) -> ExitCode {
    let is_main = mode == Mode::Main.as_str();
    // The copy is closed when the program starts.
    let parent = is_main.then(|| io::stdin().as_fd().try_clone_to_owned());
    let variable = |name: &str| std::env::var_os(format!("{PREFIX}{name}")).unwrap_or_default();
    let mut command = Command::new(program);
    command.args(arguments).env_clear();
    for (name, value) in std::env::vars_os() {
        command.env(OsStr::from_bytes(&name.as_bytes()[PREFIX.len()..]), value);
    }
    if is_main {
        command.stdin(Stdio::null());
    }
    // As after a login, the user can still repair a home folder that is closed or missing.
    let _ = std::env::set_current_dir(home);
    if !cwd.is_empty()
        && let Err(error) = std::env::set_current_dir(home.join(cwd))
    {
        let message = format!("regent: cannot change to {}: {error}\n", cwd.display());
        // Fails only if the reader has ended.
        let _ = io::stderr().write_all(message.as_bytes());
        return ExitCode::from(CANNOT_EXECUTE);
    }
    let error = match prepare(mode == Mode::Terminal.as_str()) {
        Ok(()) => command.exec(),
        Err(error) => error,
    };
    // If the user cannot read a folder of `PATH`, the kernel reports a missing permission for a missing program.
    let is_missing = error.kind() == io::ErrorKind::NotFound
        || (!program.as_bytes().contains(&b'/')
            && !std::env::split_paths(&variable("PATH")).any(|folder| folder.join(program).exists()));
    let (code, reason) = if is_missing {
        (NOT_FOUND, format!("{}: not found", program.display()))
    } else {
        (
            CANNOT_EXECUTE,
            format!("cannot execute {}: {error}", program.display()),
        )
    };
    let shortages = [
        Errno::AGAIN,
        Errno::NOMEM,
        Errno::MFILE,
        Errno::NFILE,
        Errno::TXTBSY,
        Errno::IO,
    ];
    let permanent = !Errno::from_io_error(&error).is_some_and(|errno| shortages.contains(&errno));
    // Both fail only if the reader has ended.
    let _ = match parent {
        Some(Ok(parent)) => channel::send(parent, &Reply::Failed(Failure { reason, permanent }), &[]),
        _ => io::stderr().write_all(format!("regent: {reason}\n").as_bytes()),
    };
    ExitCode::from(code)
}

fn prepare(has_terminal: bool) -> io::Result<()> {
    nix::unistd::setsid()?;
    if has_terminal {
        rustix::process::ioctl_tiocsctty(io::stdin())?;
    }
    // Fails if the agent has a higher score and may not lower it.
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    // The kernel counts descriptors in transit per Unix user, and compares them with the sender's limit. With half of the
    // agent's limit, programs leave some to the agent, a shim or a parent. A hostile one can trace this process and skip the call.
    let inherited = rustix::process::getrlimit(Resource::Nofile).maximum;
    let limit = Some(MAX_OPEN_FILES.min(inherited.unwrap_or(u64::MAX) / 2));
    Ok(rustix::process::setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit,
            maximum: limit,
        },
    )?)
}

/// Main program of a session, and the environment of all its programs. Paths are those that the session sees.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Program {
    /// Program and its arguments.
    pub(crate) command: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) home: PathBuf,
}

/// `PATH` of sessions if the agent itself has none.
pub(crate) const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the login shell of sessions.
pub(crate) fn default_shell() -> &'static str {
    if Path::new("/bin/bash").exists() {
        "/bin/bash"
    } else {
        "/bin/sh"
    }
}
