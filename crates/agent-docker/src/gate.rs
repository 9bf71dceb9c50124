//! Starts a container so that its packet filter exists before its network does.
//!
//! The engine creates a new network namespace at each start, and offers no hook before the program. So:
//!
//! 1. The container starts in the network `none`. Its entry point is the gate, which waits.
//! 2. A tool with `NET_ADMIN` joins the namespace and installs the filter.
//! 3. The agent moves the container to the network of its user.
//! 4. The gate notices both, and becomes the program.
//!
//! The machine tracks the open connections of an ended container for days. So another tool lists the connections of the network
//! before step 3, and afterwards deletes those that belong to no other container.
//!
//! Invariant: safety rests on this order and not on the gate. A health check or `LD_PRELOAD` runs code before the gate opens.
//! Each step follows from the engine's state, so another replica can repeat or complete a start.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bollard::errors::Error;
use bollard::models::{EndpointSettings, NetworkConnectRequest, NetworkDisconnectRequest};
use ipnet::IpNet;
use regent_linux::firewall::Rule;
use regent_linux::watchdog::START_ERROR;
use regent_runtime::RuntimeError;
use regent_runtime::exec::{CANNOT_EXECUTE, NOT_FOUND};
use regent_types::cidr::Cidr;

use crate::backend::{Backend, POLL_INTERVAL, RegentImage};
use crate::containers::ContainerPhase;
use crate::error::{is_missing, message};
use crate::names;
use crate::tools::Tool;

const NONE: &str = "none";
/// Reserved address that every filter rejects. Without a network it is unreachable, which is another error.
const MARKER: IpAddr = IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1));
/// Timeout for the agent to connect a container.
const GATE_TIMEOUT: Duration = Duration::from_mins(2);
const GATE_INTERVAL: Duration = Duration::from_millis(10);
/// Age at which the addresses of the engine's machine are read again. That takes a container.
const ADDRESSES_INTERVAL: Duration = Duration::from_mins(1);
/// Attempts to move a container to a network. One fails if another replica does the same.
const MOVE_ATTEMPTS: usize = 10;

impl Backend {
    /// Starts the container of a session, also if its network was created again since its last run.
    pub(crate) async fn start_connected(&self, id: &str) -> Result<(), Error> {
        let container = self.docker.inspect_container(id, None).await?;
        let is_filtered = names::record(&container).is_some_and(|record| record.allowed_networks.is_some());
        if container.state.and_then(|state| state.running) != Some(true) {
            self.check_user_files(id).await?;
        }
        let host = container.host_config.unwrap_or_default();
        self.start_holder(&host).await?;
        let network = host.network_mode.filter(|_| !is_filtered);
        self.move_to(id, network.as_deref().unwrap_or(NONE), false)
            .await?;
        self.start_container(id).await?;
        self.open_gate(id).await
    }

    /// Filters and connects a running container if it waits for that.
    pub(crate) async fn open_gate(&self, id: &str) -> Result<(), Error> {
        self.filter(id, false).await
    }

    /// Completes the starts and wakes of a leader that has ended. Their containers run, so their commands count as done.
    pub(crate) async fn open_gates(&self) -> Result<(), RuntimeError> {
        let Some(scope) = self.scope() else { return Ok(()) };
        self.require_separation().await?;
        for container in self.list_containers(&scope, None).await? {
            if container.phase() == ContainerPhase::Running
                && let Err(error) = self.open_gate(&container.id).await
            {
                tracing::warn!(session = %container.identity.session, %error, "failed to connect a container; its program will not start");
            }
        }
        Ok(())
    }

    /// Filters a container that has just started with a network, as after `docker restart`.
    pub(crate) async fn filter_foreign_start(self: Arc<Self>, id: String) {
        if let Err(error) = self.filter(&id, true).await
            && !is_missing(&error)
        {
            tracing::error!(id, %error, "failed to filter a restarted container; restart its session");
        }
    }

    /// Filters and connects a container that needs a filter, if `is_connected` describes it.
    async fn filter(&self, id: &str, is_connected: bool) -> Result<(), Error> {
        let container = self.docker.inspect_container(id, None).await?;
        let allowed = names::record(&container).and_then(|record| record.allowed_networks);
        let joined = container
            .network_settings
            .and_then(|settings| settings.networks)
            .unwrap_or_default();
        let network = container.host_config.and_then(|host| host.network_mode);
        let Some((allowed, network)) =
            allowed.zip(network.filter(|name| joined.contains_key(name) == is_connected))
        else {
            return Ok(());
        };
        let (filter, subnet) = self.filter_tool(&network, allowed).await?;
        let inside = format!("container:{id}");
        let forget = Tool::Forget(subnet);
        let (tool, tracked) = tokio::join!(
            Box::pin(self.run_tool::<()>(&filter, &inside)),
            Box::pin(self.run_tool::<()>(&forget, "host"))
        );
        if tool.is_err()
            && self
                .docker
                .inspect_container(id, None)
                .await?
                .state
                .and_then(|state| state.running)
                == Some(false)
        {
            // The exit is reported, with the log.
            return Ok(());
        }
        // The removal of a tool would compete with the next calls.
        let (_tool, tracked) = tool.and_then(|tool| Ok((tool, tracked?))).map_err(|error| {
            io::Error::other(format!(
                "cannot enforce `network: public`: {}; `network: outbound` in the template needs no filter",
                message(&error)
            ))
        })?;
        self.move_to(id, &network, true).await?;
        let forget = async {
            let members = self.docker.inspect_network(&network, None).await?.containers;
            // After a foreign start, the list can already have connections of this container.
            let kept = members
                .into_iter()
                .flatten()
                .filter(|(member, _)| member != id || is_connected);
            let kept = kept.filter_map(|(_, member)| member.ipv4_address?.parse::<IpNet>().ok());
            tracked
                .forget(&kept.map(|address| address.addr()).collect::<Vec<_>>())
                .await
        };
        if let Err(error) = forget.await {
            tracing::warn!(id, %error, "failed to delete old tracked connections; retrying at the next start");
        }
        Ok(())
    }

