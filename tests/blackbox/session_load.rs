//! Many streams over one agent.

use std::time::Duration;

use futures::future::try_join_all;
use regent_client::{Client, NodeStream};
use regent_harness::{Dev, session_state};
use regent_types::SessionName;
use regent_types::session::SessionState;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::interval;

use crate::session_clients::Browser;
use crate::session_program;
use crate::sessions::running_sessions;

const IDLE: usize = 200;
const BUSY: usize = 20;
/// Bytes that each busy stream returns per [`BUSY_INTERVAL`]. More would leave no time for Raft on a machine with two
/// processors, which runs all processes.
const BUSY_BYTES: usize = 64 << 10;
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::test]
#[ignore = "variation"]
async fn many_streams_do_not_disturb_their_agent() {
    let dev = Dev::start();
    let client = dev.client();
    let session = session_program::start(&dev).await.name;
    let browser = Browser::open(&dev.api(0), &session, &dev.api(0)).await;
    let port = browser.get(&dev.api(0), "/tcp-port").await.text.parse().unwrap();
    let before = (
        client.cluster().await.unwrap().term,
        dev.agent_online(&dev.agent_id()).await.epoch,
    );

    let mut idle = open(&client, &session, port, IDLE).await;
    let busy = open(&client, &session, port, BUSY).await;
    let busy: Vec<_> = busy
        .into_iter()
        .map(|stream| tokio::spawn(echo_forever(stream)))
        .collect();
    let other = running_sessions(&client, "sleep", 1).await.remove(0).name;
    client.delete_session(&other).await.unwrap();
    session_state(&client, &other, SessionState::Terminated).await;
    let after = (
        client.cluster().await.unwrap().term,
        dev.agent_online(&dev.agent_id()).await.epoch,
    );
    assert_eq!(
        after, before,
        "the leader changed, or the agent lost its connection"
    );
    for stream in busy {
        assert!(!stream.is_finished(), "a busy stream ended");
        stream.abort();
    }
    for stream in &mut idle {
        echo(stream, &[1]).await;
    }
}

async fn open(client: &Client, session: &SessionName, port: u16, count: usize) -> Vec<NodeStream> {
    let opened = (0..count).map(|_| client.connect_port(session, port));
    try_join_all(opened).await.unwrap()
}

async fn echo_forever(mut stream: NodeStream) {
    let mut interval = interval(BUSY_INTERVAL);
    loop {
        interval.tick().await;
        echo(&mut stream, &vec![7; BUSY_BYTES]).await;
    }
}

async fn echo(stream: &mut NodeStream, bytes: &[u8]) {
    stream.write_all(bytes).await.unwrap();
    stream.flush().await.unwrap();
    let mut received = vec![0; bytes.len()];
    stream.read_exact(&mut received).await.unwrap();
    assert!(received == bytes, "other bytes came back");
}
