//! Starts a container so that its packet filter exists before its network does.
//!
//! The engine creates a new network namespace at each start, and offers no hook before the program. So:
//!
//! 1. The container starts in the network `none`. Its entry point is the gate, which waits.
//! 2. A tool with `NET_ADMIN` joins the namespace and installs the filter.
//! 3. The agent moves the container to the network of its user.
//! 4. The gate sends packets to a reserved address until the filter rejects one. It then executes the program.
//!
//! The machine tracks the open connections of an ended container for days. They fill its table, and their packets would reach the
//! next container with that address. So another tool lists the connections of the network before step 3, keeps running, and
//! afterwards deletes those that belong to no other container.
//!
//! Invariant: safety rests on this order and not on the gate. A health check or `LD_PRELOAD` runs code before the gate opens.
//! Each step follows from the engine's state, so another replica can repeat or complete a start.
//! The order does not hold if an operator runs `docker restart`. A running agent then adds the filter late.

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
use regent_linux::firewall::{self, Rule};
use regent_linux::watchdog::START_ERROR;
use regent_runtime::RuntimeError;
use regent_runtime::exec::{CANNOT_EXECUTE, NOT_FOUND};
use regent_types::cidr::Cidr;

use crate::backend::{Backend, MachineAddresses, POLL_INTERVAL, RegentImage};
use crate::containers::ContainerPhase;
use crate::error::{engine_error, is_missing, message};
use crate::names;
use crate::tools::Tool;

const NO_NETWORK: &str = "none";
/// Reserved address that every filter rejects. A packet to it fails with "permission denied" only once the container has
/// both its filter and its network. Without a network, the error is "unreachable".
const PROBE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1));
/// Address of the engine's name server in each container. It can forward queries from outside of the container's namespace.
const ENGINE_NAME_SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
/// Bounds of the time between two looks of the gate. It grows with the wait.
const MIN_GATE_INTERVAL: Duration = Duration::from_millis(10);
const MAX_GATE_INTERVAL: Duration = Duration::from_millis(500);
/// Age at which the addresses of the engine's machine are read again. Each read starts a container.
const ADDRESSES_INTERVAL: Duration = Duration::from_mins(1);
/// Attempts to move a container to a network. An attempt can fail while another replica moves the same container.
const MOVE_ATTEMPTS: usize = 10;

/// Way in which a container with a packet filter was started.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartedBy {
    /// An agent started the container outside of its user's network.
    Agent,
    /// Another client of the engine, such as `docker restart`, started the container inside of its user's network.
    OtherClient,
}

/// State that a container must have for a move to another network.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MoveIf {
    Stopped,
    Running,
}

impl Backend {
    /// Starts the container of a session, also if its network was created again since its last run.
    pub(crate) async fn start_connected(&self, id: &str) -> Result<(), Error> {
        let container = self.docker.inspect_container(id, None).await?;
        let is_filtered = names::record(&container).is_some_and(|record| record.allowed_networks.is_some());
        let notes = names::record(&container).map_or_default(|record| record.notes);
        let host = container.host_config.unwrap_or_default();
        if container.state.and_then(|state| state.running) != Some(true) {
            self.check_mounts(id, &host, &notes.folders).await?;
            self.check_user_files(id).await?;
        }
        // The holder is the container that provides Regent's executable to sessions. See `regent_image`.
        self.start_holder(&host).await?;

        // A container that needs a filter gets its network only in `open_gate`.
        let network = if is_filtered {
            NO_NETWORK
        } else {
            host.network_mode.as_deref().unwrap_or(NO_NETWORK)
        };
        self.move_to(id, network, MoveIf::Stopped).await?;
        self.start_container(id).await?;
        self.open_gate(id).await
    }

    /// Filters and connects a running container if it still waits at its gate.
    pub(crate) async fn open_gate(&self, id: &str) -> Result<(), Error> {
        self.filter_and_connect(id, StartedBy::Agent).await
    }

    /// Completes the starts and wakes of a leader that has ended. Their containers run, so their commands count as done.
    pub(crate) async fn open_gates(&self) -> Result<(), RuntimeError> {
        let Some(scope) = self.scope() else { return Ok(()) };
        self.require_separation().await?;
        let mut result = Ok(());
        for container in self.list_containers(&scope, None).await? {
            if container.phase() == ContainerPhase::Running
                && let Err(error) = self.open_gate(&container.id).await
            {
                let session = &container.identity.session;
                result = Err(engine_error(format!(
                    "cannot connect the container of session {session}"
                ))(error));
            }
        }
        result
    }

    /// Filters a container that has just started with a network, as after `docker restart`.
    pub(crate) async fn filter_foreign_start(self: Arc<Self>, id: String) {
        if let Err(error) = self.filter_and_connect(&id, StartedBy::OtherClient).await
            && !is_missing(&error)
        {
            tracing::error!(id, %error, "failed to filter a restarted container; restart its session");
        }
    }

