//! An agent that reaches only a load balancer. Nodes relay its streams to each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use regent_harness::{Dev, session_state};
use regent_types::session::{Placement, SessionState};
use reqwest::Method;
use tokio::net::{TcpListener, TcpStream};

use crate::session_clients::{Browser, echo, exchange};
use crate::session_program;

/// URL at which no node listens.
const UNREACHABLE: &str = "http://127.0.0.1:1";

#[tokio::test]
#[ignore = "variation"]
async fn agent_behind_a_load_balancer_serves_streams() {
    let mut dev = Dev::start();
    for node in 0..3 {
        dev.kill_node(node);
        let flags = ["--advertise-http", UNREACHABLE].map(str::to_owned);
        dev.file.nodes[node].command.extend(flags);
    }
    for node in 0..3 {
        dev.restart_node(node);
    }
    dev.agent_online(&dev.agent_id()).await;
    let (balancer, target) = load_balancer(&dev).await;
    dev.add_agent("remote", &["--servers", &balancer, "--label", "of=remote"])
        .await;
    session_program::create_template(&dev).await;
    let mut request = session_program::request();
    request.placement = Placement {
        labels: [("of".to_owned(), "remote".to_owned())].into(),
        ..Placement::default()
    };
    let client = dev.client();
    dev.agent_online(&"remote".parse().unwrap()).await;
    let session = client.create_session(&request).await.unwrap().name;
    session_state(&client, &session, SessionState::Running).await;

    let browser = Browser::open(&dev.api(0), &session, &dev.api(0)).await;
    for reached in 0..3 {
        target.store(reached, Ordering::Relaxed);
        for entry in 0..3 {
            echo(&mut browser.websocket(&dev.api(entry)).await.unwrap(), "hello").await;
        }
        let other = dev.api((reached + 1) % 3);
        exchange(browser.request(Method::POST, &other, "/echo")).await;
    }
}

/// Starts a load balancer in front of all nodes. Returns its URL, and the index of the node for new connections.
async fn load_balancer(dev: &Dev) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let nodes = dev.file.nodes.iter().map(|node| node.http.replace("http://", ""));
    let (nodes, target) = (nodes.collect::<Vec<_>>(), Arc::<AtomicUsize>::default());
    let chosen = Arc::clone(&target);
    tokio::spawn(async move {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let node = nodes[chosen.load(Ordering::Relaxed)].clone();
            tokio::spawn(async move {
                let mut node = TcpStream::connect(node).await.unwrap();
                // An error means that one side has disconnected.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut node).await;
            });
        }
    });
    (url, target)
}
