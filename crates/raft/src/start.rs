//! Starts a node: opens the data folder and the peer port, starts the background tasks, forms the cluster if
//! necessary, and starts openraft.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use openraft::error::{InitializeError, RaftError};
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{Member, SnapshotPolicy, raft_config};
use crate::context::{Halt, LeadershipView, NodeContext};
use crate::error::StartError;
use crate::health::heartbeats::Heartbeats;
use crate::health::monitor::Monitor;
use crate::health::{elections, slowness, watch as watchers};
use crate::log::Log;
use crate::machine::{Raft, StateMachine};
use crate::membership::identity::{NodeIdentity, members_text};
use crate::membership::identity_store::IdentityStore;
use crate::membership::manifest::{ClusterManifest, IdentityRecord};
use crate::membership::member_table::MemberTable;
use crate::membership::{bootstrap, changes, identity_store};
use crate::node::{Node, NodeParts};
use crate::options::Options;
use crate::peer_handler::{NodePeerHandler, PeerService};
use crate::propose::{self, Proposals, leader};
use crate::read::{self, Reads};
use crate::snapshot::{ReadAhead, check_format, erase, schedule};
use crate::sockets::Port;
use crate::state::{Rules, State};
use crate::time::cluster_clock::ClusterClock;
use crate::transport::listener;
use crate::transport::network::NetworkFactory;
use crate::transport::peers::Peers;

impl<S: Rules> Node<S> {
    /// Opens the data folder and the peer port, and starts the node in the background. Returns before the
    /// node has joined its cluster. [`Node::status`] reports the progress, and [`Node::failed`] a permanent
    /// failure.
    pub async fn start(options: Options, service: Arc<dyn PeerService>) -> Result<Self, StartError> {
        let lead: leader::Task = |proposals, queue| leader::run::<S>(proposals, queue).boxed();
        Ok(Self {
            parts: start_boxed(options, service, Arc::new(S::default()), lead).await?,
            state: PhantomData,
        })
    }
}

/// The future is boxed so that openraft is compiled in this crate, not in every crate that starts a node.
fn start_boxed(
    options: Options,
    service: Arc<dyn PeerService>,
    empty: Arc<dyn State>,
    lead: leader::Task,
) -> BoxFuture<'static, Result<Arc<NodeParts>, StartError>> {
    start(options, service, empty, lead).boxed()
}

async fn start(
    options: Options,
    service: Arc<dyn PeerService>,
    empty: Arc<dyn State>,
    lead: leader::Task,
) -> Result<Arc<NodeParts>, StartError> {
    // Check the settings before any file is changed. The name of the cluster is not known yet.
    raft_config("regent", &options.timing, &options.snapshots)
        .map_err(|e| StartError::Config(e.to_string()))?;
    check_format(&options.data)?;

    let read_ahead = {
        let data = options.data.clone();
        let empty = empty.clone();
        move || ReadAhead::newest(&data, &*empty)
    };
    let (log, read_ahead) = options
        .storage
        .clone()
        .open_log(&options.data, read_ahead)
        .await?;
    let record = load_or_create_record(&log, &options).await?;
    let diverged_at = identity_store::diverged_at(&log)?;
    let (machine, published) = StateMachine::open(&options.data, &log, empty, read_ahead).await?;
    let member_table = MemberTable::new(published.clone());
    let listener = listen(&options).await.map_err(StartError::Listen)?;

    let identity = Arc::new(NodeIdentity::new(
        record,
        options.members.clone(),
        member_table.clone(),
        options.secret.clone(),
        options.sockets.clone(),
    ));
    let stop = CancellationToken::new();
    let context = Arc::new(NodeContext {
        node: options.node,
        member: Member {
            peer: options.advertise_peer,
            http: options.advertise_http,
        },
        configured_members: options.members,
        peers: Arc::new(Peers::new(&identity, options.timing.peer_timeout(), &stop)),
        timing: options.timing,
        identity: identity.clone(),
        member_table,
        raft: SetOnce::new(),
        log: log.progress(),
        offload: log.offload(),
        published,
        heartbeats: Heartbeats::default(),
        leadership: watch::Sender::new(LeadershipView::default()),
        halt: watch::Sender::new(diverged_at.map(Halt::Diverged)),
        quorum_lost_since: Mutex::new(None),
        leader_lost_since: Mutex::new(None),
        disturbances: crate::disturbances::Disturbances::default(),
        stop: stop.clone(),
        tasks: TaskTracker::new(),
    });
    let clock = Arc::new(ClusterClock::new(context.clone()));
    let (proposals, proposal_queues) = Proposals::new(context.clone(), clock.clone());
    let (reads, read_queue) = Reads::new(context.clone());
    let identity_store = Arc::new(IdentityStore::new(identity.clone(), log.clone()));
    let parts = Arc::new(NodeParts {
        proposals: Arc::new(proposals),
        reads: Arc::new(reads),
        monitor: Arc::new(Monitor::new(
            context.clone(),
            clock.clone(),
            identity_store.clone(),
        )),
        identity_store,
        service,
        snapshots: machine.snapshots(),
        clock,
        context,
    });
    let handler = Arc::new(NodePeerHandler {
        context: parts.context.clone(),
        proposals: parts.proposals.clone(),
        reads: parts.reads.clone(),
        monitor: parts.monitor.clone(),
        identity_store: parts.identity_store.clone(),
        service: parts.service.clone(),
        data: options.data,
        offload: log.offload(),
    });

    let context = &parts.context;
    let clock = &parts.clock;
    let tasks = context.tasks.clone();
    // Boxed, so that tokio's code for a task is compiled once and not for each of these futures.
    tasks.spawn(listener::run(listener, identity, handler, tasks.clone(), stop).boxed());
    tasks.spawn(propose::run(parts.proposals.clone(), proposal_queues, lead).boxed());
    tasks.spawn(read::run(context.clone(), read_queue).boxed());
    tasks.spawn(watchers::watch_quorum(context.clone(), clock.clone()).boxed());
    tasks.spawn(slowness::run(context.clone()).boxed());
    tasks.spawn(watchers::stop_on_failure(context.clone()).boxed());
    tasks.spawn(watchers::watch_store(context.clone(), log.failed()).boxed());
    context.peers.set(&context.known_members());
    tasks.spawn(changes::follow_members(context.clone(), parts.monitor.clone()).boxed());
    let snapshots = options.snapshots;
    tasks.spawn({
        let parts = parts.clone();
        async move {
            let starting = start_raft(&parts, log, machine, &snapshots);
            let result = tokio::select! {
                result = starting => result,
                () = parts.context.stop.cancelled() => return,
            };
            if let Err(why) = result {
                parts.context.halt(Halt::Failed(why));
            }
        }
    });
    Ok(parts)
}

