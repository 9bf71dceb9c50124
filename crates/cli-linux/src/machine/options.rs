//! The flags that `regent init` and `regent join` share, and the addresses that follow from them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::num::NonZeroU16;
use std::path::PathBuf;

use regent_types::AgentId;

use crate::certificates::check_host;
use crate::server::advertise;
use crate::usage_error::UsageError;

/// An address that only the default route leads to (RFC 5737). No packet is sent to it.
pub(super) const DEFAULT_ROUTE: &str = "192.0.2.1:9";

/// Settings of a new machine.
#[derive(Debug, clap::Args)]
pub(super) struct MachineOptions {
    /// Fixed IP address or host name at which the other machines reach this one [default: from the routing table].
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Name of this machine, and ID of its agent [default: the host name].
    #[arg(long)]
    name: Option<AgentId>,
    /// Port for the API and for agents.
    #[arg(long, value_name = "N", default_value = "8000")]
    http_port: NonZeroU16,
    /// Port for the other nodes.
    #[arg(long, value_name = "N", default_value = "7000")]
    peer_port: NonZeroU16,
    /// Run no sessions on this machine.
    #[arg(long)]
    no_agent: bool,
    /// Runtime of the agent.
    #[arg(long, value_enum, default_value = "process", conflicts_with = "no_agent")]
    runtime: AgentRuntime,
    /// Allow moving the homes of a former agent out of the way, if the cluster does not know it.
    #[arg(long)]
    set_aside: bool,
    /// Write all files below this directory, and start nothing. Needs neither root nor systemd.
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum AgentRuntime {
    /// Programs of this machine, each session in a sandbox.
    Process,
    /// Containers of the Docker engine on this machine.
    Docker,
}

impl AgentRuntime {
    /// Returns the value of `--runtime`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Docker => "docker",
        }
    }
}

/// The ports of a node: where it listens, and how others name them.
pub(super) struct NodeAddresses {
    pub(super) http: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) advertise_http: String,
    pub(super) advertise_peer: String,
    /// Address of the port for browsers, which often arrive through another interface than the nodes.
    pub(super) browsers: IpAddr,
}

impl MachineOptions {
    /// Returns the runtime of the agent, or `None` for a machine without one.
    pub(super) fn agent(&self) -> Option<AgentRuntime> {
        if self.no_agent { None } else { Some(self.runtime) }
    }

    /// Fails unless the operator has agreed that files of users leave their place.
    pub(super) fn require_set_aside(&self, reason: &str) -> Result<(), UsageError> {
        if self.set_aside {
            return Ok(());
        }
        Err(UsageError(format!(
            "{reason}. Nothing was changed. To go on without those files, add --set-aside: they then move into a folder `former-TIME`"
        )))
    }

    pub(super) fn name(&self) -> Result<AgentId, UsageError> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        AgentId::new(host.split('.').next().unwrap_or_default()).map_err(|_| {
            UsageError(format!(
                "the host name {host:?} cannot name a machine: choose a name with --name"
            ))
        })
    }

    /// Returns the addresses of the node. Without `--address`, it uses the one from which this machine reaches `destination`.
    pub(super) fn addresses(&self, destination: &str) -> Result<NodeAddresses, UsageError> {
        let host = match &self.address {
            Some(address) => address.trim_matches(['[', ']']).to_ascii_lowercase(),
            None => source_address(destination)
                .ok_or_else(|| {
                    UsageError("found no route that gives this machine an address: set --address".to_owned())
                })?
                .to_string(),
        };
        check_host(&host).map_err(UsageError)?;
        let listen = listen_address(&host)?;
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        };
        advertise::check(&host, "set --address to the address of this machine")?;
        Ok(NodeAddresses {
            http: SocketAddr::new(listen, self.http_port.get()),
            peer: SocketAddr::new(listen, self.peer_port.get()),
            advertise_http: format!("https://{host}:{}", self.http_port),
            advertise_peer: format!("{host}:{}", self.peer_port),
            browsers: if listen.is_loopback() {
                listen
            } else {
                any_address(listen)
            },
        })
    }
}

fn source_address(destination: &str) -> Option<IpAddr> {
    let destination = destination.to_socket_addrs().ok()?.next()?;
    let socket = UdpSocket::bind((any_address(destination.ip()), 0)).ok()?;
    socket.connect(destination).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn listen_address(host: &str) -> Result<IpAddr, UsageError> {
    if let Ok(address) = host.parse() {
        return Ok(address);
    }
    if host == "localhost" {
        return Ok(Ipv4Addr::LOCALHOST.into());
    }
    // A name gets all interfaces: its address can change, and Debian resolves a machine's own name to 127.0.1.1.
    let resolved = (host, 0).to_socket_addrs().ok().and_then(Iterator::min);
    let resolved = resolved.ok_or_else(|| UsageError(format!("cannot resolve {host}: correct --address")))?;
    Ok(any_address(resolved.ip()))
}

fn any_address(of_family: IpAddr) -> IpAddr {
    match of_family {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}
