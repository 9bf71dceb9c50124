//! HTTP requests to the host name of a session.

use std::sync::atomic::Ordering;

use serde_json::json;

use super::support::Site;
use crate::harness::TOKEN;

const EMPTY: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

#[tokio::test]
async fn program_never_sees_credentials_of_regent() {
    let site = Site::start().await;
    for headers in [
        String::new(),
        format!("Authorization: Bearer {TOKEN}\r\n"),
        format!("authorization: bearer  {TOKEN}\r\n"),
        format!("Authorization: Bearer own\r\nAuthorization: Bearer {TOKEN}\r\n"),
        format!("Sec-WebSocket-Protocol: binary, regent.token.{TOKEN}\r\nX-Other: {TOKEN}\r\n"),
        "X-Agent-Api-Key: regent\r\nX-Real-IP: regent\r\nX_Real_IP: regent\r\nX-Forwarded-User: regent\r\n"
            .to_owned(),
    ] {
        let mut client = site
            .request("GET /", &format!("{headers}Cookie: own=1\r\n"))
            .await;
        let mut program = site.accept().await;
        let head = program.head().await;
        assert!(head.contains("own=1"), "{head}");
        let (before, after) = head.split_once("sec-forwarded-by: regent\r\n").unwrap();
        assert!(![before, after].concat().contains("regent"), "{headers}: {head}");
        assert_eq!(
            head.contains("protocol: binary\r\n"),
            headers.contains("binary"),
            "{head}"
        );
        program
            .send(&EMPTY.replace("\r\n\r\n", "\r\nConnection: close\r\n\r\n"))
            .await;
        assert!(client.head().await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn short_request_counts_as_activity() {
    let site = Site::start().await;
    let mut client = site.request("GET /", "").await;
    let mut program = site.accept().await;
    program.head().await;
    program.send(EMPTY).await;
    client.head().await;
    let path = format!("sessions/{}", site.session);
    site.node
        .until(&path, "it was used", |session| {
            session["status"]["lastActivity"].is_string()
        })
        .await;
}

#[tokio::test]
async fn paths_of_the_api_reach_the_program_unchanged() {
    let site = Site::start().await;
    let line = "GET /api/v1/leases/jobs/nightly";
    let _client = site.request(line, "").await;
    let head = site.accept().await.head().await;
    assert!(head.starts_with(line), "{head}");
}

/// Programs may set cookies with any bytes, and so may other sessions of the same domain.
#[tokio::test]
async fn cookies_with_unicode_do_not_end_the_access() {
    let site = Site::start().await;
    let mut client = site.request("GET /", "Cookie: name=Zoë\r\n").await;
    let mut program = site.accept().await;
    assert!(program.head().await.contains("name=Zoë"));
    program.send(EMPTY).await;
    assert!(client.head().await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn responses_without_a_body_keep_their_headers() {
    let site = Site::start().await;
    for (line, answer, expected) in [
        (
            "HEAD /",
            "200 OK\r\nContent-Length: 1000",
            Some("content-length: 1000"),
        ),
        ("HEAD /", "200 OK\r\nTransfer-Encoding: chunked", None),
        ("GET /", "304 Not Modified\r\nETag: 1", None),
        ("GET /", "204 No Content", None),
    ] {
        let mut client = site.request(line, "").await;
        let mut program = site.accept().await;
        program.head().await;
        program
            .send(&format!("HTTP/1.1 {answer}\r\nConnection: close\r\n\r\n"))
            .await;
        let head = client.head().await;
        let length = head.lines().find(|line| line.starts_with("content-length"));
        assert_eq!(length, expected, "{line}, {answer}: {head}");
    }
}

/// A length beside a transfer coding is invalid (RFC 9112, section 6.3), and would cut the body.
#[tokio::test]
async fn transfer_coding_overrides_the_length() {
    let site = Site::start().await;
    let body = "6\r\nabcdef\r\n0\r\n\r\n";
    let headers = "Content-Length: 2\r\nTransfer-Encoding: chunked\r\n";
    let mut client = site.request("POST /", headers).await;
    client.send(body).await;
    let mut program = site.accept().await;
    let head = program.head().await;
    assert!(!head.contains("content-length"), "{head}");
    assert_eq!(program.body(body.len()).await, body);
    program
        .send(&format!("HTTP/1.1 200 OK\r\n{headers}\r\n{body}"))
        .await;
    let head = client.head().await;
    assert!(!head.contains("content-length"), "{head}");
    assert_eq!(client.body(body.len()).await, body);
}

/// Programs refuse large uploads by their length, before they read them.
#[tokio::test]
async fn early_response_to_an_upload_reaches_the_client() {
    let site = Site::start().await;
    let mut client = site.request("POST /", "Content-Length: 100000000\r\n").await;
    client.send(&"x".repeat(100_000)).await;
    let mut program = site.accept().await;
    program.head().await;
    program
        .send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        .await;
    drop(program); // with unread bytes, so the kernel resets the connection
    assert!(client.head().await.starts_with("HTTP/1.1 413"));
}

#[tokio::test]
async fn revoked_token_ends_a_request_without_an_answer() {
    let mut site = Site::start().await;
    let token = site.node.post("tokens", json!({"user": "admin"})).await.ok(201);
    let (id, secret) = (token["id"].as_str().unwrap(), token["token"].as_str().unwrap());
    site.cookie = site.enter(secret).await;
    let mut client = site.request("GET /", "").await;
    let mut program = site.accept().await;
    program.head().await;
    site.node.delete(&format!("tokens/{id}")).await.ok(204);
    assert!(client.head().await.starts_with("HTTP/1.1 401"));
    program.closed().await;
}

#[tokio::test]
async fn failed_wake_is_reported_and_not_repeated_at_once() {
    let site = Site::start().await;
    site.hibernate().await;
    site.faults.fails_to_wake.store(true, Ordering::Relaxed);
    let commands = format!("commands?session={}", site.session);
    let before = site.node.get(&commands).await.ok(200)["total"].as_u64().unwrap();
    let token = format!("Authorization: Bearer {TOKEN}\r\n");
    let problem = site.request("GET /", &token).await.problem(503).await;
    assert!(problem.contains("no memory"), "{problem}");
    for _ in 0..3 {
        let page = site.request("GET /", "Accept: text/html\r\n").await.head().await;
        assert!(page.starts_with("HTTP/1.1 503"), "{page}");
    }
    assert_eq!(site.node.get(&commands).await.ok(200)["total"], before + 1);
}

#[tokio::test]
async fn interrupted_hibernation_is_no_failed_wake() {
    let mut site = Site::start().await;
    site.faults.hangs_in_hibernation.store(true, Ordering::Relaxed);
    let path = format!("{}/hibernate", site.path());
    site.node.put(&path, json!(null)).await.ok(202);
    site.reboot().await;
    site.reaches("hibernated").await;

    let _visit = site.request("GET /", "Accept: text/html\r\n").await;
    site.reaches("running").await;
}

#[tokio::test]
async fn request_waits_for_the_restart_of_its_program() {
    let site = Site::start_with(json!({"restart": "on-failure"})).await;
    site.faults.exits.store(true, Ordering::Relaxed);
    let mut client = site.request("POST /", "Content-Length: 0\r\n").await;
    let mut program = site.accept().await;
    program.head().await;
    program.send(EMPTY).await;
    assert!(client.head().await.starts_with("HTTP/1.1 200"));
    assert_eq!(site.node.get(&site.path()).await.ok(200)["generation"], 2);
}

#[tokio::test]
async fn only_idempotent_requests_are_repeated() {
    let site = Site::start().await;
    for (line, is_repeated) in [("POST /", false), ("GET /", true)] {
        let mut client = site.request("GET /first", "").await;
        let mut kept = site.accept().await;
        kept.head().await;
        kept.send(EMPTY).await;
        client.head().await;

        let mut client = site.request(line, "Content-Length: 0\r\n").await;
        assert!(kept.head().await.starts_with(line));
        drop(kept); // Programs may close unused connections at any time, also while a request arrives.
        if is_repeated {
            let mut program = site.accept().await;
            assert!(program.head().await.starts_with(line));
            program.send(EMPTY).await;
        }
        let answer = client.head().await;
        let expected = if is_repeated { "200" } else { "502" };
        assert!(answer.contains(expected), "{line}: {answer}");
    }
}

#[tokio::test]
async fn incomplete_response_stays_incomplete() {
    let site = Site::start().await;
    let mut client = site.request("GET /", "").await;
    let mut program = site.accept().await;
    program.head().await;
    program.send("HTTP/1.1 200 OK\r\n\r\npart").await;
    assert!(client.head().await.contains("transfer-encoding: chunked"));
    assert_eq!(client.body(9).await, "4\r\npart\r\n");
    program.0.set_zero_linger().unwrap();
    drop(program);
    assert_eq!(
        client.rest().await,
        "",
        "the last chunk would complete the response"
    );
}

#[tokio::test]
async fn body_is_requested_once_the_program_reads_it() {
    let site = Site::start().await;
    let mut client = site
        .request("PUT /", "Expect: 100-continue\r\nContent-Length: 4\r\n")
        .await;
    let mut program = site.accept().await;
    program.head().await;
    assert!(client.head().await.starts_with("HTTP/1.1 100"));
    client.send("body").await;
    assert_eq!(program.body(4).await, "body");
    program.send("HTTP/1.1 100 Continue\r\n\r\n").await;
    program.send(EMPTY).await;
    assert!(client.head().await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn upgraded_connection_keeps_its_headers_and_ends_with_its_client() {
    let site = Site::start().await;
    let headers = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Protocol: binary\r\n\
        Sec-WebSocket-Extensions: permessage-deflate\r\n";
    let mut client = site.request("GET /", headers).await;
    let mut program = site.accept().await;
    let head = program.head().await;
    for line in [
        "connection: upgrade",
        "upgrade: websocket",
        "sec-websocket-extensions: permessage-deflate",
    ] {
        assert!(head.contains(line), "{head}");
    }
    let answer = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Protocol: binary\r\n\r\nhello";
    program.send(answer).await;
    let head = client.head().await;
    assert!(head.contains("sec-websocket-protocol: binary"), "{head}");
    assert_eq!(client.body(5).await, "hello");
    client.send("world").await;
    assert_eq!(program.body(5).await, "world");
    drop(client);
    program.closed().await;
}

#[tokio::test]
async fn stopping_node_ends_all_streams() {
    let mut site = Site::start().await;
    let upgrade = "Connection: upgrade\r\nUpgrade: x\r\n";
    let mut streams = Vec::new();
    for (headers, answer) in [
        ("", ""),
        ("", "HTTP/1.1 200 OK\r\n\r\n"),
        (
            upgrade,
            "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n",
        ),
    ] {
        let mut client = site.request("GET /", headers).await;
        let mut program = site.accept().await;
        program.head().await;
        if !answer.is_empty() {
            program.send(answer).await;
            client.head().await;
        }
        streams.push((client, program));
    }
    site.node.stop().await;
    for (mut client, mut program) in streams {
        client.closed().await;
        program.closed().await;
    }
}
