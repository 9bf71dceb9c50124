//! Ways to reach the program: directly, through a proxy, or through Regent.

use std::net::SocketAddr;
use std::path::Path as FilePath;

use anyhow::{Context as _, ensure};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::client::Client;
use crate::cluster::regent::Regent;
use crate::cluster::{ports, until};
use crate::process::{self, Process, Usage};

/// A way to reach the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::workloads) enum Path {
    Direct,
    Socat,
    Nginx,
    /// Page of the session: its host name on a node, as in a browser.
    Page,
    /// Port of the session: a WebSocket, as in `regent session port-forward`.
    Port,
}

impl Path {
    const ALL: [Self; 5] = [Self::Direct, Self::Socat, Self::Nginx, Self::Page, Self::Port];

    /// Returns all paths whose programs are installed.
    pub(in crate::workloads) fn available() -> Vec<Self> {
        let is_available = |path: &Self| {
            path.program()
                .is_none_or(|program| process::find(program).is_some())
        };
        Self::ALL.into_iter().filter(is_available).collect()
    }

    /// Returns the proxy's program.
    fn program(self) -> Option<&'static str> {
        match self {
            Self::Socat => Some("socat"),
            Self::Nginx => Some("nginx"),
            Self::Direct | Self::Page | Self::Port => None,
        }
    }

    pub(in crate::workloads) fn title(self) -> &'static str {
        match self {
            Self::Direct => "stream, direct",
            Self::Socat => "stream, socat",
            Self::Nginx => "stream, nginx",
            Self::Page => "stream, page of a session",
            Self::Port => "stream, port of a session",
        }
    }

    /// Returns whether the path leads through Regent.
    pub(in crate::workloads) fn is_regent(self) -> bool {
        matches!(self, Self::Page | Self::Port)
    }

    /// Returns the number of processes between the client and the program.
    pub(super) fn hops(self) -> f64 {
        match self {
            Self::Direct => 0.0,
            Self::Socat | Self::Nginx => 1.0,
            // A node and an agent.
            Self::Page | Self::Port => 2.0,
        }
    }
}

/// A path that is ready for clients.
pub(super) struct Route {
    pub(super) path: Path,
    /// Addresses for clients: one, or one of each node.
    addresses: Vec<SocketAddr>,
    /// Headers of all requests, with their line endings.
    headers: String,
    /// Path of the WebSocket and API token.
    port: Option<(String, String)>,
    /// Processes that forward the bytes.
    pids: Vec<u32>,
    _proxy: Option<Process>,
}

impl Route {
    /// Prepares a path to the program that listens on `program`. It runs in `session`.
    pub(super) async fn prepare(
        path: Path,
        regent: &Regent,
        agent: &Process,
        session: &str,
        program: SocketAddr,
    ) -> anyhow::Result<Self> {
        let (_, folder) = regent.program()?;
        let mut route = Self {
            path,
            addresses: vec![program],
            headers: "host: localhost\r\n".to_owned(),
            port: None,
            pids: Vec::new(),
            _proxy: None,
        };
        match path {
            Path::Direct => {}
            Path::Socat | Path::Nginx => {
                let port = ports::choose(1)?[0];
                let command = if path == Path::Socat {
                    socat(port, program)
                } else {
                    nginx(port, program, folder)?
                };
                let proxy = Process::start(&command, &folder.join("proxy.log"))?;
                let address = SocketAddr::from(([127, 0, 0, 1], port));
                route.pids.push(proxy.pid());
                route = Self {
                    _proxy: Some(proxy),
                    ..route
                };
                until("a proxy", async || Ok(TcpStream::connect(address).await.is_ok())).await?;
                route.addresses = vec![address];
            }
            Path::Page | Path::Port => {
                route.addresses = regent.addresses();
                route.pids = vec![regent.members[0].pid, agent.pid()];
                if path == Path::Page {
                    route.headers = enter(regent, session).await?;
                } else {
                    let path = format!("/api/v1/sessions/{session}/ports/0");
                    route.port = Some((path, regent.token.clone()));
                }
            }
        }
        Ok(route)
    }

    /// Opens a connection to the program, through this node if the path leads through Regent.
    pub(super) async fn connect(&self, node: usize) -> anyhow::Result<Client> {
        let address = self.addresses[node % self.addresses.len()];
        match &self.port {
            Some((path, token)) => Client::open_websocket(address, path, token).await,
            None => Client::open(address, self.headers.clone()).await,
        }
        .with_context(|| self.path.title())
    }

    /// Returns the CPU time of the processes that forward the bytes, in seconds.
    pub(super) fn cpu(&self) -> anyhow::Result<f64> {
        self.pids.iter().map(|pid| Ok(Usage::of_family(*pid)?.cpu)).sum()
    }
}

fn socat(port: u16, program: SocketAddr) -> Vec<String> {
    [
        "socat".to_owned(),
        format!("TCP-LISTEN:{port},bind=127.0.0.1,reuseaddr,fork,nodelay"),
        format!("TCP:{program},nodelay"),
    ]
    .into()
}

/// Writes the configuration of a reverse proxy as in its documentation, with kept connections.
fn nginx(port: u16, program: SocketAddr, folder: &FilePath) -> anyhow::Result<Vec<String>> {
    let file = folder.join("nginx.conf");
    let data = folder.display();
    // Only one process, because the kernel would not stop the others if the benchmark were killed.
    let configuration = format!(
        "daemon off; master_process off; pid {data}/nginx.pid; error_log stderr;
        events {{}}
        http {{
            access_log off;
            client_body_temp_path {data}; proxy_temp_path {data}; fastcgi_temp_path {data};
            uwsgi_temp_path {data}; scgi_temp_path {data};
            keepalive_requests 1000000000;
            upstream program {{ server {program}; keepalive 16; keepalive_requests 1000000000; }}
            server {{
                listen 127.0.0.1:{port};
                location / {{
                    proxy_pass http://program;
                    proxy_http_version 1.1;
                    proxy_set_header Connection \"\";
                    proxy_max_temp_file_size 0;
                }}
            }}
        }}"
    );
    std::fs::write(&file, configuration)?;
    Ok(["nginx", "-e", "stderr", "-c", &file.display().to_string()]
        .map(str::to_owned)
        .into())
}

/// Opens the page of a session like a browser. Returns the headers with its host name and cookie.
async fn enter(regent: &Regent, session: &str) -> anyhow::Result<String> {
    let path = format!("/api/v1/sessions/{session}/open");
    let opened = regent.call(0, "POST", &path, Some(json!({}))).await?;
    let url = opened["url"].as_str().context("no url")?;
    let (host, path) = url
        .strip_prefix("http://")
        .and_then(|url| url.split_once('/'))
        .with_context(|| format!("not the URL of a page: {url}"))?;
    let mut stream = TcpStream::connect(regent.members[0].address).await?;
    let request = format!("GET /{path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let cookie = response
        .split_once("set-cookie: ")
        .and_then(|(_, rest)| rest.split_once(';'))
        .with_context(|| format!("the page sets no cookie: {response}"))?;
    ensure!(!cookie.0.is_empty(), "the cookie is empty");
    Ok(format!("host: {host}\r\ncookie: {}\r\n", cookie.0))
}
