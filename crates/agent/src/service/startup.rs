//! Builds the service from the data folder and the runtime, and starts its background tasks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use regent_client::{Backoff, Client};
use regent_linux::deadlines::Deadlines;
use regent_linux::files;
use regent_runtime::{Observed, Runtime, run_blocking};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connect::registration;
use super::{AgentService, INITIAL_BACKOFF, MAX_BACKOFF, TAKEOVER_TIMEOUT};
use crate::control::membership::cluster_file;
use crate::control::{ClusterIdentity, Controller, InitialState};
use crate::error::Error;
use crate::execute::lease_check::LeaseCheck;
use crate::execute::{Executor, Recovered};
use crate::folder_ids::FolderIdCheck;
use crate::health::HealthChecks;
use crate::host_lease::HostLease;
use crate::options::Options;
use crate::saves::SaveService;
use crate::software::SoftwareCheck;
use crate::streams::SessionStreams;
use crate::{boots, members, self_check};

/// Timeout of a registration, including retries.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the queue for task results. Tasks wait if it is full.
const RESULT_QUEUE_CAPACITY: usize = 64;

impl AgentService {
    pub(super) async fn start(
        options: Options,
        runtime: Arc<dyn Runtime>,
        ended: CancellationToken,
    ) -> Result<Self, Error> {
        let client = Client::with_trust(&options.servers, Some(options.token.clone()), &options.trust)?
            .with_timeout(REGISTER_TIMEOUT);
        // Spreads agents over the nodes.
        let mut given = client.servers();
        let server = given.swap_remove(rand::random_range(0..given.len()));
        let members = members::follow(&client, options.data.join("members.json")).await;
        let host_lease = spawn_host_lease(&options, &client, &*runtime, &ended);

        let membership = read_membership(&options).await?;
        if let Some(known) = &membership {
            runtime.set_cluster(known.origin());
        }
        // Subscribes before the first list, so that no exit is missed.
        let events = runtime.watch();
        let found = runtime.list().await?;
        let replica = options.candidacy();
        if replica.is_none() {
            runtime.complete_starts();
        }

        let lease_check = match replica {
            Some(_) => LeaseCheck::for_replica(),
            None => LeaseCheck::unlimited(),
        };
        let mut executor = start_executor(&options, &client, &runtime, &lease_check, host_lease, &ended)?;
        let recovered = recover(executor.clone(), &options, found).await?;
        let cluster = membership.as_ref().map(|known| known.origin().clone());
        let controller = Controller::new(InitialState {
            replica,
            runtime_id: runtime.runtime_id().to_owned(),
            boot_id: runtime.deadlines().map_or_default(Deadlines::boot_id),
            boots: record_boot(&options, &*runtime).await,
            registration: Some(Box::new(registration(&options, &*runtime))),
            membership,
            highest: recovered.highest,
            outcomes: recovered.outcomes,
            parallel: options.parallel,
        });

        let (result_sender, results) = mpsc::channel(RESULT_QUEUE_CAPACITY);
        let (finding_sender, findings) = mpsc::channel(RESULT_QUEUE_CAPACITY);
        let (check_sender, checked) = mpsc::channel(1);
        let self_check_requests = Arc::<Notify>::default();
        let checks = self_check::run(
            runtime.clone(),
            options.data.clone(),
            self_check_requests.clone(),
            check_sender,
        );
        tokio::spawn(ended.clone().run_until_cancelled_owned(checks));
        let disk = executor.disk.clone();
        disk.policy.lock().reserve = options.disk_reserve;
        executor.allowed_networks = options.allowed_networks.clone().into();
        let health = HealthChecks::new(
            runtime.clone(),
            disk.clone(),
            executor.writers.clone(),
            finding_sender,
        );
        let (disk_sender, disk_events) = mpsc::channel(RESULT_QUEUE_CAPACITY);
        let watch = disk.clone().watch(health.enabled.clone(), disk_sender);
        tokio::spawn(ended.run_until_cancelled_owned(watch));

        Ok(Self {
            client,
            checked,
            software: SoftwareCheck::start(runtime.clone()),
            folder_ids: FolderIdCheck::start(&options.folders),
            changed_since_check: BTreeSet::new(),
            self_check_requests,
            health,
            disk_events,
            findings,
            streams: SessionStreams::new(
                runtime.clone(),
                executor.logs().clone(),
                disk,
                executor.writers.clone(),
                executor.saves.clone(),
            ),
            runtime,
            executor,
            controller,
            lease_check,
            events,
            shutdown_deadline: None,
            server,
            members,
            registered: false,
            cluster,
            has_led: false,
            takeover_timeout: TAKEOVER_TIMEOUT,
            auth_failures: 0,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            attempt: None,
            connection: None,
            connected_at: None,
            result_sender,
            results,
            tasks: TaskTracker::new(),
            cancel_commands: CancellationToken::new(),
            options,
        })
    }
}

/// Returns `None` if the runtime rejects exclusive sessions.
fn spawn_host_lease(
    options: &Options,
    client: &Client,
    runtime: &dyn Runtime,
    ended: &CancellationToken,
) -> Option<HostLease> {
    let deadlines = runtime.deadlines()?.clone();
    Some(HostLease::spawn(
        client.clone(),
        &options.agent_id,
        options.host_timeout,
        deadlines,
        ended.clone(),
    ))
}

/// Returns no boots for Kubernetes and for a remote engine. Their replicas find the same sessions from any machine.
async fn record_boot(options: &Options, runtime: &dyn Runtime) -> Vec<String> {
    if !runtime.is_local() {
        return Vec::new();
    }
    let data = options.data.clone();
    run_blocking(move || boots::record(&data)).await
}

/// Returns the cluster that the data folder belongs to, or `None` if the agent has never connected.
async fn read_membership(options: &Options) -> Result<Option<ClusterIdentity>, Error> {
    let path = cluster_file(&options.data);
    let read = {
        let path = path.clone();
        run_blocking(move || files::read_json::<ClusterIdentity>(&path)).await
    };
    read.map_err(|source| Error::ClusterIdentity { path, source })
}

/// Opens the executor, and runs its save service until `ended` is cancelled.
fn start_executor(
    options: &Options,
    client: &Client,
    runtime: &Arc<dyn Runtime>,
    lease_check: &LeaseCheck,
    host_lease: Option<HostLease>,
    ended: &CancellationToken,
) -> Result<Executor, Error> {
    let agent = options.agent_id.clone();
    let mut executor = Executor::open(agent, runtime.clone(), &options.data, lease_check.clone())?;
    executor.host_lease = host_lease;
    executor.folders = options.folders.clone().into();

    let lease_check = lease_check.clone();
    let holds_lease = move |token| lease_check.check(token).is_ok();
    let fence = executor.fence.clone();
    executor.saves = SaveService::new(options, client, runtime.clone(), fence, holds_lease);
    if let Some(saves) = executor.saves.clone() {
        tokio::spawn(saves.run(ended.clone().cancelled_owned()));
    }
    Ok(executor)
}

/// Reads the fence and the journal at the start.
async fn recover(executor: Executor, options: &Options, found: Vec<Observed>) -> Result<Recovered, Error> {
    if options.replica.is_none() {
        return Ok(run_blocking(move || executor.recover(&found)).await?);
    }
    // The leader may be executing unfinished journal entries. The takeover recovers them.
    Ok(Recovered {
        highest: run_blocking(move || executor.highest()).await?,
        outcomes: Vec::new(),
    })
}
