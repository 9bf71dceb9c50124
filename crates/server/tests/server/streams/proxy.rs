//! Compares messages that pass the proxy with the same messages read directly. docs/reference/ports.md lists the differences.

use std::fmt::Write as _;

use regent_harness::WAIT_TIMEOUT;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use super::support::{Site, Wire};

const GET: &str = "GET / HTTP/1.1\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
const CHUNKED: &str = "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2;x=y\r\nde\r\n0\r\n\r\n";
const TRAILERS: &str = "Transfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n1\r\na\r\n0\r\nX-Sum: 1\r\n\r\n";
/// Starts of headers that each connection has of its own, or that the proxy adds.
const IGNORED: [&str; 8] = [
    "connection:",
    "transfer-encoding:",
    "host:",
    "cookie: regent=",
    "date:",
    "x-forwarded-",
    "x-real-ip:",
    "sec-forwarded-by:",
];

/// Meaning of an HTTP message.
#[derive(Debug, PartialEq)]
struct Message {
    /// Without the version.
    first_line: String,
    headers: Vec<String>,
    body: Vec<u8>,
    trailers: Vec<String>,
}

#[tokio::test]
async fn requests_arrive_as_they_were_sent() {
    let site = Site::start().await;
    let mut requests = vec![
        format!("POST / HTTP/1.1\r\n{TRAILERS}"),
        "GET / HTTP/1.0\r\n\r\n".to_owned(),
        "OPTIONS * HTTP/1.1\r\n\r\n".to_owned(),
        "PUT / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\na".to_owned(),
        "GET / HTTP/1.1\r\nA: 2\r\nB:\r\nA: 1\r\nA_b: Zoë\r\nAuthorization: Basic a\r\nRange: bytes=0-1\r\n\r\n".to_owned(),
        format!("GET / HTTP/1.1\r\n{}\r\n", headers(97, 10)),
        format!("GET / HTTP/1.1\r\n{}\r\n", headers(1, 100_000)),
        format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(60_000)),
    ];
    for method in [
        "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "TRACE", "PROPFIND", "get",
    ] {
        let empty = "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
        let bodies = [
            "\r\n",
            "Content-Length: 0\r\n\r\n",
            "Content-Length: 1\r\n\r\na",
            CHUNKED,
            empty,
        ];
        requests.extend(bodies.map(|body| format!("{method} / HTTP/1.1\r\n{body}")));
    }
    let paths = [
        "//a//b/",
        "/a/../../b/./",
        "/%2e%2e/%2F%00%zz%",
        "/?",
        "/a?b=?&&c=%20+",
        "/a;b=c,d:@",
        "/{\"a\"}|[b]^\\",
        "/ä?ö",
        "/.regent/other",
    ];
    requests.extend(paths.map(|path| format!("GET {path} HTTP/1.1\r\n\r\n")));
    for request in requests {
        let (seen, _) = exchange(&site, &request, OK).await;
        assert_eq!(seen, read(request.as_bytes(), None).await, "{request:.200}");
    }
}

#[tokio::test]
async fn responses_arrive_as_they_were_sent() {
    let site = Site::start().await;
    let head = "HEAD / HTTP/1.1\r\n\r\n";
    let ok = |rest: &str| format!("HTTP/1.1 200 OK\r\n{rest}");
    let mut cases = vec![
        (GET, ok(CHUNKED)),
        ("GET / HTTP/1.0\r\n\r\n", ok(CHUNKED)),
        ("GET / HTTP/1.1\r\nTE: trailers\r\n\r\n", ok(TRAILERS)),
        (GET, ok("\r\nuntil the end")),
        (GET, "HTTP/1.0 200 OK\r\n\r\nuntil the end".to_owned()),
        (
            GET,
            ok("Set-Cookie: b=1\r\nA:\r\nSet-Cookie: a=ä\r\nContent-Encoding: gzip\r\n\r\nnot gzip"),
        ),
        (GET, ok(&format!("{}\r\n", headers(999, 10)))),
        (GET, ok(&format!("{}\r\n", headers(1, 200_000)))),
        (GET, "HTTP/1.1 204 No Content\r\n\r\n".to_owned()),
        (GET, "HTTP/1.1 304 Not Modified\r\nETag: 1\r\n\r\n".to_owned()),
        (head, ok("Content-Length: 5\r\n\r\n")),
        (head, ok("Content-Length: 0\r\n\r\n")),
        (head, ok("Transfer-Encoding: chunked\r\n\r\n")),
    ];
    for status in [
        "200 Fine",
        "205 Reset Content",
        "302 Found",
        "401 Unauthorized",
        "502 Bad Gateway",
        "999 Odd",
    ] {
        cases.push((
            GET,
            format!("HTTP/1.1 {status}\r\nLocation: //a/b\r\nContent-Length: 0\r\n\r\n"),
        ));
    }
    for (request, response) in cases {
        let (seen, answer) = exchange(&site, request, &response).await;
        assert_eq!(seen, read(request.as_bytes(), None).await);
        assert_eq!(
            answer,
            read(response.as_bytes(), Some(request)).await,
            "{response:.200}"
        );
    }
}