    /// Does steps 2 and 3. Skips a container that needs no filter, or whose networks do not match `started_by`.
    async fn filter_and_connect(&self, id: &str, started_by: StartedBy) -> Result<(), Error> {
        let container = self.docker.inspect_container(id, None).await?;
        let record = names::record(&container);
        let is_restricted = record.as_ref().is_some_and(|record| record.is_restricted);
        let allowed = record.and_then(|record| record.allowed_networks);
        let joined = container
            .network_settings
            .and_then(|settings| settings.networks)
            .unwrap_or_default();
        let network = container.host_config.and_then(|host| host.network_mode);
        let (Some(allowed), Some(network)) = (allowed, network) else {
            return Ok(());
        };
        let is_connected = joined.contains_key(&network);
        match started_by {
            // An earlier call or another replica has completed the start.
            StartedBy::Agent if is_connected => return Ok(()),
            // The engine also announces the agent's own starts, which `open_gate` completes.
            StartedBy::OtherClient if !is_connected => return Ok(()),
            StartedBy::Agent | StartedBy::OtherClient => {}
        }

        // Install the filter, and meanwhile list the tracked connections of the subnet.
        let subnet = self.ipv4_subnet(&network).await?;
        let rules = if is_restricted {
            restricted_rules(&allowed)
        } else {
            self.public_rules(allowed, self.machine_addresses().await?, subnet)
        };
        let filter = Tool::Filter {
            rules,
            connection_limit: self.options.connection_limit,
            subnet,
        };
        let flush = Tool::FlushConntrack(subnet);
        let container_namespace = format!("container:{id}");
        let (filtered, listed) = tokio::join!(
            Box::pin(self.run_tool::<()>(&filter, &container_namespace)),
            Box::pin(self.run_tool::<()>(&flush, "host"))
        );
        if filtered.is_err() && self.has_stopped(id).await? {
            // A container that has exited needs no filter. Its exit is reported instead, with its log.
            return Ok(());
        }
        // Keep the tool until the end, because the removal of its container would compete with the next calls to the engine.
        let _filter_tool = filtered.map_err(|error| cannot_enforce(&error))?;
        let flush_tool = listed.map_err(|error| cannot_enforce(&error))?;

        self.move_to(id, &network, MoveIf::Running).await?;

        let flushed = async {
            let kept = self.addresses_to_keep(id, &network, started_by).await?;
            flush_tool.flush_except(&kept).await
        };
        if let Err(error) = flushed.await {
            tracing::warn!(id, %error, "failed to delete old tracked connections; retrying at the next start");
        }
        Ok(())
    }

    /// Returns the addresses of the engine's machine, cached for [`ADDRESSES_INTERVAL`].
    async fn machine_addresses(&self) -> Result<MachineAddresses, Error> {
        let mut cached = self.addresses.lock().await;
        if let Some((addresses, read_at)) = &*cached
            && read_at.elapsed() < ADDRESSES_INTERVAL
        {
            return Ok(addresses.clone());
        }
        let addresses: MachineAddresses = self.run_tool(&Tool::Addresses, "host").await?.value;
        *cached = Some((addresses.clone(), Instant::now()));
        Ok(addresses)
    }

    async fn ipv4_subnet(&self, network: &str) -> Result<Cidr, Error> {
        let network = self.docker.inspect_network(network, None).await?;
        let ranges = network.ipam.and_then(|ipam| ipam.config).unwrap_or_default();
        ranges
            .into_iter()
            .filter_map(|range| range.subnet?.parse::<Cidr>().ok())
            .find(|subnet| subnet.0.addr().is_ipv4())
            .ok_or_else(|| io::Error::other("its network has no IPv4 addresses").into())
    }

    /// Returns the rules for a container in `subnet`. The first rule that matches a packet decides.
    fn public_rules(&self, allowed: Vec<Cidr>, addresses: MachineAddresses, subnet: Cidr) -> Vec<Rule> {
        let mut rules = vec![
            Rule::LimitLocal(ENGINE_NAME_SERVER.into()),
            Rule::Reject(PROBE_ADDRESS.into()),
        ];
        rules.extend(allowed.into_iter().map(Rule::Allow));
        // Before Docker 28, and for `--dns`, the engine forwards queries from within the namespace of the container.
        rules.extend(addresses.name_servers.into_iter().map(Rule::AllowDns));

        // Allow the user's other sessions, but not the machine, which has the first address and receives broadcasts.
        let machine = subnet
            .0
            .hosts()
            .take(1)
            .chain([subnet.0.network(), subnet.0.broadcast()]);
        rules.extend(machine.map(|address| Rule::Reject(address.into())));
        rules.push(Rule::Allow(subnet));

        // The pools contain the networks of all other users.
        let pools = self.options.subnet_pools.iter().map(|pool| Cidr((*pool).into()));
        rules.extend(pools.chain(addresses.closed_networks).map(Rule::Reject));
        rules
    }

