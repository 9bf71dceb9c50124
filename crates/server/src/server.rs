//! Starts and stops a node.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use regent_node::agents::registry::ConnectionRegistry;
use regent_node::agents::waiting_streams::WaitingStreams;
use regent_node::agents::work_watch::WorkWatch;
use regent_node::api::Api;
use regent_node::browser_access::BrowserEndpoint;
use regent_node::cluster::ClusterHandle;
use regent_node::dispatcher;
use regent_node::gateway::admission::Admission;
use regent_node::gateway::{self, Gateway};
use regent_node::leader::client::LeaderClient;
use regent_node::leader::peer_service::RequestHandler;
use regent_node::leader::service::{self, LeaderService};
use regent_node::leases::keepalive::KeepaliveBatcher;
use regent_node::leases::waiters::{self, LeaseWaiters};
use regent_node::membership::bootstrap;
use regent_node::membership::node_info_cache::{self, NodeInfoCache};
use regent_node::membership::reconciler::MembershipReconciler;
use regent_node::metric_history::{self, MetricHistory};
use regent_node::options::{Limits, Options};
use regent_node::problems::{NodeProblems, ProblemTracker};
use regent_node::readiness::Readiness;
use regent_node::record_watch::RecordWatch;
use regent_node::replica::Node;
use regent_raft::{ClusterSecret, SecretTooShort, Sockets, StartError, Storage, Tcp, Timing, Tls};
use regent_rest::events::audit_log::AuditLog;
use regent_rest::handles::Services;
use regent_rest::status::{self, Monitor};
use regent_save_stores::recovery::admin_token;
use regent_save_stores::store::HomeStore;
use regent_save_stores::{backups, remote};
use regent_session_streams::relay::broker::StreamBroker;
use regent_session_streams::relay::clients::StreamClients;
use regent_session_streams::{Streams, client_checks};
use regent_sign_in::Providers;
use regent_types::AgentId;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{listener, renewal, timers};

/// Interval at which [`Server::ready`] checks readiness, which depends on more than one event.
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for disconnecting the agents. With the two timeouts below, a node stops within 5 s.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout for finishing the requests in flight.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for transferring the leadership and closing the store.
const STORE_TIMEOUT: Duration = Duration::from_millis(2_300);