/// Returns the identity record of the data folder. Creates it if the folder is new.
async fn load_or_create_record(log: &Log, options: &Options) -> Result<IdentityRecord, StartError> {
    if let Some(record) = identity_store::load_for(log, &options.data, options.node)? {
        return Ok(record);
    }
    // Only initial members start without a record, and they must be configured. A node that joins a cluster
    // has already stored its record.
    if !options.members.contains_key(&options.node) {
        return Err(StartError::NotAMember {
            node: options.node,
            members: members_text(&options.members),
        });
    }
    let record = IdentityRecord::new(options.node);
    identity_store::store(log, &record).await?;
    Ok(record)
}

async fn listen(options: &Options) -> std::io::Result<Box<dyn Port>> {
    match &options.listener {
        Some(listener) => {
            let listener = listener.try_clone()?;
            listener.set_nonblocking(true)?;
            Ok(Box::new(tokio::net::TcpListener::from_std(listener)?))
        }
        None => options.sockets.bind(options.listen).await,
    }
}

/// Waits until the cluster is formed, then starts openraft. The bootstrap node also initializes it.
async fn start_raft(
    parts: &NodeParts,
    log: Log,
    machine: StateMachine,
    snapshots: &SnapshotPolicy,
) -> Result<(), String> {
    let context = &parts.context;
    let monitor = &parts.monitor;
    bootstrap::form_cluster(context, &parts.identity_store, monitor).await?;
    let manifest = context
        .identity
        .manifest()
        .expect("`form_cluster` returns once the manifest is stored");
    tracing::info!(node = %context.node, cluster = manifest.cluster, "cluster is formed; starting openraft");
    monitor.set_waiting_for("openraft to start");

    let config =
        raft_config(&manifest.cluster, &context.timing, snapshots).map_err(|error| error.to_string())?;
    let network = NetworkFactory {
        identity: context.identity.clone(),
        peers: context.peers.clone(),
        timeout: context.timing.replication_timeout(),
        stop: context.stop.clone(),
    };
    let store = machine.snapshots();
    let raft = Raft::new(context.node.0, Arc::new(config), network, log.clone(), machine)
        .await
        .map_err(|error| error.to_string())?;
    context
        .tasks
        .spawn(watchers::follow_raft(context.clone(), parts.clock.clone(), raft.clone()).boxed());
    if context.raft.set(raft.clone()).is_err() {
        unreachable!("openraft is started once per node");
    }

    let initialized = raft.is_initialized().await.map_err(|error| error.to_string())?;
    let tasks = &context.tasks;
    tasks.spawn(elections::run(context.clone(), raft.clone()).boxed());
    tasks.spawn(schedule::run(context.clone(), raft.clone(), snapshots.every_bytes).boxed());
    tasks.spawn(
        erase::run(
            context.clone(),
            raft.clone(),
            log,
            store,
            snapshots.erase_interval,
        )
        .boxed(),
    );
    if context.identity.is_bootstrap_node() && !initialized {
        bootstrap::distribute_manifest(context, &manifest).await;
        bootstrap::wait_for_connections(context).await;
        initialize(&raft, &manifest).await?;
    }
    Ok(())
}

async fn initialize(raft: &Raft, manifest: &ClusterManifest) -> Result<(), String> {
    let members: BTreeMap<u64, Member> = manifest
        .members
        .iter()
        .map(|(id, listed)| (*id, listed.member.clone()))
        .collect();
    match raft.initialize(members).await {
        // `NotAllowed` means that an earlier start has already initialized openraft.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
