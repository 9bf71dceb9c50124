//! Rules of RFC 6455 on each WebSocket of ports and programs. The suite `streams` runs the Autobahn tests in addition.

use regent_harness::WAIT_TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::hibernation::{EXEC, PORT, UPGRADE};
use super::support::{Site, Wire};
use crate::harness::TOKEN;

/// Returns a frame of a client, with a mask that changes nothing.
fn frame(first: u8, content: &[u8]) -> Vec<u8> {
    let size = u8::try_from(content.len()).unwrap();
    let size: &[u8] = if size < 126 {
        &[0x80 | size]
    } else {
        &[0xfe, 0, size]
    };
    [&[first], size, &[0; 4], content].concat()
}

/// Opens a WebSocket, and returns it and the connection of the program.
async fn open(site: &Site, path: &str) -> (Wire, Wire) {
    let key = "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let line = format!("GET /api/v1/{}/{path} HTTP/1.1", site.path());
    let request = format!("{line}\r\nHost: node\r\nAuthorization: Bearer {TOKEN}\r\n{UPGRADE}{key}\r\n\r\n");
    let mut client = site.send(&request).await;
    assert!(client.head().await.starts_with("HTTP/1.1 101"));
    (client, site.accept().await)
}

/// Skips short frames until the close frame, and returns its code and reason.
async fn close_frame(client: &mut Wire) -> (u16, String) {
    let read = async {
        loop {
            let [first, size] = client.0.read_u16().await.unwrap().to_be_bytes();
            let mut content = vec![0; size.into()];
            client.0.read_exact(&mut content).await.unwrap();
            if let (0x88, Some((code, reason))) = (first, content.split_first_chunk()) {
                return (
                    u16::from_be_bytes(*code),
                    String::from_utf8_lossy(reason).into_owned(),
                );
            }
        }
    };
    timeout(WAIT_TIMEOUT, read).await.expect("a close frame")
}

#[tokio::test]
async fn each_broken_rule_has_its_close_code() {
    let site = Site::start().await;
    let close = |code: u16, reason: &[u8]| frame(0x88, &[&code.to_be_bytes(), reason].concat());
    let cases = [
        ("reserved bit 1", frame(0xc2, b"a"), 1002),
        ("reserved bit 2", frame(0xa2, b"a"), 1002),
        ("reserved bit 3 of a ping", frame(0x99, b"a"), 1002),
        ("unknown data frame", frame(0x83, b""), 1002),
        ("unknown control frame", frame(0x8b, b""), 1002),
        ("no mask", vec![0x82, 0], 1002),
        ("long ping", frame(0x89, &[0; 126]), 1002),
        ("fragmented ping", frame(0x09, b""), 1002),
        ("stray continuation", frame(0x80, b"a"), 1002),
        (
            "continuation after the last",
            [frame(0x02, b""), frame(0x80, b""), frame(0x80, b"")].concat(),
            1002,
        ),
        (
            "message in a message",
            [frame(0x02, b"a"), frame(0x82, b"a")].concat(),
            1002,
        ),
        ("half of a close code", frame(0x88, b"a"), 1002),
        ("reserved close code", close(1005, b""), 1002),
        ("close reason without UTF-8", close(1000, b"\xff"), 1007),
        ("text", frame(0x81, b"a"), 1003),
        ("regular close", close(1000, b"done"), 1000),
    ];
    for path in [PORT, EXEC] {
        for (name, frames, code) in &cases {
            let (mut client, mut program) = open(&site, path).await;
            client.0.write_all(frames).await.unwrap();
            assert_eq!(close_frame(&mut client).await.0, *code, "{name} on {path}");
            program.closed().await;
        }
    }
}

#[tokio::test]
async fn close_frame_of_a_port_tells_how_the_connection_ended() {
    let site = Site::start().await;
    let (mut client, mut program) = open(&site, PORT).await;
    client.0.write_all(&frame(0x81, b"end")).await.unwrap();
    program.closed().await;
    drop(program);
    assert_eq!(close_frame(&mut client).await, (1000, String::new()));

    let (mut client, program) = open(&site, PORT).await;
    program.0.set_zero_linger().unwrap();
    drop(program);
    let (code, reason) = close_frame(&mut client).await;
    assert!(
        code == 1011 && reason.contains("connection to the program failed"),
        "{code} {reason}"
    );
}