/// Reason why a node could not be started.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options are invalid.
    #[error("{0}")]
    Options(String),
    /// The cluster secret is too short.
    #[error(transparent)]
    Secret(#[from] SecretTooShort),
    /// The port for HTTP or for peers could not be opened.
    #[error("cannot listen on {address}")]
    Listen {
        /// Address of the port.
        address: SocketAddr,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// The log, the snapshots or the peer transport could not be started.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// A running node.
pub struct Server {
    gateway: Arc<Gateway>,
    http_addr: SocketAddr,
    peer_addr: SocketAddr,
    /// Stops the HTTP server.
    http_stop: CancellationToken,
    http: JoinHandle<()>,
    /// Stops all other tasks.
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Server {
    /// Opens the ports and the data directory and starts all tasks. Returns as soon as the node answers requests, which is
    /// before the cluster is ready; see [`Server::ready`].
    ///
    /// The future is boxed, so that the server is compiled in this crate and not in each crate that starts one.
    pub fn start(options: Options) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(Self::open(options))
    }

    async fn open(mut options: Options) -> Result<Self, Error> {
        options.check().map_err(Error::Options)?;
        regent_tls::install_provider();
        // Metrics that are created before the recorder is installed are never recorded.
        regent_rest::metrics::install();
        let browsers = BrowserEndpoint::default();
        let (http_port, peer_listener) = open_ports(&mut options, &browsers).await?;
        let http_addr = options.http;
        let peer_addr = options.peer;
        set_default_addresses(&mut options);
        browsers.set_names(None, &options);

        let leader_service = Arc::new(LeaderService::default());
        let registry = ConnectionRegistry::default();
        let waiting_streams = WaitingStreams::default();
        // A simulated node keeps its data in memory and must not depend on the real disk.
        let data_dir = options.memory.is_none().then(|| options.data.clone());
        let home_store = options.home_store.as_ref().map(|setting| {
            let unusable = |error| Error::Options(format!("cannot use home-store {setting}: {error}"));
            HomeStore::open(setting).map(Arc::new).map_err(unusable)
        });
        let home_store = home_store.transpose()?;
        let work_watch = WorkWatch::default();
        let record_watch = RecordWatch::default();
        let problems = NodeProblems::default();
        let store = home_store.clone();
        let handler = Arc::new(RequestHandler::new(
            leader_service.clone(),
            registry.clone(),
            waiting_streams.clone(),
            data_dir,
            Box::new(move |header| remote::accept(store.as_ref()?, header)),
            problems.clone(),
        ));
        let node = Node::start(raft_options(&options, peer_listener)?, handler.clone()).await?;
        leader_service.attach(node.clone());
        // After the start, which creates the data folder.
        let audit_log = open_audit_log(&options)?;

        let stop = CancellationToken::new();
        let http_stop = CancellationToken::new();
        let options = Arc::new(options);
        let leader = LeaderClient::new(node.clone(), handler);
        let cluster = ClusterHandle::new(node.clone(), leader.clone());
        let readiness = Arc::new(Readiness::new(cluster.clone(), options.tls.clone()));
        let waiters = LeaseWaiters::new(cluster.clone(), leader.clone(), http_stop.clone());
        let node_info = NodeInfoCache::default();
        let history = MetricHistory::default();
        let providers = Arc::new(Providers::default());
        let api = Api::new(
            cluster.clone(),
            options.clone(),
            browsers.clone(),
            http_stop.clone(),
        );
        let gateway = Arc::new(Gateway {
            api: api.clone(),
            admission: Admission::default(),
            readiness: readiness.clone(),
            registry: registry.clone(),
            keepalives: KeepaliveBatcher::spawn(leader.clone(), stop.clone()),
            waiters: waiters.clone(),
        });
        let streams = Streams {
            api: api.clone(),
            broker: StreamBroker::new(leader.clone(), waiting_streams, options.advertise_http.clone()),
            clients: StreamClients::new(http_stop.clone()),
        };
        let monitor = Arc::new(Monitor {
            api: api.clone(),
            readiness: readiness.clone(),
            node_info: node_info.clone(),
            node_problems: problems.clone(),
            problems: ProblemTracker::default(),
        });
        let services = Services {
            gateway: gateway.clone(),
            streams: streams.clone(),
            monitor: monitor.clone(),
            history: history.clone(),
            providers: providers.clone(),
            home_store: home_store.clone(),
            work_watch: work_watch.clone(),
            record_watch: record_watch.clone(),
        };

        let tasks = TaskTracker::new();
        let members = MembershipReconciler::new(cluster.clone(), node_info.clone(), options.clone());
        // Boxed, so that tokio's code for a task is compiled once and not for each of these futures.
        let until_stopped =
            |task: BoxFuture<'static, ()>| tasks.spawn(stop.clone().run_until_cancelled_owned(task));
        // A task that gets `stop` finishes its current step first.
        tasks.spawn(members.run(stop.clone()).boxed());
        until_stopped(node_info_cache::run(node_info, node.clone(), leader).boxed());
        until_stopped(regent_rest::metrics::run_upkeep().boxed());
        until_stopped(metric_history::run(history, node.clone()).boxed());
        until_stopped(bootstrap::run(cluster.clone(), options.clone()).boxed());
        until_stopped(service::run(leader_service.clone(), node.clone()).boxed());
        until_stopped(
            dispatcher::run(
                node.clone(),
                registry.clone(),
                waiters.clone(),
                work_watch,
                record_watch,
            )
            .boxed(),
        );
        until_stopped(waiters::run(waiters).boxed());
        until_stopped(client_checks::run(streams.clone()).boxed());
        until_stopped(gateway::quorum_watch::run(gateway.clone()).boxed());
        until_stopped(gateway::orphaned_connections::run(gateway.clone()).boxed());
        tasks.spawn(timers::run(cluster.clone(), streams.broker, leader_service, stop.clone()).boxed());
        until_stopped(timers::time::run(cluster.clone()).boxed());
        until_stopped(regent_save_stores::upkeep::run(cluster.clone(), home_store, problems.clone()).boxed());
        until_stopped(status::run(monitor, providers).boxed());
        if options.memory.is_none() {
            until_stopped(admin_token::serve(cluster.clone(), options.data.clone()).boxed());
        }
        // A simulated network has neither certificates nor browsers.
        if options.sockets.is_none() {
            until_stopped(renewal::run(api, problems.clone(), registry).boxed());
            until_stopped(
                browsers
                    .follow(node.clone(), options.clone(), problems.clone())
                    .boxed(),
            );
        }
        if let Some(schedule) = options.backups.clone() {
            tasks.spawn(
                backups::run(
                    cluster.clone(),
                    readiness,
                    schedule,
                    problems.clone(),
                    stop.clone(),
                )
                .boxed(),
            );
        }
        if let Some(log) = audit_log {
            tasks.spawn(log.run(node.clone(), problems, stop.clone()).boxed());
        }
        if let Some(credentials) = options.tls.clone() {
            until_stopped(credentials.follow().boxed());
        }
        until_stopped(cluster.confirm_first_read().boxed());
        tasks.close();

        let service = Arc::new(regent_rest::HttpService::new(services));
        let http = tokio::spawn(http_port.serve(service, options.limits, http_stop.clone()));
        tracing::info!(node = %options.node, http = %http_addr, peer = %peer_addr, "node started");
        Ok(Self {
            gateway,
            http_addr,
            peer_addr,
            http_stop,
            http,
            stop,
            tasks,
        })
    }

    /// Returns the address of the HTTP port, which serves REST and agent connections.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// Returns the address of the port for peers.
    pub fn peer_addr(&self) -> SocketAddr {
        self.peer_addr
    }

    /// Returns the Raft node, for simulations that compare the states of nodes.
    #[doc(hidden)]
    pub fn node(&self) -> &Node {
        self.gateway.api.node()
    }

    /// Waits until the node can serve requests. `/readyz` reports the same.
    pub async fn ready(&self) {
        while self.gateway.readiness.prove().await.is_err() {
            tokio::time::sleep(READY_CHECK_INTERVAL).await;
        }
    }

    /// Checks whether the node can serve requests, as far as it knows without a write.
    ///
    /// # Errors
    /// The reasons why it cannot.
    pub fn check_readiness(&self) -> Result<(), Vec<String>> {
        self.gateway.readiness.check()
    }

    /// Gives the machine of `regent init` its name, and makes the token of its agent valid. Idempotent.
    ///
    /// # Errors
    /// The node is not in the member table yet, or the cluster has no quorum.
    pub async fn name_first_machine(&self, name: AgentId, agent_token: Option<&str>) -> Result<(), String> {
        let operation = regent_state::Operation::NameFirstMachine {
            node: self.gateway.api.id(),
            name,
            agent_token: agent_token
                .map(regent_save_stores::recovery::hash_token)
                .transpose()?,
        };
        let proposed = self
            .gateway
            .api
            .propose_own(operation)
            .await
            .map_err(|error| error.to_string())?;
        proposed
            .applied
            .map(drop)
            .map_err(|rejection| rejection.to_string())
    }

    /// Waits until the node has failed and returns the reason. The process should then exit with an error.
    pub async fn failed(&self) -> String {
        self.gateway.api.node().failed().await
    }

    /// Stops the node within 5 s: disconnects its agents, finishes the requests in flight, transfers the leadership and
    /// closes the store.
    pub async fn shutdown(self) {
        tracing::info!(node = %self.gateway.api.id(), "node stopping");
        self.gateway.readiness.start_draining();
        let registry = &self.gateway.registry;
        registry.close_all("this node is stopping; connect to another node");
        let mut count = registry.count();
        let disconnected = count.wait_for(|count| *count == 0);
        if tokio::time::timeout(DISCONNECT_TIMEOUT, disconnected)
            .await
            .is_err()
        {
            tracing::warn!("failed to disconnect all agents in time; continuing to stop");
        }
        // Also ends long-lived responses, such as event streams.
        self.http_stop.cancel();
        let http = self.http.abort_handle();
        if tokio::time::timeout(REQUESTS_TIMEOUT, self.http).await.is_err() {
            tracing::warn!("failed to finish all requests in time; aborting them");
            http.abort();
        }
        let stopped = self.gateway.api.node().shutdown();
        if tokio::time::timeout(STORE_TIMEOUT, stopped).await.is_err() {
            tracing::warn!("failed to close the store in time; stopping anyway");
        }
        self.stop.cancel();
        self.tasks.wait().await;
        tracing::info!(node = %self.gateway.api.id(), "node stopped");
    }
}

fn open_audit_log(options: &Options) -> Result<Option<AuditLog>, Error> {
    let Some(path) = &options.audit_log else {
        return Ok(None);
    };
    let unusable = |error| Error::Options(format!("cannot append to audit-log {}: {error}", path.display()));
    AuditLog::new(path, &options.data).map(Some).map_err(unusable)
}

/// Derives the addresses that the options leave out from the ports that were opened.
fn set_default_addresses(options: &mut Options) {
    let scheme = if options.tls.is_some() { "https" } else { "http" };
    if let Some(domain) = &mut options.session_domain {
        domain.set_defaults(scheme, options.http.port());
    }
    if options.advertise_http.is_empty() {
        options.advertise_http = format!("{scheme}://{}", options.http);
    }
    if options.advertise_peer.is_empty() {
        options.advertise_peer = options.peer.to_string();
    }
    if options.members.is_empty() {
        options
            .members
            .insert(options.node, options.advertise_peer.clone());
    }
}

fn raft_options(
    options: &Options,
    peer_listener: Option<TcpListener>,
) -> Result<regent_raft::Options, SecretTooShort> {
    Ok(regent_raft::Options {
        node: options.node,
        data: options.data.clone(),
        listen: options.peer,
        advertise_peer: options.advertise_peer.clone(),
        advertise_http: options.advertise_http.clone(),
        members: options.members.clone(),
        secret: ClusterSecret::new(&options.secret)?,
        timing: Timing {
            election_timeout: options.election_timeout,
            ..Timing::default()
        },
        snapshots: options.snapshots.clone(),
        listener: peer_listener,
        sockets: peer_sockets(options),
        storage: match &options.memory {
            Some(disk) => Storage::Memory(disk.clone()),
            None => Storage::Disk,
        },
    })
}

fn peer_sockets(options: &Options) -> Arc<dyn Sockets> {
    match (&options.sockets, &options.tls) {
        (Some(simulated), _) => simulated.clone(),
        (None, Some(credentials)) => Arc::new(Tls::new(credentials.clone())),
        (None, None) => Arc::new(Tcp),
    }
}

/// Port for REST and agent connections.
enum HttpPort {
    Tcp(tokio::net::TcpListener),
    Tls(listener::TlsPort),
    Simulated(listener::Simulated),
}

impl HttpPort {
    async fn serve(self, service: Arc<regent_rest::HttpService>, limits: Limits, stop: CancellationToken) {
        match self {
            Self::Tcp(port) => listener::serve(port, service, limits, stop).await,
            Self::Tls(port) => listener::serve(port, service, limits, stop).await,
            Self::Simulated(port) => listener::serve(port, service, limits, stop).await,
        }
    }
}

/// Opens both ports and stores their addresses in the options. In a simulation, the Raft node opens the peer port itself.
async fn open_ports(
    options: &mut Options,
    browsers: &BrowserEndpoint,
) -> Result<(HttpPort, Option<TcpListener>), Error> {
    if let Some(sockets) = &options.sockets {
        let address = options.http;
        let port = sockets.bind(address).await;
        let port = port.map_err(|source| Error::Listen { address, source })?;
        return Ok((HttpPort::Simulated(listener::Simulated(port)), None));
    }
    let http = listen(options.http_listener.take(), options.http)?;
    let peer = listen(options.peer_listener.take(), options.peer)?;
    options.http = local_address(&http)?;
    options.peer = local_address(&peer)?;
    let address = options.http;
    let http = tokio::net::TcpListener::from_std(http).map_err(|source| Error::Listen { address, source })?;
    let port = match &options.tls {
        Some(credentials) => HttpPort::Tls(listener::TlsPort::new(
            http,
            credentials.clone(),
            browsers.clone(),
        )),
        None => HttpPort::Tcp(http),
    };
    Ok((port, Some(peer)))
}

/// Returns `listener`, or opens one on `address` if there is none.
fn listen(listener: Option<TcpListener>, address: SocketAddr) -> Result<TcpListener, Error> {
    let open = || -> std::io::Result<TcpListener> {
        let listener = match listener {
            Some(listener) => listener,
            None => TcpListener::bind(address)?,
        };
        listener.set_nonblocking(true)?;
        regent_dial::detect_vanished_host(&listener)?;
        Ok(listener)
    };
    open().map_err(|source| Error::Listen { address, source })
}

fn local_address(listener: &TcpListener) -> Result<SocketAddr, Error> {
    let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
    listener.local_addr().map_err(|source| Error::Listen {
        address: unknown,
        source,
    })
}
