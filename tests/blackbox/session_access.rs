//! Sessions are opened by browsers, with API tokens and through forwarded ports, and are closed to everyone else.

use std::future::ready;
use std::net::TcpListener;
use std::time::Duration;

use futures::{SinkExt as _, Stream, StreamExt as _};
use regent_harness::wire::{Api, RawSocket};
use regent_harness::{Dev, WAIT_TIMEOUT, eventually, session_state};
use regent_types::SessionName;
use regent_types::session::SessionState;
use reqwest::header::HOST;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

use crate::session_clients::{Browser, echo, exchange, half_close, port_forward};
use crate::{session_program, session_stdio};

#[tokio::test]
async fn sessions_open_through_every_node() {
    let dev = Dev::start();
    let session = session_program::start(&dev).await;
    let browser = Browser::open(&dev.api(0), &session.name, &dev.api(1)).await;
    let tcp_port = browser.get(&dev.api(2), "/tcp-port").await.text.parse().unwrap();
    for node in 0..3 {
        let api = dev.api(node);
        exchange(browser.request(Method::POST, &api, "/echo")).await;
        echo(&mut browser.websocket(&api).await.unwrap(), "hello").await;
        let with_token = api.request(Method::GET, "/headers").header(HOST, &browser.host);
        let headers = api.send(with_token).await.text;
        assert!(
            headers.contains(&format!("x-forwarded-host: {}", browser.host)),
            "{headers}"
        );
        assert!(
            !headers.contains("authorization"),
            "the API token reached the session: {headers}"
        );
    }
    let with_cookies = browser.request(Method::GET, &dev.api(0), "/headers");
    let headers = dev.api(0).send(with_cookies.header("cookie", "own=1")).await.text;
    assert!(headers.contains("cookie: own=1\n"), "{headers}");
    assert!(!headers.contains(&browser.cookie), "{headers}");
    half_close(port_forward(&dev, &session.name, tcp_port, 0).await).await;
    session_stdio::forward(&dev, &session.name, tcp_port).await;

    // Regression: `port-forward` did not say why a connection failed.
    let closed = port_forward(&dev, &session.name, 1, 0).await;
    let _connection = std::net::TcpStream::connect(closed).unwrap();
    let log = dev.path().join("forward-1.again.log");
    eventually("the reason of the failure", || async {
        let text = std::fs::read_to_string(&log).ok()?;
        text.contains("listens on it").then_some(())
    })
    .await;
}

#[tokio::test]
async fn sessions_are_closed_to_others() {
    let dev = Dev::start();
    let session = session_program::start(&dev).await.name;
    other_users(&dev, &session).await;
    foreign_listener(&dev, &session).await;
    other_agents(&dev).await;
    revoked_token(&dev).await;
}

async fn other_users(dev: &Dev, session: &SessionName) {
    let (admin, node) = (dev.api(0), dev.api(1));
    let browser = Browser::open(&admin, session, &node).await;
    let other = admin.user("bob", "user").await.at(dev, 1);
    let own = other
        .post("sessions", json!({ "template": "demo" }))
        .await
        .ok(202);
    let own_host = browser
        .host
        .replace(session.as_str(), own["name"].as_str().unwrap());
    let port = format!("sessions/{session}/ports/0");

    other
        .post(&format!("sessions/{session}/open"), json!({}))
        .await
        .problem(403, "forbidden");
    assert_eq!(other.websocket(&port).await.err(), Some(403));
    assert_eq!(node.with_token("").websocket(&port).await.err(), Some(401));
    let page = |api: &Api, host: &str| api.request(Method::GET, "/headers").header(HOST, host);
    let status = async |request: RequestBuilder| request.send().await.unwrap().status().as_u16();
    let refused = other.send(page(&other, &browser.host)).await;
    refused.problem(403, "forbidden");
    let anonymous = node.with_token("");
    assert_eq!(status(page(&anonymous, &browser.host)).await, 401);
    // The cookie and the link of one session are worthless for another one.
    assert_eq!(
        status(page(&anonymous, &own_host).header("cookie", &browser.cookie)).await,
        401
    );
    let grant = browser.cookie.split_once('=').unwrap().1;
    let link = format!("/.regent/enter?grant={grant}");
    assert_eq!(
        status(anonymous.request(Method::GET, &link).header(HOST, &browser.host)).await,
        401
    );
    // Pages of other sessions send this session's cookie along, because browsers treat them as the same site.
    let foreign_page = format!("http://{own_host}");
    let posted = browser
        .request(Method::POST, &node, "/echo")
        .header("origin", &foreign_page);
    assert_eq!(status(posted).await, 403);
}

/// The process runtime may only connect to programs of the session, not to others on the same machine.
async fn foreign_listener(dev: &Dev, session: &SessionName) {
    let foreign = TcpListener::bind("127.0.0.1:0").unwrap();
    foreign.set_nonblocking(true).unwrap();
    let port = foreign.local_addr().unwrap().port();
    let path = format!("sessions/{session}/ports/{port}");
    assert_eq!(dev.api(0).websocket(&path).await.err(), Some(502));
    let browser = Browser::open(&dev.api(0), session, &dev.api(0)).await;
    let host = browser
        .host
        .replace(session.as_str(), &format!("{session}--{port}"));
    let page = dev.api(0).request(Method::GET, "/").header(HOST, host);
    assert_eq!(page.send().await.unwrap().status(), 502);
    assert_eq!(
        foreign.accept().unwrap_err().kind(),
        std::io::ErrorKind::WouldBlock
    );
}