    async fn has_stopped(&self, id: &str) -> Result<bool, Error> {
        let container = self.docker.inspect_container(id, None).await?;
        Ok(container.state.and_then(|state| state.running) == Some(false))
    }

    /// Returns the addresses in a network whose tracked connections must survive the start of container `id`.
    async fn addresses_to_keep(
        &self,
        id: &str,
        network: &str,
        started_by: StartedBy,
    ) -> Result<Vec<IpAddr>, Error> {
        let network = self.docker.inspect_network(network, None).await?;
        let mut members = network.containers.unwrap_or_default();
        if started_by == StartedBy::Agent {
            // The container had no network when the connections were listed, so those with its address are stale.
            members.remove(id);
        }
        Ok(members
            .into_values()
            .filter_map(|member| member.ipv4_address?.parse::<IpNet>().ok())
            .map(|address| address.addr())
            .collect())
    }

    /// Connects a container to `network` and disconnects it from all others. Does nothing unless `condition` holds.
    async fn move_to(&self, id: &str, network: &str, condition: MoveIf) -> Result<(), Error> {
        for _ in 1..MOVE_ATTEMPTS {
            if self.try_move_to(id, network, condition).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.try_move_to(id, network, condition).await
    }

    async fn try_move_to(&self, id: &str, network: &str, condition: MoveIf) -> Result<(), Error> {
        let network_id = self.docker.inspect_network(network, None).await?.id;
        let container = self.docker.inspect_container(id, None).await?;
        let alias = names::record(&container).and_then(|record| record.alias);
        let must_run = condition == MoveIf::Running;
        if container.state.and_then(|state| state.running) != Some(must_run) {
            return Ok(());
        }

        let mut is_connected = false;
        let joined = container
            .network_settings
            .and_then(|settings| settings.networks)
            .unwrap_or_default();
        for (name, endpoint) in BTreeMap::from_iter(joined) {
            // A network that was created again has the same name but another id. The id is empty before the first run.
            let is_current = endpoint
                .network_id
                .is_none_or(|joined_id| joined_id.is_empty() || Some(joined_id) == network_id);
            if name == network && is_current {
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

        let mut endpoint = EndpointSettings::default();
        if network != NO_NETWORK {
            endpoint.aliases = alias.map(|alias| vec![alias]);
        }
        let request = NetworkConnectRequest {
            container: id.to_owned(),
            endpoint_config: Some(endpoint),
        };
        self.docker.connect_network(network, request).await
    }
}

fn restricted_rules(allowed: &[Cidr]) -> Vec<Rule> {
    let mut rules = vec![
        Rule::RejectLocal(ENGINE_NAME_SERVER.into()),
        Rule::Reject(PROBE_ADDRESS.into()),
    ];
    rules.extend(firewall::allow_only(allowed));
    rules
}

fn cannot_enforce(error: &Error) -> io::Error {
    io::Error::other(format!(
        "cannot enforce `network: public` or `restricted`: {}; `network: outbound` in the template needs no filter",
        message(error)
    ))
}

/// Returns the command that runs the gate in a container with these environment variables.
pub(crate) fn command<'a>(regent: &RegentImage, env: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut words = regent.internal(&["gate"]);
    // A dynamically linked gate also loads the image's `LD_PRELOAD`, which may need other libraries of the image. So append the
    // container's search path to the linker's `--library-path`.
    let container_path = env
        .filter_map(|variable| variable.strip_prefix("LD_LIBRARY_PATH="))
        .last();
    if let Some(container_path) = container_path
        && let Some(linker_path) = words.iter_mut().find(|word| *word == names::RELAY_FOLDER)
    {
        linker_path.extend([":", container_path]);
    }
    words
}

/// Main function of `regent internal gate`. Returns only if the program cannot be executed.
///
/// The wait has no timeout, because the engine or the agent can be away for any time. The agent removes a start that it gives up.
pub(crate) fn main(program: &OsStr, arguments: &[OsString]) -> ExitCode {
    let began = Instant::now();
    while !is_filtered_and_connected() {
        std::thread::sleep((began.elapsed() / 100).clamp(MIN_GATE_INTERVAL, MAX_GATE_INTERVAL));
    }
    let error = Command::new(program).args(arguments).exec();

    // If the write fails, the exit code still reports the failure.
    let _ = io::stderr()
        .write_all(format!("{START_ERROR}cannot execute {}: {error}\n", program.display()).as_bytes());
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound {
        NOT_FOUND
    } else {
        CANNOT_EXECUTE
    })
}

fn is_filtered_and_connected() -> bool {
    const DISCARD_PORT: u16 = 9;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    let sent = socket.and_then(|socket| socket.send_to(&[], (PROBE_ADDRESS, DISCARD_PORT)));
    sent.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}
