//! Program at the end of all streams: a small HTTP server that answers `GET /N` with N bytes.
//!
//! It runs in a session. The other paths lead to the same process, so its own speed does not matter.

use std::net::Ipv4Addr;

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// First argument that makes this program the server. `PORT` is its port.
pub(super) const ARGUMENT: &str = "program";
/// Headers of a request that turns the connection into a stream: N bytes, then silence.
pub(super) const UPGRADE: &str = "connection: upgrade\r\nupgrade: silence\r\n";

/// Size of the pieces of a response.
const PIECE_BYTES: usize = 256 << 10;
/// Maximum size of a request. Proxies add a few headers.
const MAX_REQUEST: usize = 8 << 10;

/// Serves forever if this program was started for this purpose. Returns otherwise.
pub(crate) fn serve_if_requested() -> anyhow::Result<()> {
    if std::env::args_os().nth(1).is_none_or(|first| first != ARGUMENT) {
        return Ok(());
    }
    let port: u16 = std::env::var("PORT").context("PORT is not set")?.parse()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        loop {
            let (client, _) = listener.accept().await?;
            client.set_nodelay(true)?;
            // An error means that the client has gone.
            tokio::spawn(serve(client));
        }
    })
}

async fn serve(mut client: TcpStream) -> anyhow::Result<()> {
    static PIECE: [u8; PIECE_BYTES] = [b'x'; PIECE_BYTES];
    let mut request = Vec::with_capacity(MAX_REQUEST);
    loop {
        request.clear();
        while !request.ends_with(b"\r\n\r\n") {
            ensure!(request.len() < MAX_REQUEST, "the request is too long");
            if client.read_buf(&mut request).await? == 0 {
                return Ok(());
            }
        }
        let text = str::from_utf8(&request)?.to_ascii_lowercase();
        let mut left: usize = text
            .strip_prefix("get /")
            .and_then(|rest| rest.split(' ').next()?.parse().ok())
            .with_context(|| format!("not a request for N bytes: {text}"))?;
        let is_upgrade = text.contains("upgrade: silence");
        let mut response = if is_upgrade {
            format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n")
        } else {
            format!("HTTP/1.1 200 OK\r\ncontent-length: {left}\r\n\r\n")
        }
        .into_bytes();
        // A small response is one piece.
        let first = left.min(MAX_REQUEST);
        response.extend_from_slice(&PIECE[..first]);
        client.write_all(&response).await?;
        left -= first;
        while left > 0 {
            let size = left.min(PIECE_BYTES);
            client.write_all(&PIECE[..size]).await?;
            left -= size;
        }
        if is_upgrade {
            client.read_u8().await?;
        }
    }
}
