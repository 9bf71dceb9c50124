//! The web console in a real browser, against real nodes.
//!
//! Each test starts a cluster and runs a script that uses the console with Playwright, as a person would. A failing script
//! leaves a screenshot in `target/tmp`. `tests/suite console` installs the programs and runs the tests.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "all of it is a test")]

use std::path::Path;
use std::process::{Command, Stdio};

use regent_harness::{Dev, lacks, on_path};

/// Programs that the scripts need.
const PROGRAMS: [&str; 4] = ["node", "chromium", "Xtigervnc", "xterm"];

#[test]
#[ignore = "needs a browser: tests/suite console"]
fn user_works_on_while_a_node_fails() {
    run("user.mjs", &["--nodes", "3"]);
}

#[test]
#[ignore = "needs a browser: tests/suite console"]
fn operator_sees_the_cluster_in_one_look() {
    run("operator.mjs", &["--nodes", "3"]);
}

#[test]
#[ignore = "needs a browser: tests/suite console"]
fn ten_thousand_sessions_are_listed() {
    run("many.mjs", &["--nodes", "1"]);
}

/// Runs a script with a new cluster. Panics with its output if it fails.
fn run(script: &str, flags: &[&str]) {
    if PROGRAMS.iter().any(|program| lacks(program, on_path(program))) {
        return;
    }
    let dev = Dev::start_with(flags);
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new("node")
        .arg(root.join("tests/console").join(script))
        .env("REGENT_DEV", dev.path())
        .env("REGENT_TEST_SCREENSHOTS", env!("CARGO_TARGET_TMPDIR"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    eprintln!("{text}");
    assert!(output.status.success(), "{script} failed: {text}");
}
