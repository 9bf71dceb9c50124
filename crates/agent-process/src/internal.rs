//! Small programs that the process runtime starts as `regent internal NAME`.
//!
//! They run before the command line is parsed and without a tokio runtime, because each session has up to two of them.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

use crate::{demo, parent, probe, sandbox, shim, trash};

/// Runs the program that the arguments of this process name. Returns `None` if they name none of this crate.
///
/// Call it first in `main`: some programs close all files except the standard ones.
pub fn run_internal() -> Option<ExitCode> {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let [internal, name, rest @ ..] = &arguments[..] else {
        return None;
    };
    Some(match (internal.to_str()?, name.to_str()?, rest) {
        ("internal", "shim", [folder]) => shim::main(Path::new(folder)),
        ("internal", "init", []) => sandbox::init::main(),
        ("internal", "login", [program, arguments @ ..]) => login(program, arguments),
        ("internal", "empty", [folder]) => trash::main(Path::new(folder)),
        ("internal", "demo", []) => demo::demo_main(),
        ("internal", "probe", []) => probe::main(),
        _ => return None,
    })
}

/// Makes standard input the controlling terminal of a new kernel session, and becomes the program.
#[expect(clippy::print_stderr, reason = "the user sees the output of this program")]
fn login(program: &OsString, arguments: &[OsString]) -> ExitCode {
    let error = match rustix::process::setsid().and_then(|_| rustix::process::ioctl_tiocsctty(io::stdin())) {
        Ok(()) => Command::new(program).args(arguments).exec(),
        Err(errno) => errno.into(),
    };
    let path = std::env::var("PATH").unwrap_or_default();
    let (code, message) = parent::explain(&program.to_string_lossy(), &error, &path);
    eprintln!("{message}");
    ExitCode::from(code)
}
