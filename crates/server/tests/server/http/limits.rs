//! Tests the limits for connections, requests, time and bytes per client.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use futures::future::join_all;
use regent_harness::WAIT_TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::harness::Node;

const LIVEZ: &[u8] = b"GET /livez HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n";

#[tokio::test]
async fn connections_are_limited_per_address() {
    let limit = NonZeroUsize::new(3).unwrap();
    let node = Node::start_with(|options| options.limits.connections_per_address = Some(limit)).await;
    let mut silent = Vec::new();
    for _ in 0..limit.get() {
        silent.push(connect(&node, "127.0.0.2").await);
    }
    // Connections are accepted in the order in which they were opened.
    let mut refused = connect(&node, "127.0.0.2").await;
    let _ = refused.write_all(LIVEZ).await;
    assert_eq!(answer(&mut refused).await, "");
    node.get("/livez").await.is(200);

    silent.pop();
    let again = async {
        loop {
            let mut stream = connect(&node, "127.0.0.2").await;
            let _ = stream.write_all(LIVEZ).await;
            if answer(&mut stream).await.starts_with("HTTP/1.1 200") {
                break;
            }
        }
    };
    timeout(WAIT_TIMEOUT, again)
        .await
        .expect("a new connection is accepted after one has closed");
}

#[tokio::test]
async fn request_rate_is_limited_except_for_admins() {
    let limit = NonZeroU32::new(5).unwrap();
    let node = Node::start_with(|options| options.limits.requests_per_second = limit).await;
    let user = node.user("eager", "user").await;
    let ask = || user.get("/api/v1/sessions");
    let replies = join_all((0..100).map(|_| ask())).await;
    let limited = replies.iter().find(|reply| reply.status == 429).unwrap();
    limited.problem(429, "busy");
    assert_eq!(limited.header("retry-after"), "1");
    assert!(
        limited.body["detail"]
            .as_str()
            .unwrap()
            .contains("more than 5 requests per second")
    );
    assert!(replies.iter().any(|reply| reply.status == 200));
    for reply in join_all((0..100).map(|_| node.get("/api/v1/sessions"))).await {
        reply.is(200);
    }
    // Requests succeed again after a pause.
    let served = async { while ask().await.status != 200 {} };
    timeout(WAIT_TIMEOUT, served)
        .await
        .expect("a successful response after a pause");
}

#[tokio::test]
async fn oversized_request_head_is_rejected_early() {
    let node = Node::start().await;
    let mut stream = connect(&node, "127.0.0.1").await;
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nhost: node\r\nx: ")
        .await
        .unwrap();
    // Sends headers until the node rejects the request.
    let (mut reading, mut writing) = stream.split();
    let flood = async { while writing.write_all(&[b'x'; 16 << 10]).await.is_ok() {} };
    let mut text = [0; 32];
    let refused = async {
        tokio::select! {
            () = flood => 0,
            read = reading.read(&mut text) => read.unwrap_or(0),
        }
    };
    let read = timeout(WAIT_TIMEOUT, refused).await.expect("an error response");
    let text = String::from_utf8_lossy(&text[..read]);
    assert!(read == 0 || text.starts_with("HTTP/1.1 431"), "{text}");
    node.get("/livez").await.is(200);
}

/// Strangers could make a node hold 128 KiB for each of their connections.
#[tokio::test]
async fn large_buffers_are_limited_per_address() {
    let node = Node::start().await;
    let large = format!(
        "GET /livez HTTP/1.1\r\nhost: node\r\nx: {}\r\n\r\n",
        "x".repeat(30_000)
    );
    let is_served = async |stream: &mut TcpStream, request: &str| {
        let _ = stream.write_all(request.as_bytes()).await;
        let mut start = [0; 9];
        stream.read_exact(&mut start).await.is_ok()
    };
    let mut holders = Vec::new();
    for _ in 0..256 {
        holders.push(connect(&node, "127.0.0.2").await);
        assert!(is_served(holders.last_mut().unwrap(), &large).await);
    }
    assert!(!is_served(&mut connect(&node, "127.0.0.2").await, &large).await);
    assert!(is_served(&mut connect(&node, "127.0.0.3").await, &large).await);

    // A large body needs no large buffer.
    let body = format!("{:30000}", r#"{"username":"x","password":"y"}"#);
    let mut stream = connect(&node, "127.0.0.2").await;
    let head = "POST /api/v1/auth/login HTTP/1.1\r\nhost: node\r\nconnection: close\r\ncontent-type: application/json";
    let login = format!("{head}\r\ncontent-length: 30000\r\n\r\n{body}");
    stream.write_all(login.as_bytes()).await.unwrap();
    assert!(answer(&mut stream).await.starts_with("HTTP/1.1 401"));

    holders.pop();
    let again = async { while !is_served(&mut connect(&node, "127.0.0.2").await, &large).await {} };
    timeout(WAIT_TIMEOUT, again)
        .await
        .expect("a closed connection returns its buffer");
}

/// Idle connections are closed in every phase of a request, without affecting other clients.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn silent_connections_are_closed() {
    let node = Node::start_with(|options| options.limits.request_head_timeout = Duration::from_secs(2)).await;
    let http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let begun: [&[u8]; 5] = [
        b"",
        b"GET /livez HTTP/1.1\r\nhost: n",
        b"PRI",
        http2,
        &[http2, &[0; 5][..]].concat(),
    ];
    let mut silent = Vec::new();
    for _ in 0..10 {
        for begun in begun {
            let mut stream = connect(&node, "127.0.0.1").await;
            stream.write_all(begun).await.unwrap();
            silent.push(stream);
        }
    }
    node.get("/livez").await.is(200);
    for stream in &mut silent {
        answer(stream).await;
    }
}

async fn connect(node: &Node, from: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
    let to = node.origin().trim_start_matches("http://").parse().unwrap();
    socket.connect(to).await.unwrap()
}

/// Reads until the node closes the connection.
async fn answer(stream: &mut TcpStream) -> String {
    let mut text = Vec::new();
    // A reset also ends the connection.
    let read = timeout(WAIT_TIMEOUT, stream.read_to_end(&mut text)).await;
    assert!(read.is_ok(), "the node did not close the connection");
    String::from_utf8_lossy(&text).into_owned()
}
