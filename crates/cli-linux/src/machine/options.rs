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
/// Default of `--http-port`.
pub(super) const HTTP_PORT: u16 = 8000;
const PEER_PORT: u16 = 7000;

/// Settings of a machine.
#[derive(Debug, clap::Args)]
pub(super) struct MachineOptions {
    /// Fixed IP address or host name at which the other machines reach this one [default: from the routing table].
    ///
    /// On a machine that is already set up, moves its node to this address.
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Confirm that no copy of this machine runs elsewhere. A move needs this while the other nodes have no quorum.
    ///
    /// Otherwise the cluster can get two leaders, and lose the writes of one.
    #[arg(long)]
    pub(super) not_a_copy: bool,
    /// Name of this machine, and ID of its agent [default: the host name].
    #[arg(long)]
    name: Option<AgentId>,
    /// Port for the API and for agents [default: 8000].
    #[arg(long, value_name = "N")]
    http_port: Option<NonZeroU16>,
    /// Port for the other nodes [default: 7000].
    #[arg(long, value_name = "N")]
    peer_port: Option<NonZeroU16>,
    /// Run no sessions on this machine.
    #[arg(long)]
    no_agent: bool,
    /// Runtime of the agent [default: process].
    #[arg(long, value_enum, conflicts_with = "no_agent")]
    runtime: Option<AgentRuntime>,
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeAddresses {
    pub(super) http: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) advertise_http: String,
    pub(super) advertise_peer: String,
}

impl NodeAddresses {
    fn new(host: &str, http_port: u16, peer_port: u16) -> Result<Self, UsageError> {
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        check_host(&host).map_err(UsageError)?;
        let listen = listen_address(&host)?;
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        };
        advertise::check(&host, "set --address to the address of this machine")?;
        Ok(Self {
            http: SocketAddr::new(listen, http_port),
            peer: SocketAddr::new(listen, peer_port),
            advertise_http: format!("https://{host}:{http_port}"),
            advertise_peer: format!("{host}:{peer_port}"),
        })
    }

    /// Returns the host at which the other nodes reach this one.
    pub(super) fn host(&self) -> &str {
        let address = self.advertise_peer.as_str();
        address.rsplit_once(':').map_or(address, |(host, _)| host)
    }

    /// Returns the address of the port for browsers, which often arrive through another interface than the nodes.
    pub(super) fn browsers(&self) -> IpAddr {
        let listen = self.http.ip();
        if listen.is_loopback() {
            listen
        } else {
            any_address(listen)
        }
    }
}

impl MachineOptions {
    /// Returns the runtime of the agent, or `None` for a machine without one.
    pub(super) fn agent(&self) -> Option<AgentRuntime> {
        if self.no_agent {
            None
        } else {
            Some(self.runtime.unwrap_or(AgentRuntime::Process))
        }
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
            Some(address) => address.clone(),
            None => source_address(destination)
                .ok_or_else(|| {
                    UsageError("found no route that gives this machine an address: set --address".to_owned())
                })?
                .to_string(),
        };
        NodeAddresses::new(
            &host,
            self.http_port.map_or(HTTP_PORT, NonZeroU16::get),
            self.peer_port.map_or(PEER_PORT, NonZeroU16::get),
        )
    }

    /// Returns the addresses of a node that is already set up. It keeps those that no flag changes.
    pub(super) fn addresses_after(&self, old: &NodeAddresses) -> Result<NodeAddresses, UsageError> {
        let host = self.address.as_deref().unwrap_or(old.host());
        let http_port = self.http_port.map_or(old.http.port(), NonZeroU16::get);
        let peer_port = self.peer_port.map_or(old.peer.port(), NonZeroU16::get);
        let is_same_host = host
            .trim_matches(['[', ']'])
            .eq_ignore_ascii_case(old.host().trim_matches(['[', ']']));
        // The operator may have edited the other parts.
        if is_same_host && http_port == old.http.port() && peer_port == old.peer.port() {
            return Ok(old.clone());
        }
        let new = NodeAddresses::new(host, http_port, peer_port)?;

        // No token is at hand with which the other members could try the new ports.
        let resolved: Vec<_> = new
            .advertise_peer
            .to_socket_addrs()
            .into_iter()
            .flatten()
            .collect();
        let had_name = old.peer.ip().is_unspecified();
        let fault = if new.peer.ip().is_loopback() && !old.peer.ip().is_loopback() {
            "is a loopback address, which the other machines cannot reach"
        } else if !had_name && !resolved.iter().any(|address| is_own_address(address.ip())) {
            "is not an address of this machine"
        } else {
            return Ok(new);
        };
        Err(UsageError(format!(
            "{host} {fault}, and nothing was changed: correct --address"
        )))
    }

    pub(super) fn has_address(&self) -> bool {
        self.address.is_some()
    }

    /// Rejects flags that ask for another agent than the machine has.
    pub(super) fn check_unchanged(
        &self,
        agent: Option<&AgentId>,
        runtime: Option<AgentRuntime>,
    ) -> Result<(), UsageError> {
        let has_other_name = self.name.as_ref().zip(agent).is_some_and(|(wanted, own)| {
            // The cluster appends a number to a name that is taken.
            let base = own
                .as_str()
                .rsplit_once('-')
                .filter(|(_, number)| number.parse::<u32>().is_ok());
            wanted != own && base.is_none_or(|(base, _)| base != wanted.as_str())
        });
        let flag = if has_other_name {
            "--name"
        } else if self.no_agent && agent.is_some() {
            "--no-agent"
        } else if self.runtime.is_some() && self.runtime != runtime {
            "--runtime"
        } else {
            return Ok(());
        };
        Err(UsageError(format!(
            "this machine is already set up, and {flag} differs from its settings. Nothing was changed. Omit that flag, or run \
             `regent leave` and join again"
        )))
    }
}

/// Returns true if a program on this machine can listen on this address.
pub(crate) fn is_own_address(address: IpAddr) -> bool {
    !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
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
