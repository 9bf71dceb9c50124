//! `regent session port-forward`: forwards local TCP ports, or standard input and output, to a session.

mod stdio;

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use regent_client::Client;
use regent_types::SessionName;
use tokio::net::{TcpListener, TcpStream};

use crate::output;
use crate::shutdown_signals::ShutdownSignals;
use crate::usage_error::UsageError;

pub(super) const PORT_FORWARD_HELP: &str = "\
Examples:
  regent session port-forward db 5432         Forward 127.0.0.1:5432 to port 5432 of the session `db`
  regent session port-forward db 9000:5432    Forward 127.0.0.1:9000 to it
  regent session port-forward db :5432        Forward a free local port to it
  ssh -o ProxyCommand='regent session port-forward --stdio %h 22' box
                                              Log in to an SSH server on port 22 of the session `box`";

/// Delay after a failed accept. Usually the process has no free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Flags of `regent session port-forward`.
#[derive(Debug, clap::Args)]
pub(crate) struct PortForwardArgs {
    /// Name of the session.
    name: SessionName,
    /// Port inside the session, with an optional local port in front.
    #[arg(required = true, value_name = "[LOCAL:]REMOTE")]
    ports: Vec<ForwardedPort>,
    /// Local IP address to listen on.
    #[arg(long, value_name = "IP", default_value_t = IpAddr::V4(Ipv4Addr::LOCALHOST))]
    address: IpAddr,
    /// Forward standard input and output to one port instead of listening, for the `ProxyCommand` of ssh.
    #[arg(long, conflicts_with = "address")]
    stdio: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ForwardedPort {
    /// 0 chooses a free port.
    local: u16,
    remote: u16,
}

impl FromStr for ForwardedPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let port = |text: &str| {
            let port = text.parse::<u16>().ok().filter(|port| *port > 0);
            port.ok_or_else(|| format!("{text:?} is not a port: use a number from 1 to 65535"))
        };
        match text.split_once(':') {
            Some(("", remote)) => Ok(Self {
                local: 0,
                remote: port(remote)?,
            }),
            Some((local, remote)) => Ok(Self {
                local: port(local)?,
                remote: port(remote)?,
            }),
            None => port(text).map(|port| Self {
                local: port,
                remote: port,
            }),
        }
    }
}

/// Forwards connections until the process is interrupted. Each connection uses a node that answers, so the command survives
/// the loss of any node.
pub(super) async fn run(client: &Client, args: PortForwardArgs) -> anyhow::Result<()> {
    if args.stdio {
        return match *args.ports {
            [port] if port.local == port.remote => stdio::run(client, &args.name, port.remote).await,
            _ => Err(UsageError("--stdio takes one port, without a local port".to_owned()).into()),
        };
    }
    // Fails now if the session does not exist, instead of at the first connection.
    client.session(&args.name).await?;
    let mut shutdown = ShutdownSignals::new()?;
    let mut listeners = Vec::new();
    for port in &args.ports {
        let listener = TcpListener::bind((args.address, port.local))
            .await
            .with_context(|| {
                format!(
                    "cannot listen on {}:{}; choose another local port",
                    args.address, port.local
                )
            })?;
        output::line(format!(
            "forwarding {} to port {} of {}",
            listener.local_addr()?,
            port.remote,
            args.name
        ))?;
        listeners.push((listener, port.remote));
    }
    let forwarding = listeners
        .into_iter()
        .map(|(listener, port)| accept(client, &args.name, listener, port));
    tokio::select! {
        _ = join_all(forwarding) => {}
        () = shutdown.received() => {}
    }
    Ok(())
}

async fn accept(client: &Client, session: &SessionName, listener: TcpListener, port: u16) {
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                output::note(&format!("failed to accept a connection; retrying: {error}"));
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let client = client.clone();
        let session = session.clone();
        tokio::spawn(async move {
            if let Err(error) = forward(&client, &session, port, stream).await {
                output::error(&error.context(format!("connection from {from} to port {port} failed")));
            }
        });
    }
}

async fn forward(
    client: &Client,
    session: &SessionName,
    port: u16,
    mut local: TcpStream,
) -> anyhow::Result<()> {
    local.set_nodelay(true)?;
    let remote = client.connect_port(session, port).await?;
    let copied = regent_stream::copy(&mut local, remote, |_, _| {}).await;
    if copied.is_err() {
        // Resets the connection. Otherwise the local program would take the received part for all of the data.
        local.set_zero_linger()?;
    }
    Ok(copied?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed() {
        let parse = |text: &str| {
            text.parse::<ForwardedPort>()
                .map(|port| (port.local, port.remote))
        };
        assert_eq!(parse("5432"), Ok((5432, 5432)));
        assert_eq!(parse("9000:5432"), Ok((9000, 5432)));
        assert_eq!(parse(":5432"), Ok((0, 5432)));
        for bad in ["", "0", "a", "1:", "1:2:3", "65536"] {
            assert!(parse(bad).is_err(), "{bad:?} was accepted");
        }
    }
}
