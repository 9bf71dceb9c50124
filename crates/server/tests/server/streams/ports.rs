//! Effects of `appProtocol` and `host` of a port.

use std::sync::Arc;

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::server::TlsStream;

use super::support::{Site, Wire};
use crate::harness::TOKEN;

/// Sends a request with the API token to a port of the session.
async fn request(site: &Site, port: u16, headers: &str) -> Wire {
    let host = format!("{}--{port}.apps.test", site.session);
    let token = format!("Authorization: Bearer {TOKEN}");
    site.send(&format!(
        "POST / HTTP/1.1\r\nHost: {host}\r\n{token}\r\n{headers}\r\n"
    ))
    .await
}

/// Returns a TLS server whose certificate is self-signed and for another name.
fn acceptor() -> TlsAcceptor {
    let made = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let config = ServerConfig::builder_with_provider(regent_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key.into());
    Arc::new(config.unwrap()).into()
}

/// Accepts a request over TLS, and sends the start of an answer.
async fn answer_with_tls(site: &Site, answer: &str) -> TlsStream<TcpStream> {
    let mut program = acceptor().accept(site.accept().await.0).await.unwrap();
    assert_eq!(program.get_ref().1.server_name(), Some("inner.test"));
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(program.read_u8().await.unwrap());
    }
    program.write_all(answer.as_bytes()).await.unwrap();
    program.flush().await.unwrap();
    program
}

#[tokio::test]
async fn https_port_accepts_any_certificate() {
    let ports = json!([{"containerPort": 1, "appProtocol": "https", "host": "inner.test:1"}]);
    let site = Site::start_with_ports(ports).await;
    // Without `close_notify`, the end of the connection completes a body, and a reset does not.
    for (is_reset, rest) in [(false, "0\r\n\r\n"), (true, "")] {
        let mut client = site.request("GET /", "Connection: close\r\n").await;
        let answer = "HTTP/1.1 201 Created\r\nLocation: https://inner.test:1/a\r\n\r\nok";
        let program = answer_with_tls(&site, answer).await;
        let head = client.head().await;
        assert!(head.contains(&format!("://{}/a\r\n", site.host())), "{head}");
        assert_eq!(client.body(7).await, "2\r\nok\r\n");
        if is_reset {
            program.get_ref().0.set_zero_linger().unwrap();
        }
        drop(program);
        assert_eq!(client.rest().await, rest);
    }

    let mut client = site
        .request("GET /", "Connection: upgrade\r\nUpgrade: a\r\n")
        .await;
    let mut program = answer_with_tls(&site, "HTTP/1.1 101 Switching Protocols\r\nUpgrade: a\r\n\r\n").await;
    assert!(client.head().await.starts_with("HTTP/1.1 101"));
    client.send("a").await;
    assert_eq!(program.read_u8().await.unwrap(), b'a');
}

#[tokio::test]
async fn wrong_protocol_of_a_port_is_named() {
    let ports = json!([{"containerPort": 1}, {"containerPort": 2, "appProtocol": "https"}]);
    let site = Site::start_with_ports(ports).await;
    let mut client = request(&site, 1, "").await;
    acceptor().accept(site.accept().await.0).await.unwrap_err();
    let problem = client.problem(502).await;
    assert!(problem.contains("set `appProtocol: https`"), "{problem}");

    let mut client = request(&site, 2, "").await;
    let mut program = site.accept().await;
    program.send("HTTP/1.1 400 Bad Request\r\n\r\n").await;
    let problem = client.problem(502).await;
    assert!(problem.contains("remove `appProtocol: https`"), "{problem}");
}

#[tokio::test]
async fn program_sees_only_its_host_and_foreign_origins() {
    let site = Site::start_with_ports(json!([{"containerPort": 1, "host": "localhost:1"}])).await;
    let url = site.node.get(&site.path()).await.ok(200)["status"]["url"].clone();
    let (scheme, _) = url.as_str().unwrap().split_once(':').unwrap();
    let own = format!("{scheme}://{}--1.apps.test", site.session);
    let (longer, inner) = (format!("{own}.other"), "http://localhost:1");
    for (sent, seen, location, shown) in [
        (&*own, inner, "http://LOCALHOST:1/a?b", &*format!("{own}/a?b")),
        (&longer, &longer, "http://localhost:10/", "http://localhost:10/"),
        ("null", "null", "/a", "/a"),
    ] {
        let mut client = request(&site, 1, &format!("Origin: {sent}\r\nReferer: {sent}/page\r\n")).await;
        let mut program = site.accept().await;
        let head = program.head().await;
        let expected = [
            "host: localhost:1",
            "x-forwarded-host: localhost:1",
            &format!("origin: {seen}"),
            &format!("referer: {seen}/page"),
        ];
        assert!(
            expected.iter().all(|line| head.lines().any(|seen| seen == *line)),
            "{head}"
        );
        let answer = format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nConnection: close\r\n\r\n");
        program.send(&answer).await;
        let head = client.head().await;
        assert!(head.contains(&format!("location: {shown}\r\n")), "{head}");
    }
}

#[tokio::test]
async fn tcp_port_has_no_address_for_browsers() {
    let site =
        Site::start_with_ports(json!([{"containerPort": 1}, {"containerPort": 2, "appProtocol": "tcp"}]))
            .await;
    let problem = request(&site, 2, "").await.problem(409).await;
    assert!(
        problem.contains(&format!("port-forward {} 2", site.session)),
        "{problem}"
    );

    let port = json!({"name": "db", "containerPort": 5432, "protocol": "TCP", "appProtocol": "tcp"});
    let manifest = json!({"metadata": {"name": "db"}, "spec": {"command": ["a"], "ports": [port]}});
    site.node.post("templates", manifest).await.ok(201);
    let path = format!(
        "sessions/{}",
        site.node.create_session_with(json!({"template": "db"})).await
    );
    let session = site
        .node
        .until(&path, "it runs", |session| session["state"] == "running")
        .await;
    assert_eq!(
        (&session["ports"], &session["status"]["url"]),
        (&json!([port]), &json!(null))
    );
    site.node.post(&format!("{path}/open"), json!({})).await.is(409);
}
