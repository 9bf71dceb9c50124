//! The web console in a real browser, against real nodes.
//!
//! Each test starts a cluster and runs a script that uses the console with Playwright, as a person would. A failing script
//! leaves a screenshot in `target/tmp`. `tests/suites/run.sh console` installs the programs and runs the tests.

use std::path::Path;
use std::process::{Command, Stdio};

use regent_harness::{Dev, eventually, free_address, regent, require_programs};

/// Programs that the scripts need.
const PROGRAMS: [&str; 7] = [
    "node",
    "openssl",
    "python3",
    "chromium",
    "Xtigervnc",
    "xterm",
    "pgbench",
];

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn user_works_on_while_a_node_fails() {
    run("user.mjs", &["--nodes", "3"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn page_leaves_a_silent_node() {
    run("silent_node.mjs", &["--nodes", "3"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn templates_and_sessions_are_managed_in_the_page() {
    run("everyday.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn homes_are_used_again_and_assigned() {
    run("homes.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn operator_sees_the_cluster_in_one_look() {
    run("operator.mjs", &["--nodes", "3"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn ten_thousand_sessions_are_listed() {
    run("many.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn bookmarks_work_and_pages_gain_nothing_from_visitors() {
    run("visitor.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn long_names_fit_on_all_screens() {
    run("widths.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn actions_do_what_their_dialogs_say_on_a_phone() {
    run("operations.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn actions_happen_once_and_hit_what_was_shown() {
    run("actions.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn leaving_unsaved_work_asks_first() {
    run("leaving.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn files_are_managed_in_the_page() {
    run("files.mjs", &["--nodes", "1", "--agents", "2"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn editor_and_terminal_open_after_their_node_died() {
    run("dead_node.mjs", &["--nodes", "3"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn pages_of_a_large_fleet_load_only_what_they_show() {
    run("large_fleet.mjs", &["--nodes", "1"]);
}

#[test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
fn open_pages_equal_a_fresh_load() {
    require_programs(&PROGRAMS);
    for condition in ["none", "killed", "frozen", "no-quorum", "proxy"] {
        run_on(&Dev::start(), "current.mjs", &[("CONDITION", condition)]);
    }
}

#[tokio::test]
#[ignore = "needs a browser: tests/suites/run.sh console"]
async fn sign_in_through_a_provider_survives_its_node() {
    require_programs(&PROGRAMS);
    // The script serves a load balancer at this address.
    let (mut dev, url) = (Dev::start(), format!("http://{}", free_address()));
    for node in 0..dev.file.nodes.len() {
        dev.kill_node(node);
        dev.file.nodes[node].command.push(format!("--console-url={url}"));
        dev.restart_node(node);
    }
    for node in 0..dev.file.nodes.len() {
        eventually("the restarted node to answer", || async {
            dev.client_of(node).me().await.ok()
        })
        .await;
    }
    let pid = dev.file.nodes[0].pid.to_string();
    let env = [("CONSOLE_URL", &*url), ("FIRST_NODE_PID", &pid)];
    run_on(&dev, "sign_in.mjs", &env);
}

/// Runs a script with a new cluster.
fn run(script: &str, flags: &[&str]) {
    require_programs(&PROGRAMS);
    run_on(&Dev::start_with(flags), script, &[]);
}

/// Runs a script. Panics with its output if it fails.
fn run_on(dev: &Dev, script: &str, env: &[(&str, &str)]) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new("node")
        .arg(root.join("tests/suites/console").join(script))
        .env("REGENT_DEV", dev.path())
        .env("PROGRAM", regent())
        .envs(env.iter().copied())
        .env("REGENT_TEST_SCREENSHOTS", env!("CARGO_TARGET_TMPDIR"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    eprintln!("{text}");
    assert!(output.status.success(), "{script} failed: {text}");
}
