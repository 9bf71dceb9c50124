//! Faults of members and of the quorum.

use std::net::UdpSocket;
use std::time::Duration;

use regent_harness::strace::Tracer;
use regent_harness::{eventually, free_address, send};
use rustix::process::Signal;

use super::{follow, healthy, named, restart, single, start, wait_for_agent, words};
use crate::faults::cluster::FAKETIME;
use crate::homes::run;
use crate::membership::{add_node, join_command, join_token};
use crate::recovery::{flag, set};
use crate::saves::recovery::back_up;
use crate::saves::{on_host, wait_for};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn dead_node_fails_the_check_and_shows_in_metrics() {
    let mut dev = start(&[]).await;
    dev.kill_node(2);
    named(&dev.client_of(0), "node_unreachable", "to do: start the node").await;
    let check = dev
        .command_at(0, &["cluster", "status", "--check"])
        .output()
        .unwrap();
    assert_eq!(check.status.code(), Some(1));
    assert!(check.stdout.starts_with(b"error node_unreachable"), "{check:?}");
    assert_eq!(
        dev.api(0)
            .metric("regent_problems", r#"code="node_unreachable",severity="error""#)
            .await,
        1
    );
    dev.restart_node(2);
    healthy(&dev.client_of(0)).await;
    assert_eq!(run(&dev, "cluster status --check"), "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn frozen_node() {
    let dev = start(&[]).await;
    send(dev.file.nodes[2].pid, Signal::STOP);
    named(&dev.client(), "node_unreachable", "node 3").await;
    send(dev.file.nodes[2].pid, Signal::CONT);
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn lost_node_and_then_two_voters() {
    let mut dev = start(&[]).await;
    dev.kill_node(2);
    follow(
        &dev,
        &named(&dev.client(), "node_unreachable", "node 3").await,
        "cluster remove",
    );
    let token = follow(&dev, &named(&dev.client(), "two_voters", "").await, "cluster add");
    let folder = dev.path().join("new");
    add_node(&mut dev, 4, Some(&token), &folder);
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn lost_quorum() {
    let mut dev = start(&[]).await;
    dev.kill_node(1);
    dev.kill_node(2);
    named(&dev.client(), "no_quorum", "start the missing nodes").await;
    // The answer of the last node explains more than the refused connections.
    let (_, _, error) = dev.cli(&["session", "exec", "any", "--", "true"]);
    assert!(error.contains("quorum"), "{error}");
    dev.restart_node(1);
    dev.restart_node(2);
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn mistyped_peer_address() {
    let dev = start(&[]).await;
    let token = join_token(&dev.client(), "node").await;
    let command = join_command(&dev, 4, Some(&token), &dev.path().join("new"));
    let wrong = free_address();
    dev.spawn(
        "new",
        &[command.clone(), words(&format!("--advertise-peer {wrong}"))].concat(),
    );
    wait_for(&dev, "cluster", |status| {
        status["members"][3]["lagMs"].is_number()
    })
    .await;
    named(&dev.client(), "node_unreachable", &wrong).await;
    dev.stop("new");
    dev.spawn("new", &command);
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn wrong_cluster_secret() {
    let mut dev = start(&[]).await;
    let right = dev.file.nodes[2].command.clone();
    let wrong = dev.write_secret("wrong", "the secret of another cluster");
    set(
        &mut dev.file.nodes[2].command,
        "--cluster-secret-file",
        wrong.to_str().unwrap(),
    );
    restart(&mut dev, 2, "", "");
    named(&dev.client_of(0), "node_unreachable", "the same secret").await;
    dev.file.nodes[2].command = right;
    restart(&mut dev, 2, "", "");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn wrong_clock() {
    let mut dev = start(&[]).await;
    restart(
        &mut dev,
        2,
        &format!("env LD_PRELOAD={FAKETIME} FAKETIME=+1h FAKETIME_DONT_FAKE_MONOTONIC=1"),
        "",
    );
    named(&dev.client(), "clock_wrong", "node 3").await;
    restart(&mut dev, 2, "", "");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn unfinished_upgrade() {
    let mut dev = start(&[]).await;
    for node in 0..3 {
        restart(&mut dev, node, "env REGENT_TEST_NEXT_VERSION=1", "");
        if node < 2 {
            named(&dev.client_of(node), "versions_differ", "finish the upgrade").await;
        }
    }
    healthy(&dev.client_of(2)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn hung_disk_and_lagging_node() {
    let dev = start(&[]).await;
    let leader = dev.leader().await;
    let victim = &dev.file.nodes[(leader + 1) % 3];
    let flags = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=900s"];
    let tracer = Tracer::attach(victim.pid, &dev.path().join("trace"), &flags).unwrap();
    let client = dev.client_of(leader);
    client.cordon_agent(&dev.agent_id()).await.unwrap();
    named(&client, "disk_hung", "repair the disk").await;
    // A follower applies the first entries without waiting for its disk.
    for _ in 0..100 {
        client.cordon_agent(&dev.agent_id()).await.unwrap();
        client.uncordon_agent(&dev.agent_id()).await.unwrap();
    }
    named(&client, "node_lagging", "has not applied").await;
    drop(tracer);
    healthy(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn recovery_key_only_on_the_nodes() {
    let mut dev = single().await;
    dev.file.nodes[0].command.retain(|word| word != "--dev");
    restart(&mut dev, 0, "", "");
    follow(
        &dev,
        &named(&dev.client(), "recovery_key_not_kept", "").await,
        "cluster recovery-key",
    );
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn restore_without_its_store() {
    let mut dev = single().await;
    let backup = back_up(&dev);
    let key = dev.write_secret("key", &run(&dev, "cluster recovery-key"));
    dev.kill_node(0);
    let node = &dev.file.nodes[0];
    let data = node.data.display();
    on_host(&dev, &format!("rm -r {data} home-store"));
    let addresses = format!("--peer {} --http {}", flag(&node.command, "--peer"), node.http);
    run(
        &dev,
        &format!(
            "cluster restore {backup} --data {data} --node-id 1 {addresses} --keep-tokens --recovery-key-file {}",
            key.display()
        ),
    );
    dev.restart_node(0);
    follow(
        &dev,
        &named(&dev.client(), "leases_frozen", "").await,
        "cluster unfreeze",
    );
    follow(
        &dev,
        &named(&dev.client(), "store_awaited", "").await,
        "cluster give-up-store",
    );
    follow(
        &dev,
        &named(&dev.client(), "accounts_unconfirmed", "").await,
        "cluster confirm-accounts",
    );
    healthy(&dev.client()).await;
}

/// The first name server is dead, which costs each lookup 5 s, and the second answers after 2.5 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn slow_dns_keeps_no_process_out() {
    let mut dev = start(&[]).await;
    let [dead, slow] =
        [(); 2].map(|()| UdpSocket::bind((free_address().split(':').next().unwrap(), 53)).unwrap());
    let settings = [&dead, &slow].map(|server| format!("nameserver {}\n", server.local_addr().unwrap().ip()));
    let file = dev.write_secret("resolv.conf", &settings.concat());
    std::thread::spawn(move || answer_late(&slow));
    let script = dev.write_secret(
        "dns.sh",
        &format!("mount --bind {} /etc/resolv.conf; exec \"$@\"", file.display()),
    );
    let with_dns = format!(
        "unshare --mount env NO_PROXY=node.test sh -e {}",
        script.display()
    );
    let by_name = |address: &str| address.replace("127.0.0.1", "node.test");

    let url = by_name(&dev.file.nodes[0].http);
    let token = &dev.file.admin_token;
    on_host(
        &dev,
        &format!(
            "REGENT_TOKEN={token} {with_dns} {} agent list --url {url}",
            regent_harness::regent()
        ),
    );

    dev.kill_agent(0);
    wait_for_agent(&dev, "offline").await;
    let command = &mut dev.file.agents[0].command;
    set(command, "--servers", &url);
    command.splice(..0, words(&with_dns));
    dev.restart_agent(0);
    wait_for_agent(&dev, "online").await;

    for node in 0..3 {
        restart(&mut dev, node, &with_dns, "");
    }
    let token = join_token(&dev.client(), "node").await;
    let mut command = join_command(&dev, 4, Some(&token), &dev.path().join("new"));
    let peer = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    set(&mut command, "--peer", &peer);
    command.extend(words(&format!("--plaintext --advertise-peer {}", by_name(&peer))));
    dev.spawn("new", &command);
    eventually("its vote", async || {
        dev.client()
            .cluster()
            .await
            .ok()?
            .members
            .get(3)?
            .voter
            .then_some(())
    })
    .await;
    healthy(&dev.client()).await;
}

/// Answers each query for an IPv4 address with 127.0.0.1, and others with no record.
fn answer_late(socket: &UdpSocket) {
    const RECORD: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1];
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query) {
        let mut answer = query[..length].to_vec();
        answer[2..4].copy_from_slice(&[0x81, 0x80]);
        if answer.ends_with(&[0, 1, 0, 1]) {
            answer[7] = 1;
            answer.extend(RECORD);
        }
        let socket = socket.try_clone().unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(2_500));
            socket.send_to(&answer, client)
        });
    }
}
