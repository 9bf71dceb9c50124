//! Saves and restores the homes of this agent (decision 0046).
//!
//! [`SaveService`] polls the cluster for the list of homes that this agent works on, and keeps one task for each of them:
//!
//! 1. `worker` waits until a job is due or the save interval is over, and then for a slot in its [`Lane`].
//! 2. `jobs` asks the cluster for the job, compares it with the copy of the home on this disk, runs it, and reports the result.
//! 3. `helper` starts the helper process, which reads or writes the files, and passes its requests to the store.
//! 4. `notes` records which save the copy contains, and `cache` keeps what the next save reads from the store.
//!
//! Invariant: a job can be interrupted at any point. The cluster derives the next one from its own state, and a copy is marked
//! as incomplete before a restore touches it.

mod cache;
mod helper;
mod jobs;
mod notes;
mod worker;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use regent_client::Client;
use regent_runtime::fence::Fence;
use regent_runtime::saves::HomeAccess;
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{Runtime, RuntimeError};
use regent_types::save::{ConnectionKey, HomeWork};
use regent_types::{AgentId, Code, FencingToken, HomeId, Revision, SessionName, UserName};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use self::jobs::{Carryover, JobOutcome, Priority};
use self::notes::Notes;
use crate::options::Options;

/// Concurrent jobs of an agent in each lane, and of one user in it.
const MAX_JOBS: usize = 4;
const MAX_JOBS_PER_USER: usize = 2;
/// Timeout of a request, including its retries on other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// Delay before a due job that could not begin is requested again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a job without a connection looks for the next one.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Attempts of the save before a shutdown. The first can conflict with the commit of an interrupted job.
const LAST_SAVE_ATTEMPTS: usize = 3;
/// Time for which a shutdown waits for the control plane.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Workers that save and restore the homes of one agent.
pub(crate) struct SaveService {
    agent: AgentId,
    disk_reserve: Option<u64>,
    client: Client,
    runtime: Arc<dyn Runtime>,
    fence: Fence,
    /// Returns true while this process may act under a token.
    holds_lease: Box<dyn Fn(FencingToken) -> bool + Send + Sync>,
    /// Token under which this process leads the agent, while it is connected.
    leading: watch::Sender<Option<FencingToken>>,
    /// Key of the last connection.
    key: Mutex<ConnectionKey>,
    notes: Notes,
    /// Lets restores that have lacked room run one at a time. Two that fit only alone would otherwise both fail again.
    low_space_restore: tokio::sync::Mutex<()>,
    /// Cancelled once no more workers may start.
    closed: CancellationToken,
    workers: Mutex<BTreeMap<HomeId, Worker>>,
    slots: Mutex<BTreeMap<SlotKey, Weak<Semaphore>>>,
}

/// Task that runs the jobs of one home.
struct Worker {
    /// Latest entry of the home in the list of work.
    work: watch::Sender<HomeWork>,
    task: AbortOnDropHandle<()>,
}

/// Identifies a limit on concurrent jobs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SlotKey {
    AllUsers(Lane),
    User(Lane, UserName),
}

/// Jobs wait only for others of their lane. So a stopped session does not wait for the first save of a large home.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Background,
    Awaited,
    Export,
}

impl SaveService {
    /// Returns `None` if the runtime cannot save homes.
    pub(crate) fn new(
        options: &Options,
        client: &Client,
        runtime: Arc<dyn Runtime>,
        fence: Fence,
        holds_lease: impl Fn(FencingToken) -> bool + Send + Sync + 'static,
    ) -> Option<Arc<Self>> {
        runtime.home_access()?;
        Some(Arc::new(Self {
            agent: options.agent_id.clone(),
            disk_reserve: options.disk_reserve,
            client: client.with_timeout(REQUEST_TIMEOUT),
            runtime,
            fence,
            holds_lease: Box::new(holds_lease),
            leading: watch::Sender::new(None),
            key: Mutex::default(),
            notes: Notes::new(&options.data),
            low_space_restore: tokio::sync::Mutex::default(),
            closed: CancellationToken::new(),
            workers: Mutex::default(),
            slots: Mutex::default(),
        }))
    }

    /// Lets jobs begin under this token. Running jobs outlast a reconnect.
    pub(crate) fn set_leading(&self, token: Option<FencingToken>) {
        self.leading
            .send_if_modified(|old| std::mem::replace(old, token) != token);
    }

    pub(crate) fn set_key(&self, key: ConnectionKey) {
        *self.key.lock() = key;
    }

    fn key(&self) -> ConnectionKey {
        self.key.lock().clone()
    }