    /// Returns the filter for a container, and its subnet.
    async fn filter_tool(&self, network: &str, allowed: Vec<Cidr>) -> Result<(Tool, Cidr), Error> {
        let mut cached = self.addresses.lock().await;
        let ([closed, name_servers], _) =
            match cached.clone().filter(|(_, at)| at.elapsed() < ADDRESSES_INTERVAL) {
                Some(addresses) => addresses,
                None => cached
                    .insert((
                        self.run_tool(&Tool::Addresses, "host").await?.value,
                        Instant::now(),
                    ))
                    .clone(),
            };
        drop(cached);
        let mut rules = vec![Rule::Reject(MARKER.into())];
        rules.extend(allowed.into_iter().map(Rule::Allow));
        // The engine forwards queries from within the namespace of the container.
        rules.extend(name_servers.into_iter().map(Rule::AllowDns));
        let network = self.docker.inspect_network(network, None).await?;
        let ranges = network.ipam.and_then(|ipam| ipam.config).unwrap_or_default();
        let mut subnets = ranges
            .into_iter()
            .filter_map(|range| range.subnet?.parse::<Cidr>().ok());
        let subnet = subnets
            .find(|subnet| subnet.0.addr().is_ipv4())
            .ok_or_else(|| io::Error::other("its network has no IPv4 addresses"))?;
        // The machine has the first address, and receives broadcasts.
        let own = subnet
            .0
            .hosts()
            .take(1)
            .chain([subnet.0.network(), subnet.0.broadcast()]);
        rules.extend(own.map(|address| Rule::Reject(address.into())));
        rules.push(Rule::Allow(subnet));
        let pools = self.options.subnet_pools.iter().map(|pool| Cidr((*pool).into()));
        rules.extend(pools.chain(closed).map(Rule::Reject));
        Ok((Tool::Filter(rules, self.options.connection_limit, subnet), subnet))
    }

    /// Makes a network the only one of a container. Does nothing unless `is_running` describes the container.
    async fn move_to(&self, id: &str, network: &str, is_running: bool) -> Result<(), Error> {
        for _ in 1..MOVE_ATTEMPTS {
            if self.try_move_to(id, network, is_running).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.try_move_to(id, network, is_running).await
    }

    async fn try_move_to(&self, id: &str, network: &str, is_running: bool) -> Result<(), Error> {
        let current = self.docker.inspect_network(network, None).await?.id;
        let container = self.docker.inspect_container(id, None).await?;
        if container.state.and_then(|state| state.running) != Some(is_running) {
            return Ok(());
        }
        let mut is_connected = false;
        let joined = container
            .network_settings
            .and_then(|settings| settings.networks)
            .unwrap_or_default();
        for (name, endpoint) in BTreeMap::from_iter(joined) {
            // The id is empty before the first run.
            if name == network
                && endpoint
                    .network_id
                    .is_none_or(|id| id.is_empty() || Some(id) == current)
            {
                is_connected = true;
            } else {
                let request = NetworkDisconnectRequest {
                    container: id.to_owned(),
                    force: Some(true),
                };
                self.docker.disconnect_network(&name, request).await?;
            }
        }
        if is_connected {
            return Ok(());
        }
        let name = container
            .config
            .and_then(|config| config.hostname)
            .filter(|_| network != NONE);
        let endpoint = EndpointSettings {
            aliases: name.map(|name| vec![name]),
            ..EndpointSettings::default()
        };
        let request = NetworkConnectRequest {
            container: id.to_owned(),
            endpoint_config: Some(endpoint),
        };
        self.docker.connect_network(network, request).await
    }
}

/// Returns the entry point for a container with these variables.
pub(crate) fn command<'a>(regent: &RegentImage, env: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut words = regent.internal(&["gate"]);
    // A dynamically linked gate also loads the image's `LD_PRELOAD`, and the libraries which that needs.
    if let Some(path) = env
        .filter_map(|variable| variable.strip_prefix("LD_LIBRARY_PATH="))
        .last()
        && let Some(own) = words.iter_mut().find(|word| *word == names::RELAY_FOLDER)
    {
        own.extend([":", path]);
    }
    words
}

/// Main function of `regent internal gate`. Returns only if the program cannot be executed.
pub(crate) fn main(program: &OsStr, arguments: &[OsString]) -> ExitCode {
    let deadline = Instant::now() + GATE_TIMEOUT;
    let error = loop {
        let sent =
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| socket.send_to(&[], (MARKER, 9)));
        if sent.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            break Command::new(program).args(arguments).exec();
        }
        if Instant::now() >= deadline {
            break io::Error::other("the agent has not filtered the network of the container");
        }
        std::thread::sleep(GATE_INTERVAL);
    };
    // The exit code tells the same.
    let _ = io::stderr()
        .write_all(format!("{START_ERROR}cannot execute {}: {error}\n", program.display()).as_bytes());
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound {
        NOT_FOUND
    } else {
        CANNOT_EXECUTE
    })
}
