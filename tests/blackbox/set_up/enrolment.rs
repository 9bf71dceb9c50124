//! `regent agent serve` with the long form of a join token, which needs a cluster with its own CA.

use std::os::unix::fs::PermissionsExt as _;

use regent_harness::tls::{run, text};
use regent_harness::{eventually_matches, until};
use regent_tls::JoinToken;

use super::{Machines, assert_fails};
use crate::agent_serve::write_action;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn agent_needs_only_its_join_token_and_follows_a_rotation() {
    let mut machines = Machines::init().await;
    write_action(&machines.cluster.file(""), "hello", "echo hello");
    let token = machines.as_root(0, "token create --join agent:web-* --label role=web");
    let serve = "agent serve web-1 --actions actions --join-token-file join --data web --lease-ttl 10s";

    // The token has one use, so the later exchange shows that the secret was not sent here.
    let mut foreign = JoinToken::decode(&token).unwrap();
    foreign.ca_hash[0] ^= 1;
    machines.cluster.write_secret("join", &foreign.encode());
    assert_fails(&run(&mut machines.command(serve)), "has another CA");
    machines.cluster.write_secret("join", &token);
    let plain = format!(
        "{serve} --url http://127.0.0.1:{}",
        machines.cluster.nodes[0].http
    );
    assert_fails(&run(&mut machines.command(&plain)), "is not an https URL");

    machines.cluster.spawn("web", machines.command(serve));
    let hello = "command send web-1 hello --wait";
    let read = async || text(&machines.try_as_root(0, hello).stdout);
    eventually_matches("the result", read, |result| result.contains("hello")).await;
    assert!(
        machines
            .as_root(0, "agent get web-1 -o yaml")
            .contains("role: web")
    );
    for name in ["token", "cluster-ca.pem", "cluster-urls"] {
        let file = machines.cluster.file("web").join(name).metadata().unwrap();
        assert_eq!(file.permissions().mode() & 0o777, 0o600, "{name}");
    }

    let first_ca = machines.cluster.read("web/cluster-ca.pem");
    machines.as_root(0, "cluster rotate-keys");
    let has_new_ca = || (machines.cluster.read("web/cluster-ca.pem") != first_ca).then_some(());
    until("the new CA", has_new_ca).await;
    machines.cluster.end("web");
    std::fs::remove_file(machines.cluster.file("join")).unwrap();
    machines.cluster.spawn("web", machines.command(serve));
    assert_eq!(machines.as_root(0, hello), r#""hello""#);
}
