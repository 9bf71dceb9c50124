//! Sends requests that schemathesis generates from the OpenAPI document. No response may be a server error, except 503 for
//! a temporary condition.

use std::process::Command;

use regent_harness::{Dev, require_programs};

/// Examples per operation: enough to make each field invalid, and few enough to finish within a minute.
const EXAMPLES: &str = "15";
/// Fixed, so that failures can be reproduced.
const SEED: &str = "20";

/// Excluded paths with the reason.
const EXCLUDED: [(&str, &str); 5] = [
    ("/api/v1/events", "endless stream"),
    ("/api/v1/leases/{name}/watch", "endless stream"),
    ("/api/v1/agents/connect", "WebSocket"),
    ("/api/v1/cluster/members/{id}", "removes the tested node"),
    (
        "/api/v1/sessions/{name}/files",
        "the generator cannot make archives",
    ),
];

/// Paths that can revoke the token of the test. They are tested last.
const LAST: [&str; 3] = [
    "/api/v1/auth/logout",
    "/api/v1/tokens/{id}",
    "/api/v1/users/{name}",
];

#[tokio::test]
#[ignore = "needs schemathesis: tests/suites/run.sh openapi"]
async fn generated_requests_cause_no_server_error() {
    require_programs(&["schemathesis"]);
    let dev = Dev::single();
    let mut first: Vec<&str> = EXCLUDED
        .iter()
        .flat_map(|(path, _reason)| ["--exclude-path", *path])
        .collect();
    first.extend(LAST.iter().flat_map(|path| ["--exclude-path", *path]));
    run(&dev, &first).await;
    let cluster = dev.api(0).get("cluster").await.ok(200);
    assert!(cluster["leader"].is_number(), "{cluster}");
    let last: Vec<&str> = LAST.iter().flat_map(|path| ["--include-path", *path]).collect();
    run(&dev, &last).await;
    let log = std::fs::read_to_string(dev.path().join("node-1.log")).unwrap();
    assert!(!log.contains("panicked"), "the node panicked");
}

/// Runs schemathesis with these filters. Panics with its report on failure.
async fn run(dev: &Dev, filters: &[&str]) {
    let node = &dev.file.nodes[0].http;
    let mut command = Command::new("schemathesis");
    command
        .args(["run", &format!("{node}/openapi.json"), "--url", node])
        .args([
            "--header",
            &format!("Authorization: Bearer {}", dev.file.admin_token),
        ])
        .args(["--checks", "not_a_server_error"])
        .args(["--phases", "examples,coverage,fuzzing"])
        .args(["--max-examples", EXAMPLES, "--seed", SEED, "--workers", "1"])
        .args(["--request-timeout", "15", "--continue-on-failure"])
        // These checks concern the efficiency of the generator, not the API.
        .args(["--suppress-health-check", "all"])
        .args(["--no-color", "--generation-database", "none"])
        .args(filters)
        .current_dir(std::env::temp_dir());
    let output = tokio::task::spawn_blocking(move || command.output().unwrap());
    let output = output.await.unwrap();
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let tail = out.get(out.len().saturating_sub(8_000)..).unwrap_or(&out);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{tail}\n{err}");
}
