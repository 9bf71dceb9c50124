//! Program of the built-in template `demo`: a web page that shows the session's details.
//!
//! It is part of the executable, so that a first session needs no other software. Listens on `PORT`, and on
//! `HOST` or loopback. Exits on SIGTERM.

use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Maximum number of parallel connections. Browsers open six.
const MAX_CONNECTIONS: usize = 32;

/// Maximum size of a request head. Browsers send about 1 KiB.
const MAX_HEAD: usize = 8 * 1024;

/// Timeout for receiving the request and for sending the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Stack size of a connection's thread.
const STACK_BYTES: usize = 128 * 1024;

/// Main function of `regent internal demo`.
pub(crate) fn demo_main() -> ExitCode {
    match serve() {
        Ok(never) => match never {},
        Err(error) => {
            let _ = writeln!(io::stderr(), "demo: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve() -> io::Result<!> {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let port: u16 = variable("PORT")
        .parse()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "PORT must be set to a port number"))?;
    let response: Arc<str> = response(&page(&[
        ("session", &variable("REGENT_SESSION")),
        ("user", &variable("REGENT_USER")),
        ("generation", &variable("REGENT_GENERATION")),
        ("agent", &variable("REGENT_AGENT")),
    ]))
    .into();
    let host = Some(variable("HOST")).filter(|host| !host.is_empty());
    let host = host.map_or(Ok(Ipv4Addr::LOCALHOST), |host| host.parse());
    let host =
        host.map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "HOST must be an IPv4 address"))?;
    let listener = TcpListener::bind((host, port))?;
    writeln!(io::stdout(), "demo: serving on http://{host}:{port}/")?;
    let open = Arc::new(AtomicUsize::new(0));
    loop {
        let (client, _) = listener.accept()?;
        if open.load(Ordering::Relaxed) >= MAX_CONNECTIONS {
            continue;
        }
        open.fetch_add(1, Ordering::Relaxed);
        let response = Arc::clone(&response);
        let done = Arc::clone(&open);
        let serve = move || {
            // Connection errors are caused by the client and need no handling.
            let _ = serve_connection(client, &response);
            done.fetch_sub(1, Ordering::Relaxed);
        };
        if std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(serve)
            .is_err()
        {
            open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

fn serve_connection(mut client: TcpStream, response: &str) -> io::Result<()> {
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut head = Vec::new();
    let mut chunk = [0; 1024];
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        let n = match client.read(&mut chunk) {
            // Hibernation interrupts a read that has a timeout; see signal(7).
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            result => result?,
        };
        if n == 0 || head.len() + n > MAX_HEAD {
            return Ok(());
        }
        head.extend_from_slice(&chunk[..n]);
    }
    client.write_all(response.as_bytes())
}

fn response(page: &str) -> String {
    format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\nContent-Length: {}\r\n\
         Cache-Control: no-store\r\nConnection: close\r\n\r\n{page}",
        page.len()
    )
}

fn page(rows: &[(&str, &str)]) -> String {
    let mut table = String::new();
    for (name, value) in rows {
        writeln!(table, "<tr><th>{name}</th><td>{}</td></tr>", escaped(value))
            .expect("writing to a string never fails");
    }
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>Regent demo session</title>\
         <style>body{{font:1.1rem system-ui;margin:3rem}}th{{text-align:left;padding-right:2rem}}</style></head>\
         <body><h1>It runs</h1><table>\n{table}</table></body></html>\n"
    )
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_escapes_its_values() {
        let page = page(&[("session", "a-demo-1"), ("user", "<script>")]);
        assert!(page.contains("a-demo-1") && page.contains("&lt;script&gt;") && !page.contains("<script>"));
        assert!(response(&page).contains(&format!("Content-Length: {}\r\n", page.len())));
    }
}
