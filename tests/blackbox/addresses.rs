//! No setting sends a credential in plain text because its address is empty or has no scheme.
//!
//! `0.0.0.0` stands for another machine: it is no loopback address, but Linux connects it to a listener on loopback.
//! Unit tests cover proxies, collectors of traces, and the addresses that nodes advertise and clients learn.

use std::process::{Command, Stdio};

use regent_harness::tls::{Cluster, text};
use regent_harness::{Dev, regent_command, until};
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use crate::hold_process::wait_for_exit;

/// First byte of a TLS connection.
const HANDSHAKE: u8 = 0x16;

/// Command lines that send a credential to `ADDRESS`, after their variables. Each also gets a CA.
const PLACES: [&str; 12] = [
    "login ada --password-file secret --url=ADDRESS",
    "REGENT_URL=ADDRESS login ada --password-file secret",
    "REGENT_TOKEN=t session list --url=ADDRESS",
    "REGENT_TOKEN=t REGENT_URL=ADDRESS session list",
    "REGENT_TOKEN=t session exec s --url=ADDRESS -- true",
    "REGENT_TOKEN=t lease hold l --url=ADDRESS -- true",
    "session list --context stored",
    "agent run --agent-id a --data agent --isolation none --token-file secret --servers=ADDRESS",
    "agent run --agent-id a --data agent --isolation none --join-token-file secret --servers=ADDRESS",
    "REGENT_SERVERS=ADDRESS agent run --agent-id a --data agent --isolation none --token-file secret",
    "server --node-id 1 --data node --http 127.0.0.1:1 --peer 127.0.0.1:2 --join-token-file secret --join=ADDRESS",
    "REGENT_JOIN=ADDRESS server --node-id 1 --data node --http 127.0.0.1:1 --peer 127.0.0.1:2 --join-token-file secret",
];

/// Regression: `login --url node-1:8000 --ca-file ca.pem` sent the password in plain text.
#[tokio::test]
async fn address_without_a_scheme_means_tls() {
    let files = files();
    for place in PLACES {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("0.0.0.0:{}", listener.local_addr().unwrap().port());
        let mut process = command(&files, place, &address).spawn().unwrap();
        let first_byte = tokio::select! {
            accepted = listener.accept() => accepted.unwrap().0.read_u8().await.ok(),
            _ = until("a connection", || process.try_wait().unwrap()) => None,
        };
        let _ = process.kill();
        let errors = text(&process.wait_with_output().unwrap().stderr);
        assert_eq!(first_byte, Some(HANDSHAKE), "{place}: {errors}");
    }
}

#[tokio::test]
async fn empty_address_and_plain_text_beside_a_ca_are_refused() {
    let files = files();
    for place in PLACES {
        for (address, reason) in [("http://0.0.0.0:1", "plain text"), (",", "URL")] {
            let mut process = command(&files, place, address).spawn().unwrap();
            let status = wait_for_exit(&mut process).await;
            let errors = text(&process.wait_with_output().unwrap().stderr);
            assert!(
                !status.success() && errors.contains(reason),
                "{place} with {address}: {errors}"
            );
        }
    }
}

/// Identity providers and browsers compare these URLs as text, so they are not completed.
#[tokio::test]
#[ignore = "variation"]
async fn urls_in_records_need_a_scheme() {
    let dev = Dev::single();
    let api = dev.api(0);
    for address in ["", "0.0.0.0:1"] {
        let acme = json!({ "directory": address, "email": "a@example.org", "dnsDelay": "0s" });
        let local = "https://localhost:1";
        for (path, body, field) in [
            (
                "identity-providers/p",
                json!({ "issuer": address, "clientId": "c", "userClaim": "sub", "rules": [] }),
                "issuer",
            ),
            (
                "identity-providers/p",
                json!({ "issuer": local, "clientId": "c", "userClaim": "sub", "rules": [], "jwksUrl": address }),
                "jwksUrl",
            ),
            (
                "cluster/browser-access",
                json!({ "consoleUrl": "https://c.test:1", "sessionDomain": "s.test", "source": "acme", "acme": acme }),
                "acme.directory",
            ),
            (
                "cluster/browser-access",
                json!({ "consoleUrl": address, "sessionDomain": "s.test", "source": "external" }),
                "console",
            ),
        ] {
            let problem = api.put(path, body).await.ok(400).to_string();
            assert!(
                problem.contains(field) && (address.is_empty() || problem.contains("https")),
                "{address}: {problem}"
            );
        }
    }
}

/// Returns a folder with certificates and a secret.
fn files() -> Cluster {
    let files = Cluster::new(1);
    files.write_secret("secret", "a-secret-that-is-long-enough-for-all");
    files
}

fn command(files: &Cluster, place: &str, address: &str) -> Command {
    let ca = files.trust().ca.unwrap();
    let login = json!({ "user": "ada", "token": "t", "expiresAt": "2999-01-01T00:00:00Z" });
    let urls: Vec<_> = address.split(',').collect();
    let stored = json!({ "contexts": { "stored": { "urls": urls, "login": login } } });
    std::fs::create_dir_all(files.file("regent")).unwrap();
    std::fs::set_permissions(
        files.file("regent"),
        std::os::unix::fs::PermissionsExt::from_mode(0o700),
    )
    .unwrap();
    files.write_secret("regent/contexts.json", &stored.to_string());

    let line = place.replace("ADDRESS", address);
    let is_variable = |word: &&str| word.starts_with("REGENT_");
    let variables = line.split(' ').take_while(is_variable);
    let mut command = regent_command();
    command
        .args(line.split(' ').skip_while(is_variable))
        .envs(variables.filter_map(|variable| variable.split_once('=')))
        .env("XDG_CONFIG_HOME", files.file(""))
        .env("NO_PROXY", "0.0.0.0")
        .current_dir(files.file(""))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    if place.contains("server ") {
        command.args(files.tls_flags(0));
    } else {
        command.env("REGENT_CA_FILE", ca);
    }
    command
}
