//! Nodes are killed while clients are connected to a session.

use regent_harness::content::{check_content, transfer_size};
use regent_harness::wire::RawSocket;
use regent_harness::{Dev, eventually};
use reqwest::{Method, Response};

use crate::session_clients::{Browser, echo, half_close, port_forward};
use crate::session_program;

/// Full size of the download. The client reads a part of it in each step, so it lasts until the end.
const DOWNLOAD_BYTES: usize = 1 << 30;
/// Part of the download that the client reads in one step.
const PART_BYTES: usize = 8 << 20;

#[tokio::test]
#[ignore = "slow"]
async fn streams_continue_while_other_nodes_are_killed() {
    let mut dev = Dev::start();
    let session = session_program::start(&dev).await.name;
    // The entry is neither the leader nor the node that the agent is connected to.
    let holder = agent_node(&dev).await;
    let (leader, entry) = ((holder + 1) % 3, (holder + 2) % 3);
    let to = dev.file.nodes[leader].id;
    dev.client().transfer_leadership(Some(to)).await.unwrap();
    let browser = Browser::open(&dev.api(leader), &session, &dev.api(entry)).await;
    let tcp_port = browser
        .get(&dev.api(entry), "/tcp-port")
        .await
        .text
        .parse()
        .unwrap();
    let forwarded = port_forward(&dev, &session, tcp_port, entry).await;
    let mut streams = Streams::open(&dev, &browser, entry).await;
    streams.continue_with(PART_BYTES).await;

    for killed in [leader, holder] {
        dev.kill_node(killed);
        streams.continue_with(PART_BYTES).await;
        // The cluster has a leader again, and the agent is connected to a running node.
        dev.agent_online(&dev.agent_id()).await;
        dev.restart_node(killed);
        eventually("the restarted node", || async {
            dev.client_of(killed).readyz().await.ok()
        })
        .await;
        streams.continue_with(PART_BYTES).await;
    }
    half_close(forwarded).await;
    streams.continue_with(DOWNLOAD_BYTES).await;

    dev.kill_node(entry);
    let page = browser.get(&dev.api(leader), "/headers").await;
    assert_eq!(page.status, 200, "{}", page.text);
    half_close(forwarded).await;
}

/// Returns the index of the node that holds the control connection of the agent.
async fn agent_node(dev: &Dev) -> usize {
    let agent = dev.agent_online(&dev.agent_id()).await;
    let mut nodes = dev.file.nodes.iter();
    nodes.position(|node| Some(node.id) == agent.node).unwrap()
}

/// A WebSocket and a download through the same node.
struct Streams {
    socket: RawSocket,
    download: Response,
    size: usize,
    received: usize,
}

impl Streams {
    async fn open(dev: &Dev, browser: &Browser, node: usize) -> Self {
        let api = dev.api(node);
        let size = transfer_size(DOWNLOAD_BYTES);
        let download = browser.request(Method::GET, &api, &format!("/download/{size}"));
        Self {
            socket: browser.websocket(&api).await.unwrap(),
            download: download.send().await.unwrap(),
            size,
            received: 0,
        }
    }

    /// Checks the WebSocket, and reads this number of bytes or the rest of the download.
    async fn continue_with(&mut self, bytes: usize) {
        let end = self.size.min(self.received + bytes);
        while self.received < end {
            let part = self
                .download
                .chunk()
                .await
                .unwrap()
                .expect("the download is complete");
            check_content(self.received, &part);
            self.received += part.len();
            echo(&mut self.socket, &self.received.to_string()).await;
        }
    }
}
