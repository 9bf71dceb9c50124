//! The program `regent` for macOS and Windows, without nodes and agents.

use std::process::ExitCode;

use regent_cli::output;

/// Stack of the main thread on Linux. Windows gives it only 1 MiB.
const STACK_BYTES: usize = 8 << 20;

fn main() -> std::io::Result<ExitCode> {
    regent_panics::exit_on_panic(|panic| output::note_lines(&panic.to_string()), |_| {});
    let thread = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(|| regent_cli::main(regent_cli::tree, |_, _| None))?;
    Ok(thread.join().expect("a panic ends the process"))
}