#[tokio::test]
async fn intended_differences_are_the_only_changes() {
    let site = Site::start().await;
    let spoofed = TRAILERS.replace("X-Sum", "Remote-User");
    for (sent, arrives) in [
        (
            "GET http://other/a#b HTTP/1.1\r\n\r\n".to_owned(),
            "GET /a HTTP/1.1\r\n\r\n".to_owned(),
        ),
        (
            "GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n".to_owned(),
            GET.to_owned(),
        ),
        (
            "GET / HTTP/1.1\r\nConnection: a\r\nA: 1\r\nKeep-Alive: 1\r\n\r\n".to_owned(),
            GET.to_owned(),
        ),
        (
            "GET / HTTP/1.1\r\nConnection: content-length\r\nContent-Length: 5\r\n\r\nabcde".to_owned(),
            format!("GET / HTTP/1.1\r\n{CHUNKED}"),
        ),
        (
            format!("PUT / HTTP/1.1\r\n{spoofed}"),
            format!("PUT / HTTP/1.1\r\n{}", spoofed.replace("Remote-User: 1\r\n", "")),
        ),
    ] {
        assert_eq!(
            exchange(&site, &sent, OK).await.0,
            read(arrives.as_bytes(), None).await
        );
    }
    let ok = |rest: &str| format!("HTTP/1.1 200 OK\r\n{rest}");
    for (sent, arrives) in [
        (
            format!("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n{OK}"),
            OK.to_owned(),
        ),
        (ok(TRAILERS), ok("Trailer: X-Sum\r\n\r\na")),
        (
            ok("A : 1\r\nB: 2\r\n 3\r\nno colon\r\n\r\n"),
            ok("A: 1\r\nB: 2 3\r\n\r\n"),
        ),
    ] {
        assert_eq!(
            exchange(&site, GET, &sent).await.1,
            read(arrives.as_bytes(), Some(GET)).await
        );
    }
}

#[tokio::test]
async fn errors_name_their_cause() {
    let site = Site::start().await;
    let ok = |rest: &str| format!("HTTP/1.1 200 OK\r\n{rest}\r\n");
    for (response, cause) in [
        (
            String::new(),
            "without an answer; if it speaks HTTPS, set `appProtocol: https`",
        ),
        ("SSH-2.0-OpenSSH\r\n".to_owned(), "not valid HTTP"),
        (ok("Content-Length: many\r\n"), "content-length"),
        (ok(&headers(1_001, 1)), "more than 1000 headers"),
        (ok(&headers(1, 600_000)), "more than 256 KiB"),
        (ok("Transfer-Encoding: gzip\r\n"), "other than chunked"),
        ("HTTP/1.1 101 Switching Protocols\r\n\r\n".to_owned(), "unasked"),
    ] {
        let mut client = site.request("POST /", "").await;
        let mut program = site.accept().await;
        program.head().await;
        // The node stops reading a head that is too large.
        let _ = program.0.write_all(response.as_bytes()).await;
        drop(program);
        let problem = client.problem(502).await;
        assert!(problem.contains(cause), "{cause}: {problem}");
    }

    let mut client = site.request("POST /", "").await;
    let mut program = site.accept().await;
    program.head().await;
    program.0.set_zero_linger().unwrap();
    drop(program);
    let problem = client.problem(502).await;
    assert!(problem.contains("connection to the program failed"), "{problem}");

    for (line, rest, cause) in [
        ("CONNECT other:443", "", "port-forward"),
        ("PUT /", "Transfer-Encoding: gzip, chunked\r\n", "must be chunked"),
        (
            "PUT /",
            "Transfer-Encoding: chunked\r\n\r\nno size",
            "body of the request",
        ),
    ] {
        let problem = site.request(line, rest).await.problem(400).await;
        assert!(problem.contains(cause), "{cause}: {problem}");
    }
    for (line, rest, status) in [
        ("GET /", headers(99, 1), "431"),
        ("GET /<a>", String::new(), "400"),
    ] {
        let head = site.request(line, &rest).await.head().await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
    }
}

/// Regression: the client got its own list of protocols back, and only the first `Connection` header counted.
#[tokio::test]
async fn program_chooses_the_protocol_of_an_upgrade() {
    let site = Site::start().await;
    let offer = "Connection: keep-alive\r\nConnection: upgrade\r\nUpgrade: a, b\r\n";
    let mut client = site.request("GET /", offer).await;
    let mut program = site.accept().await;
    assert!(program.head().await.contains("upgrade: a, b\r\n"));
    program
        .send("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: b\r\n\r\n")
        .await;
    assert!(client.head().await.contains("upgrade: b\r\n"));
    client.0.shutdown().await.unwrap();
    program.closed().await;
    program.send("after the end").await;
    drop(program);
    assert_eq!(client.rest().await, "after the end");
}