    /// Sends a request of a running job. If its connection has ended, repeats it with the key of the next one, for as long as this
    /// process holds the lease under `token`.
    async fn send_across_reconnects<T, F>(
        &self,
        token: Option<FencingToken>,
        send: impl Fn(ConnectionKey) -> F,
    ) -> Result<T, regent_client::Error>
    where
        F: Future<Output = Result<T, regent_client::Error>>,
    {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let key = self.key();
            let refusal = match send(key.clone()).await {
                Err(error) if error.code() == Some(Code::NotLeading) => error,
                result => return result,
            };
            loop {
                if Instant::now() >= deadline || !token.is_none_or(&self.holds_lease) {
                    return Err(refusal);
                }
                if self.key() != key {
                    break;
                }
                sleep(KEY_POLL_INTERVAL).await;
            }
        }
    }

    /// Follows the list of work until `ended` completes.
    pub(crate) async fn run(self: Arc<Self>, ended: impl Future<Output = ()>) {
        let mut leading = self.leading.subscribe();
        let mut seen = None;
        let follow = async {
            while leading.wait_for(Option::is_some).await.is_ok() {
                tokio::select! {
                    // The connection or the leadership has changed. Ask again, because the polled node may be gone.
                    _ = leading.changed() => {}
                    list = self.client.home_work(&self.agent, self.key(), seen.take()) => match list {
                        Ok(list) => {
                            seen = Some(list.version);
                            self.assign(list.homes);
                        }
                        Err(error) => {
                            tracing::debug!(%error, "failed to get the work on homes; retrying");
                            sleep(RETRY_INTERVAL).await;
                        }
                    }
                }
            }
        };
        tokio::select! {
            () = follow => {}
            () = ended => {}
        }
        self.workers.lock().clear();
    }

    /// Ends all workers, and saves each of their homes once more. Gives up if this process does not lead.
    pub(crate) async fn save_all(&self) {
        self.closed.cancel();
        let workers = std::mem::take(&mut *self.workers.lock());
        let saves = workers.into_values().map(|Worker { work, task }| async move {
            task.abort();
            drop(task.await);
            let mut work = work.borrow().clone();
            // Asks for a save although none is due. A job that is due comes first anyway.
            work.due = None;
            work.start_id = None;
            let _slot = self.slot(Lane::Awaited, &work.user).await;
            let mut carryover = Carryover::default();
            let mut leading = self.leading.subscribe();
            for _ in 0..LAST_SAVE_ATTEMPTS {
                // A reconnect must not use up the attempts. `wait_for_lost_lead` limits this wait.
                drop(leading.wait_for(Option::is_some).await);
                if self.run_job(&work, Priority::Normal, &mut carryover).await == JobOutcome::Done {
                    return;
                }
                sleep(RETRY_INTERVAL).await;
            }
            tracing::warn!(home = %work.home_id, "failed to save the home; its files stay on this machine");
        });
        tokio::select! {
            _ = futures::future::join_all(saves) => {}
            () = self.wait_for_lost_lead() => tracing::info!("not leading; making no last saves"),
        }
    }

    /// Returns once this process has not led for longer than a reconnect takes.
    async fn wait_for_lost_lead(&self) {
        let mut leading = self.leading.subscribe();
        while leading.wait_for(Option::is_none).await.is_ok() {
            let leads_again = leading.wait_for(Option::is_some);
            if timeout(RECONNECT_TIMEOUT, leads_again).await.is_err() {
                return;
            }
        }
    }

    /// Fails if the home of a start or a wake is only partly restored, was deleted outside of Regent, or is older than `origin`.
    pub(crate) async fn check_home(
        &self,
        session: &SessionName,
        home: HomeId,
        may_create: bool,
        origin: Option<Revision>,
    ) -> Result<(), RuntimeError> {
        let session = session.clone();
        if let Some(required) = origin
            && self.runtime.home_stamp(home, HomeStamp::Origin).await? < required
        {
            tracing::warn!(%session, %home, "the home on this disk is missing or outdated; restoring its last save");
            return Err(RuntimeError::HomeNotFound { session, home });
        }

        if may_create {
            return Ok(());
        }
        // A home without a note is complete.
        let Some(note) = self.notes.read(home).await? else {
            return Ok(());
        };
        if note.is_partial || !self.homes().has_home(home).await? {
            return Err(RuntimeError::HomeNotFound { session, home });
        }
        Ok(())
    }

    /// Ends the job of a home, and deletes the home.
    pub(crate) async fn remove_home(&self, home: HomeId, token: FencingToken) -> Result<(), RuntimeError> {
        let worker = self.workers.lock().remove(&home);
        if let Some(Worker { task, .. }) = worker {
            task.abort();
            drop(task.await);
        }
        self.runtime.remove_home(home, token).await?;
        self.notes.remove(home).await
    }

    fn homes(&self) -> &dyn HomeAccess {
        self.runtime.home_access().expect("`new` has checked that")
    }

    /// Updates the workers. Those of homes that have left the list end, together with their jobs.
    fn assign(self: &Arc<Self>, list: Vec<HomeWork>) {
        let mut workers = self.workers.lock();
        if self.closed.is_cancelled() {
            return;
        }
        let mut old = std::mem::take(&mut *workers);
        for work in list {
            let worker = old.remove(&work.home_id).unwrap_or_else(|| {
                let (sender, receiver) = watch::channel(work.clone());
                let span = tracing::info_span!("home", home = %work.home_id);
                let task = tokio::spawn(worker::run(self.clone(), receiver).instrument(span));
                Worker {
                    work: sender,
                    task: AbortOnDropHandle::new(task),
                }
            });
            worker
                .work
                .send_if_modified(|old| std::mem::replace(old, work.clone()) != work);
            workers.insert(work.home_id, worker);
        }
    }

    /// Waits until a job of this user may run. The slot is taken until the result is dropped.
    async fn slot(&self, lane: Lane, user: &UserName) -> impl Send + use<> {
        // The user's limit comes first, so that jobs above that limit take no slots from other users.
        let of_user = self.semaphore(SlotKey::User(lane, user.clone()), MAX_JOBS_PER_USER);
        let user_slot = of_user.acquire_owned().await;
        let of_lane = self.semaphore(SlotKey::AllUsers(lane), MAX_JOBS);
        let lane_slot = of_lane.acquire_owned().await;
        (user_slot, lane_slot)
    }

    /// Returns the semaphore of a limit. A semaphore exists only while a job holds it or waits for it.
    fn semaphore(&self, key: SlotKey, max_jobs: usize) -> Arc<Semaphore> {
        let mut slots = self.slots.lock();
        slots.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = slots
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(Semaphore::new(max_jobs)));
        slots.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}
