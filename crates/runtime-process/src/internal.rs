//! Small programs that the process runtime starts as `regent internal NAME`.
//!
//! They run before the command line is parsed and without a tokio runtime, because each session has up to three of them.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use crate::{demo, enter, guard, private_port, probe, sandbox, saves, shim, trash};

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
        ("internal", "enter", [mode, home, cwd, program, arguments @ ..]) => {
            enter::main(mode, Path::new(home), cwd, program, arguments)
        }
        ("internal", "guard", [place, folder, token, permit, program, arguments @ ..]) => guard::main(
            place.to_str()?,
            Path::new(folder),
            token.to_str()?,
            Path::new(permit),
            program,
            arguments,
        ),
        ("internal", "empty", [folder]) => trash::main(Path::new(folder)),
        ("internal", "confine", [user, niceness, home]) => {
            let user = if user == "none" {
                None
            } else {
                Some(user.to_str()?.parse().ok()?)
            };
            saves::confine_main(user, niceness.to_str()?.parse().ok()?, Path::new(home))
        }
        ("internal", "freeze", [data, session, start]) => saves::freeze_main(
            Path::new(data),
            &session.to_str()?.parse().ok()?,
            start.to_str()?.parse().ok()?,
        ),
        ("internal", "private-port", [port, socket]) => {
            private_port::main(port.to_str()?.parse().ok()?, Path::new(socket))
        }
        ("internal", "demo", []) => demo::demo_main(),
        ("internal", "probe", []) => probe::main(),
        _ => return None,
    })
}