/// Regression: a response in HTTP/1.0 reached the client without chunks, so that a broken one looked complete.
#[tokio::test]
async fn each_part_of_a_response_arrives_before_the_next() {
    let site = Site::start().await;
    let mut client = site.request("GET /", "").await;
    let mut program = site.accept().await;
    program.head().await;
    program.send("HTTP/1.0 200 OK\r\n\r\n").await;
    assert!(client.head().await.starts_with("HTTP/1.1 200"));
    for part in ["a", "b"] {
        program.send(part).await;
        assert_eq!(client.body(6).await, format!("1\r\n{part}\r\n"));
    }
}

/// Regression: the next request was sent over the closed connection, and got no answer.
#[tokio::test]
async fn connection_whose_end_completes_a_body_is_not_reused() {
    let site = Site::start().await;
    for _ in 0..2 {
        let mut client = site.request("POST /", "Connection: close\r\n").await;
        let mut program = site.accept().await;
        program.head().await;
        program.send("HTTP/1.1 200 OK\r\n\r\nbody").await;
        drop(program);
        assert!(client.rest().await.ends_with("body\r\n0\r\n\r\n"));
    }
}

fn headers(count: usize, size: usize) -> String {
    (0..count).fold(String::new(), |mut text, n| {
        write!(text, "X-{n}: {}\r\n", "x".repeat(size)).unwrap();
        text
    })
}

/// Sends a request and its response through the proxy, and returns them as the program and the client read them.
async fn exchange(site: &Site, request: &str, response: &str) -> (Message, Message) {
    let access = format!("\r\nHost: {}\r\nCookie: {}\r\n", site.host(), site.cookie);
    let Wire(mut client) = site.send(&request.replacen("\r\n", &access, 1)).await;
    let Wire(mut program) = site.accept().await;
    let serve = async {
        let seen = read(BufReader::new(&mut program), None).await;
        // The next exchange needs a new connection.
        let (interim, last) = response.split_at(response.rfind("HTTP/1.").unwrap());
        let closing = last.replacen("\r\n", "\r\nConnection: close\r\n", 1);
        program
            .write_all([interim, &closing].concat().as_bytes())
            .await
            .unwrap();
        program.shutdown().await.unwrap();
        seen
    };
    let both = async { tokio::join!(serve, read(BufReader::new(&mut client), Some(request))) };
    timeout(WAIT_TIMEOUT, both)
        .await
        .unwrap_or_else(|_| panic!("incomplete: {request:.200}{response:.200}"))
}

/// Reads a request, or the response to `request`.
async fn read(mut from: impl AsyncBufRead + Unpin, request: Option<&str>) -> Message {
    let mut first_line = line(&mut from).await;
    if first_line.starts_with("HTTP/1.1 100") {
        fields(&mut from).await;
        first_line = line(&mut from).await;
    }
    let first_line = first_line.replace("HTTP/1.1", "").replace("HTTP/1.0", "");
    let mut headers = fields(&mut from).await;
    let value = |name: &str| headers.iter().find_map(|line| line.strip_prefix(name));
    let (mut body, mut trailers) = (Vec::new(), Vec::new());
    let is_empty = request.is_some_and(|request| {
        request.starts_with("HEAD") || first_line.contains("204") || first_line.contains("304")
    });
    match (value("transfer-encoding: "), value("content-length: ")) {
        _ if is_empty => {}
        (Some(_), _) => loop {
            let size = u64::from_str_radix(line(&mut from).await.split(';').next().unwrap(), 16).unwrap();
            if size == 0 {
                trailers = fields(&mut from).await;
                break;
            }
            (&mut from).take(size).read_to_end(&mut body).await.unwrap();
            line(&mut from).await;
        },
        (None, length) => {
            let unknown = if request.is_some() { u64::MAX } else { 0 };
            let length = length.map_or(unknown, |length| length.parse().unwrap());
            (&mut from).take(length).read_to_end(&mut body).await.unwrap();
        }
    }
    headers.retain(|line| {
        !IGNORED.iter().any(|start| line.starts_with(start)) && !line.starts_with("service-worker")
    });
    Message {
        first_line,
        headers,
        body,
        trailers,
    }
}

/// Reads headers or trailers. Only the order of those with the same name has a meaning.
async fn fields(from: &mut (impl AsyncBufRead + Unpin)) -> Vec<String> {
    let mut fields = Vec::new();
    while let Some((name, value)) = line(from).await.split_once(':') {
        fields.push((name.to_lowercase(), value.trim().to_owned()));
    }
    fields.sort_by(|a, b| a.0.cmp(&b.0));
    fields
        .into_iter()
        .map(|(name, value)| format!("{name}: {value}"))
        .collect()
}

async fn line(from: &mut (impl AsyncBufRead + Unpin)) -> String {
    let mut line = String::new();
    from.read_line(&mut line).await.unwrap();
    line.trim_end().to_owned()
}