/// Only the agent of a session can open its streams, and only those that were requested.
async fn other_agents(dev: &Dev) {
    let admin = dev.api(0);
    let register =
        json!({ "agentId": "owner", "labels": { "of": "owner" }, "capabilities": { "runs": ["command"] } });
    let owner = admin.with_token(&admin.agent(register).await);
    let other = admin.with_token(&admin.agent(json!({ "agentId": "other" })).await);
    let mut socket = owner
        .websocket("agents/connect?agent_id=owner&protocol=3")
        .await
        .unwrap();
    let hello = json!({ "protocol": 3, "features": ["streams"], "runtimeId": "one", "sessions": [] });
    send_frame(&mut socket, "hello", hello).await;
    receive_frame(&mut socket, "welcome").await;
    let placed = json!({ "template": "sleep", "placement": { "labels": { "of": "owner" } } });
    let created = admin.post("sessions", placed).await.ok(202);
    let mut command = receive_frame(&mut socket, "command").await;
    command["result"] = json!({});
    send_frame(&mut socket, "ack", command.clone()).await;
    send_frame(&mut socket, "complete", command).await;

    let (client, path) = (
        dev.api(1),
        format!("sessions/{}/ports/80", created["name"].as_str().unwrap()),
    );
    let client = tokio::spawn(async move { client.websocket(&path).await });
    let request = receive_frame(&mut socket, "stream_open").await;
    let id = request["streamId"].as_str().unwrap();
    let (node, secret) = id.split_once('-').unwrap();
    assert_eq!(node, "2");
    let forged = format!("{:032x}", u128::from_str_radix(secret, 16).unwrap() ^ 1);
    let path = |id: &str, agent: &str| format!("agents/streams/{id}?agent_id={agent}");
    for at in 0..3 {
        for (api, path, status) in [
            (&other, path(id, "other"), 403),
            (&other, path(id, "owner"), 403),
            (&owner, path(&format!("2-{forged}"), "owner"), 404),
            (&owner, path(&format!("1-{secret}"), "owner"), 404),
            (&owner, path(&format!("9-{secret}"), "owner"), 404),
        ] {
            assert_eq!(
                api.at(dev, at).websocket(&path).await.err(),
                Some(status),
                "{path} at {at}"
            );
        }
    }
    // The owner connects through a node that relays the stream.
    let mut agent_side = owner.at(dev, 2).websocket(&path(id, "owner")).await.unwrap();
    agent_side.send(Message::text("\"opened\"")).await.unwrap();
    let mut client = client.await.unwrap().unwrap();
    client.send(Message::binary("question")).await.unwrap();
    assert_eq!(
        agent_side.next().await.unwrap().unwrap(),
        Message::binary("question")
    );
    assert_eq!(
        owner.websocket(&path(id, "owner")).await.err(),
        Some(404),
        "an id is valid once"
    );
}

async fn send_frame(socket: &mut RawSocket, kind: &str, payload: Value) {
    let frame = json!({ "type": kind, "payload": payload });
    socket.send(Message::text(frame.to_string())).await.unwrap();
}

/// Returns the payload of the next frame of this type, and sends heartbeats until it arrives.
async fn receive_frame(socket: &mut RawSocket, kind: &str) -> Value {
    loop {
        match tokio::time::timeout(Duration::from_secs(1), socket.next()).await {
            Err(_) => send_frame(socket, "heartbeat", json!({})).await,
            Ok(Some(Ok(Message::Text(text)))) => {
                let mut frame: Value = serde_json::from_str(&text).unwrap();
                if frame["type"] == kind {
                    return frame["payload"].take();
                }
            }
            Ok(Some(Ok(_))) => {}
            Ok(closed) => panic!("{closed:?} instead of {kind}"),
        }
    }
}

/// A revoked token ends all open connections that it was used for.
async fn revoked_token(dev: &Dev) {
    let admin = dev.api(0);
    admin.user("carol", "user").await;
    let token = admin.post("tokens", json!({ "user": "carol" })).await.ok(201);
    let carol = admin.with_token(token["token"].as_str().unwrap());
    let request = serde_json::to_value(session_program::request()).unwrap();
    let created = carol.post("sessions", request).await.ok(202);
    let session = SessionName::new(created["name"].as_str().unwrap()).unwrap();
    session_state(&dev.client(), &session, SessionState::Running).await;

    let browser = Browser::open(&carol, &session, &dev.api(1)).await;
    let mut page = browser.websocket(&dev.api(1)).await.unwrap();
    echo(&mut page, "before").await;
    let port = carol
        .at(dev, 2)
        .websocket(&format!("sessions/{session}/ports/0"))
        .await
        .unwrap();
    let download = browser.request(Method::GET, &admin, &format!("/download/{}", usize::MAX));
    let download = download.send().await.unwrap();
    admin
        .delete(&format!("tokens/{}", token["id"].as_str().unwrap()))
        .await
        .ok(204);

    for socket in [page, port] {
        ended(socket.take_while(|message| ready(message.is_ok()))).await;
    }
    ended(download.bytes_stream().take_while(|part| ready(part.is_ok()))).await;
    assert_eq!(browser.get(&dev.api(1), "/headers").await.status, 401);
}

/// Waits for the end of a stream.
async fn ended(stream: impl Stream) {
    let ended = tokio::time::timeout(WAIT_TIMEOUT, stream.for_each(|_| ready(())));
    ended.await.expect("the connection ends");
}
