//! Agents of the simulation: the shipped session state machine (`regent_agent::control`) with a simulated network
//! and an in-memory target.
//!
//! The shipped agent surrounds this state machine with sockets, files and a runtime. This module has minimal
//! versions of them that keep the order of steps: lease check, fence, intent, lease check, action, outcome. A [`Target`]
//! combines the host of the sessions with the agent's data folder. It survives the agent process, and replicas
//! share it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::SplitStream;
use futures::{SinkExt, StreamExt};
use hyper::Method;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use regent_agent::control::{Candidacy, ClusterIdentity, Controller, Effect, Fatal, InitialState, key_of};
use regent_agent::execute::action::{Action, result_of};
use regent_agent::execute::journal::{Intent, Outcome, RunKey};
use regent_agent::execute::recovery;
use regent_history::effects;
use regent_raft::time::system::wall_ms;
use regent_raft::{Sockets, Stream};
use regent_runtime::{Exit, Observed, ObservedState, SessionRef, StartId};
use regent_types::duration::HumanDuration;
use regent_types::frame::{CLOSE_SUPERSEDED, CommandFrame, PROTOCOL, Reason, ServerFrame};
use regent_types::{AgentId, FencingToken, LeaseName, ReplicaName, SessionName, Time};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, Join};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use super::context::{ClientContext, Location};
use super::host_lease::{self, POLL_INTERVAL};
use super::http::{ApiRequest, Client};
use super::watchdog::Watchdogs;
use crate::cluster::{HTTP, TOKEN};
use crate::machine::boot_ms;
use crate::network::address;

/// Timeout of a connection to a node, and of each message to it.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Capacity of the queues for messages and task events.
const QUEUE_LENGTH: usize = 1_024;

/// Identity and settings of an agent process.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// Id of the agent.
    pub agent: AgentId,
    /// Name of the replica, if the agent has several.
    pub replica: Option<ReplicaName>,
    /// TTL of the agent's lease in milliseconds.
    pub ttl_ms: u64,
    /// Host timeout in milliseconds. Only an agent that has one can run exclusive sessions.
    pub host_timeout_ms: Option<u64>,
}

impl AgentConfig {
    /// Returns the name of the process, which also identifies it as a lease holder.
    pub fn name(&self) -> String {
        match &self.replica {
            Some(replica) => format!("agent {}/{replica}", self.agent),
            None => format!("agent {}", self.agent),
        }
    }
}

/// Host of an agent's sessions, with the agent's persistent records. Clones share the same host.
#[derive(Clone, Default)]
pub struct Target(Arc<Mutex<TargetState>>);

/// State of a [`Target`].
#[derive(Default)]
pub struct TargetState {
    /// Sessions that exist on the host.
    pub sessions: BTreeMap<SessionName, Observed>,
    /// All session starts in their order.
    pub started: Vec<effects::SessionStart>,
    /// Watchdogs of the exclusive sessions.
    pub watchdogs: Watchdogs,
    /// API token with which the agent renews its host lease.
    pub(super) secret: Option<String>,
    fence: FencingToken,
    journal: BTreeMap<RunKey, (Intent, Option<Outcome>)>,
    membership: Option<ClusterIdentity>,
    /// Last copy of the data folder.
    pub copy: DataFolder,
}

/// Copy of an agent's data folder. The default is an empty folder.
#[derive(Clone, Default)]
pub struct DataFolder {
    sessions: BTreeMap<SessionName, Observed>,
    fence: FencingToken,
    journal: BTreeMap<RunKey, (Intent, Option<Outcome>)>,
    membership: Option<ClusterIdentity>,
}

impl Target {
    /// Locks the state.
    pub fn lock(&self) -> MutexGuard<'_, TargetState> {
        self.0.lock()
    }
}

impl TargetState {
    /// Runs the watchdogs. See [`Watchdogs::watch`].
    pub fn watch(&mut self, now: u64) {
        self.watchdogs.watch(&mut self.sessions, now);
    }

    /// Makes a new [`TargetState::copy`].
    pub fn copy_folder(&mut self) {
        self.copy = DataFolder {
            sessions: self.sessions.clone(),
            fence: self.fence,
            journal: self.journal.clone(),
            membership: self.membership.clone(),
        };
    }

    /// Replaces the data folder. The programs of the old one run until their deadlines, and those of the new one seem to have
    /// exited.
    pub fn replace_folder(&mut self, folder: DataFolder, now: u64) {
        self.watchdogs.reboot(true, now);
        (self.sessions, self.journal) = (folder.sessions, folder.journal);
        (self.fence, self.membership) = (folder.fence, folder.membership);
        for session in self
            .sessions
            .values_mut()
            .filter(|session| session.state == ObservedState::Running)
        {
            session.state = ObservedState::Exited(regent_runtime::Exit::Unknown);
        }
    }

    fn admit(&mut self, token: FencingToken) -> Result<(), Outcome> {
        if token < self.fence {
            return Err(failed(
                format!("token {token} is older than {}", self.fence),
                false,
            ));
        }
        self.fence = token;
        Ok(())
    }

    /// Completes the records of interrupted actions that took effect, and returns all outcomes.
    fn recover(&mut self) -> Vec<(RunKey, Outcome)> {
        let found: Vec<Observed> = self.sessions.values().cloned().collect();
        let mut outcomes = Vec::new();
        for (key, (intent, outcome)) in &mut self.journal {
            if outcome.is_none() {
                *outcome = recovery::resolve(intent, &found);
            }
            outcomes.extend(outcome.clone().map(|outcome| (key.clone(), outcome)));
        }
        outcomes
    }

    fn act(&mut self, action: &Action, now: u64) -> Result<serde_json::Value, Outcome> {
        // The model test of homes covers their removal.
        let Some(target) = target_of(action) else {
            return Ok(serde_json::Value::Null);
        };
        // An exclusive start has passed the fence with its permit, possibly long ago.
        if !matches!(action, Action::Start(spec) if spec.exclusive.is_some()) {
            self.admit(target.token)?;
        }
        let here = self.sessions.get(&target.session);
        if let Some(here) = here
            && here.start_id > target.start_id
        {
            return Err(failed(
                format!("the target already has start {}", here.start_id),
                false,
            ));
        }
        let same = here.is_some_and(|here| here.start_id == target.start_id);
        let has_exited = here.is_some_and(|here| matches!(here.state, ObservedState::Exited(_)));
        let is_admitted = match action {
            Action::Start(spec) => same || self.watchdogs.admit(spec, now),
            Action::Hibernate(_) | Action::Wake(_) if has_exited => {
                return Err(failed("the program has exited".to_owned(), false));
            }
            Action::Stop(..) | Action::RemoveHome(..) | Action::Hibernate(_) | Action::Wake(_) => true,
        };
        if !is_admitted {
            return Err(failed("the watchdog refuses the start".to_owned(), true));
        }
        let state = match action {
            Action::Start(_) if same => ObservedState::Running,
            Action::Start(spec) => {
                self.started.push(effects::SessionStart {
                    session: target.session.to_string(),
                    generation: target.start_id.revision.0,
                });
                let observed = Observed {
                    session: target.session.clone(),
                    start_id: target.start_id,
                    token: target.token,
                    state: ObservedState::Running,
                    pid: None,
                    port: None,
                    url: None,
                    started_at_ms: None,
                    metadata: BTreeMap::new(),
                    notes: spec.notes(),
                    scheduling: regent_runtime::Scheduling::default(),
                };
                self.sessions.insert(target.session.clone(), observed);
                ObservedState::Running
            }
            Action::Stop(..) | Action::RemoveHome(..) => {
                self.sessions.remove(&target.session);
                self.watchdogs.revoke(&target.session, target.start_id, now);
                return Ok(serde_json::Value::Null);
            }
            Action::Hibernate(_) => ObservedState::Hibernated,
            Action::Wake(_) => ObservedState::Running,
        };
        match self.sessions.get_mut(&target.session) {
            Some(here) if here.start_id == target.start_id => {
                // A repeated start returns the state of the existing session.
                if !matches!(action, Action::Start(_)) {
                    here.state = state;
                }
                Ok(result_of(here))
            }
            Some(_) | None => Err(failed(
                "the session does not exist on the target".to_owned(),
                false,
            )),
        }
    }
}

fn target_of(action: &Action) -> Option<SessionRef> {
    match action {
        Action::Start(spec) => Some(spec.session_ref()),
        Action::Stop(target, ..) | Action::Hibernate(target) | Action::Wake(target) => Some(target.clone()),
        Action::RemoveHome(..) => None,
    }
}

fn failed(error: String, retryable: bool) -> Outcome {
    Outcome::Failed {
        error,
        retryable,
        is_home_missing: false,
    }
}

pub(super) type Socket =
    WebSocketStream<Join<Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>>>;

/// State that a replica finds when it takes over: existing sessions, and outcomes of completed actions.
type Takeover = (Vec<Observed>, Vec<(RunKey, Outcome)>);

/// Events that tasks send to the main loop.
enum TaskEvent {
    Connected(Option<Box<Socket>>, Vec<Observed>),
    Finished(Box<CommandFrame>, Outcome),
    Exited(SessionName, StartId, Exit),
    TookOver(FencingToken, Result<Takeover, String>),
}

struct Agent {
    context: ClientContext,
    location: Location,
    config: AgentConfig,
    target: Target,
    rng: StdRng,
    session: Controller,
    lease_validity: Arc<Mutex<Option<(FencingToken, u64)>>>,
    /// Token under which this replica considers itself the leader.
    leading_token: Option<u64>,
    events: mpsc::Sender<TaskEvent>,
    socket: Option<SplitStream<Socket>>,
    outgoing: Option<mpsc::Sender<Message>>,
    dialing: bool,
    /// Node of the current or the last connection.
    node: usize,
    /// Number of attempts to connect since the last connection was welcomed.
    attempts: u32,
    next_dial: Option<Instant>,
}

/// Runs an agent until its machine is switched off. Restarts the process whenever it exits.
pub async fn run(
    context: ClientContext,
    location: Location,
    config: AgentConfig,
    target: Target,
    mut rng: StdRng,
) {
    loop {
        let process = StdRng::seed_from_u64(rng.random());
        let ended = tokio::select! {
            biased;
            ended = run_process(&context, location, &config, &target, process) => ended,
            never = host_lease::keep(&context, location, &config, &target) => match never {},
        };
        let now = context.now();
        context
            .trace
            .note(now, format_args!("{} exited: {ended}", config.name()));
        if let Fatal::OtherCluster { .. } = ended {
            let message = format!("{now}: {} connected to another cluster: {ended}", config.name());
            context.history().unexpected.push(message);
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn run_process(
    context: &ClientContext,
    location: Location,
    config: &AgentConfig,
    target: &Target,
    mut rng: StdRng,
) -> Fatal {
    let known = {
        let mut host = target.lock();
        InitialState {
            replica: config.replica.clone().map(|replica| Candidacy {
                replica,
                lease: LeaseName::of_agent(&config.agent),
                ttl_ms: config.ttl_ms,
                release_on_disconnect: None,
            }),
            runtime_id: format!("the target of {}", config.agent),
            boot_id: match config.host_timeout_ms {
                Some(_) => format!("boot {} of {}", host.watchdogs.boot, config.agent),
                None => String::new(),
            },
            membership: host.membership.clone(),
            highest: host.fence,
            // A replica reads the outcomes when it takes over.
            outcomes: if config.replica.is_none() {
                host.recover()
            } else {
                Vec::new()
            },
            ..InitialState::default()
        }
    };
    let (events, mut received) = mpsc::channel(QUEUE_LENGTH);
    if config.host_timeout_ms.is_some() {
        tokio::spawn(forward_exits(target.clone(), events.clone()));
    }
    let mut agent = Agent {
        context: context.clone(),
        location,
        config: config.clone(),
        target: target.clone(),
        node: rng.random_range(0..context.nodes),
        attempts: 0,
        rng,
        session: Controller::new(known),
        lease_validity: Arc::default(),
        leading_token: None,
        events,
        socket: None,
        outgoing: None,
        dialing: false,
        next_dial: Some(Instant::now()),
    };
    loop {
        if let Some(fatal) = agent.apply_effects() {
            context.history().end_tenures(&config.name(), context.now());
            return fatal;
        }
        let tick = agent.session.next_tick();
        let tick = tick.map(|at| Instant::now() + Duration::from_millis(at.saturating_sub(boot_ms())));
        tokio::select! {
            biased;
            () = until(tick) => agent.session.tick(boot_ms()),
            () = until(agent.next_dial) => agent.dial(),
            Some(event) = received.recv() => agent.on_event(event),
            message = next(&mut agent.socket) => agent.message(message),
        }
    }
}

/// Passes new exits of programs to the main loop until the process ends.
async fn forward_exits(target: Target, events: mpsc::Sender<TaskEvent>) {
    let mut seen = target.lock().watchdogs.exits.len();
    while !events.is_closed() {
        sleep(POLL_INTERVAL).await;
        let exits = target.lock().watchdogs.exits[seen..].to_vec();
        seen += exits.len();
        for (session, start_id, exit) in exits {
            let _ = events.send(TaskEvent::Exited(session, start_id, exit)).await;
        }
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

async fn next(socket: &mut Option<SplitStream<Socket>>) -> Option<Message> {
    match socket {
        Some(socket) => socket.next().await.and_then(Result::ok),
        None => std::future::pending().await,
    }
}

impl Agent {
    fn dial(&mut self) {
        self.next_dial = None;
        if self.dialing {
            return;
        }
        self.dialing = true;
        self.attempts += 1;
        self.node = (self.node + 1) % self.context.nodes;
        // Operators delete agents in runs with exclusive sessions.
        let registers = !self.session.was_welcomed() || self.config.host_timeout_ms.is_some();
        let node = self.node;
        let (context, location, config) = (self.context.clone(), self.location, self.config.clone());
        let (target, events) = (self.target.clone(), self.events.clone());
        tokio::spawn(async move {
            let found = target.lock().sessions.values().cloned().collect();
            let socket = timeout(
                DIAL_TIMEOUT,
                connect(&context, location, &config, node, registers),
            )
            .await;
            let _ = events
                .send(TaskEvent::Connected(socket.ok().flatten().map(Box::new), found))
                .await;
        });
    }

    fn on_event(&mut self, event: TaskEvent) {
        match event {
            TaskEvent::Connected(Some(socket), found) => {
                self.dialing = false;
                let (mut sink, stream) = (*socket).split();
                let (outgoing, mut waiting) = mpsc::channel::<Message>(QUEUE_LENGTH);
                tokio::spawn(async move {
                    while let Some(message) = waiting.recv().await {
                        if !matches!(timeout(DIAL_TIMEOUT, sink.send(message)).await, Ok(Ok(()))) {
                            return;
                        }
                    }
                });
                self.socket = Some(stream);
                self.outgoing = Some(outgoing);
                self.session.connected(boot_ms(), &found);
            }
            TaskEvent::Connected(None, _) => {
                self.dialing = false;
                self.schedule_dial();
            }
            TaskEvent::Finished(command, outcome) => self.session.finished(boot_ms(), &command, outcome),
            TaskEvent::Exited(session, start_id, exit) => {
                self.session.exited(boot_ms(), &session, start_id, exit, None);
            }
            TaskEvent::TookOver(token, Ok((found, outcomes))) => {
                self.session.taken_over(boot_ms(), token, &found, outcomes);
            }
            TaskEvent::TookOver(token, Err(why)) => self.session.takeover_failed(boot_ms(), token, &why),
        }
    }

    fn message(&mut self, message: Option<Message>) {
        let now = boot_ms();
        match message {
            Some(Message::Text(text)) => match ServerFrame::parse(&text) {
                Ok(Some(frame)) => self.session.frame(now, frame),
                Ok(None) => self.session.record_traffic(now),
                Err(error) => {
                    let message = format!("{} cannot read {text}: {error}", self.config.name());
                    self.context.history().unexpected.push(message);
                }
            },
            Some(Message::Close(Some(close))) if u16::from(close.code) == CLOSE_SUPERSEDED => {
                let reason = close.reason.to_string();
                self.drop_connection();
                self.session
                    .frame(now, ServerFrame::Superseded(Reason { reason }));
            }
            Some(Message::Close(_)) | None => {
                self.drop_connection();
                self.session.disconnected();
                self.schedule_dial();
            }
            Some(_) => self.session.record_traffic(now),
        }
    }

    fn drop_connection(&mut self) {
        self.socket = None;
        self.outgoing = None;
    }

    /// Schedules an attempt at the next node. Like the shipped agent, it makes the first one soon.
    fn schedule_dial(&mut self) {
        let longest = if self.attempts == 0 { 100 } else { 500 };
        let pause = Duration::from_millis(self.rng.random_range(0..longest));
        self.next_dial.get_or_insert(Instant::now() + pause);
    }

    fn apply_effects(&mut self) -> Option<Fatal> {
        self.record_lease_validity();
        if self.session.is_up() {
            self.attempts = 0;
        }
        while let Some(effect) = self.session.next_effect() {
            match effect {
                Effect::Send(frame) => self.send(Message::text(frame.to_text(Time(wall_ms())))),
                Effect::Ping => self.send(Message::Ping(bytes::Bytes::new())),
                Effect::SaveCluster(membership) => self.target.lock().membership = Some(membership),
                Effect::Execute(command) => self.start_command(command),
                Effect::TakeOver(token) => self.take_over(token),
                Effect::Forget(key) => {
                    self.target.lock().journal.remove(&key);
                }
                Effect::Remove(SessionRef { session, .. }) => {
                    self.target.lock().sessions.remove(&session);
                }
                Effect::Reconnect(_) => {
                    self.drop_connection();
                    self.schedule_dial();
                }
                // No client of the simulation connects to sessions.
                Effect::OpenStream(_) | Effect::ListHomes => {}
                Effect::Exit(fatal) => return Some(fatal),
            }
        }
        None
    }

    fn send(&mut self, message: Message) {
        let sent = self
            .outgoing
            .as_ref()
            .is_none_or(|outgoing| outgoing.try_send(message).is_ok());
        if !sent {
            self.drop_connection();
            self.session.disconnected();
            self.schedule_dial();
        }
    }

    /// Passes the validity of the lease to running actions, and records how long this replica considers itself the leader.
    fn record_lease_validity(&mut self) {
        let lease_validity = self.session.lease_validity();
        *self.lease_validity.lock() = lease_validity;
        let held = lease_validity.map(|(token, _)| token.0);
        let (now, name) = (self.context.now(), self.config.name());
        let lease = LeaseName::of_agent(&self.config.agent).to_string();
        let mut history = self.context.history();
        if self.leading_token != held {
            if let Some(before) = self.leading_token {
                history.tenure(&lease, &name, before).ended = Some(now);
            }
            if let Some(token) = held {
                history.granted(&lease, &name, token, now);
            }
            self.leading_token = held;
        }
        let Some((token, until)) = lease_validity.filter(|(_, until)| boot_ms() < *until) else {
            return;
        };
        let until = self.location.rate.when(until);
        let tenure = history.tenure(&lease, &name, token.0);
        tenure.ended = None;
        if tenure.valid.last().is_none_or(|(_, last)| *last < until) {
            tenure.valid.push((now, until));
        }
    }

    fn start_command(&mut self, command: Box<CommandFrame>) {
        let (config, target, events) = (self.config.clone(), self.target.clone(), self.events.clone());
        let (record, mut act) = (self.rng.random_range(1..80), self.rng.random_range(1..600));
        // An engine can take longer than the agent leads.
        if config.host_timeout_ms.is_some() && self.rng.random_bool(0.1) {
            act *= 20;
        }
        let (lease_validity, context) = (self.lease_validity.clone(), self.context.clone());
        tokio::spawn(async move {
            let holds_lease = |token: FencingToken| {
                let lease_validity = *lease_validity.lock();
                config.replica.is_none()
                    || lease_validity.is_some_and(|(own, until)| own == token && boot_ms() < until)
            };
            let outcome = execute(&context, &config, &target, &command, record, act, holds_lease).await;
            let _ = events.send(TaskEvent::Finished(command, outcome)).await;
        });
    }

    fn take_over(&mut self, token: FencingToken) {
        let (target, events) = (self.target.clone(), self.events.clone());
        let pause = Duration::from_millis(self.rng.random_range(1..200));
        tokio::spawn(async move {
            sleep(pause).await;
            let taken = {
                let mut host = target.lock();
                match host.admit(token) {
                    Ok(()) => {
                        let outcomes = host.recover();
                        Ok((host.sessions.values().cloned().collect(), outcomes))
                    }
                    Err(_) => Err(format!("token {token} is older than the fence")),
                }
            };
            let _ = events.send(TaskEvent::TookOver(token, taken)).await;
        });
    }
}

/// Executes a command in the same order as the shipped agent: lease check, fence, intent, lease check, action, outcome.
async fn execute(
    context: &ClientContext,
    config: &AgentConfig,
    target: &Target,
    command: &CommandFrame,
    record_ms: u64,
    act_ms: u64,
    holds_lease: impl Fn(FencingToken) -> bool,
) -> Outcome {
    let lease_not_held = || failed("the guard has expired".to_owned(), true);
    let action = match Action::parse(&config.agent, command) {
        Ok(action) => action,
        Err(error) => return failed(error, false),
    };
    let key = key_of(command);
    let session = target_of(&action).map(|target| target.session);
    sleep(Duration::from_millis(record_ms)).await;
    if !holds_lease(command.token) {
        return lease_not_held();
    }
    {
        let mut host = target.lock();
        if let Err(refused) = host.admit(command.token) {
            return refused;
        }
        let intent = Intent {
            session,
            start_id: action.start_id(),
            action: command.action.clone(),
            token: command.token,
            started_at_ms: 0,
        };
        let (_, before) = host.journal.entry(key.clone()).or_insert((intent, None));
        if let Some(outcome) = before {
            return outcome.clone();
        }
    }
    let exclusive = match &action {
        Action::Start(spec) => spec
            .exclusive
            .zip(config.host_timeout_ms)
            .map(|lease| (spec, lease)),
        Action::Stop(..) | Action::RemoveHome(..) | Action::Hibernate(_) | Action::Wake(_) => None,
    };
    if let Some((spec, (exclusive, ttl_ms))) = exclusive {
        if !host_lease::confirm(context, target, exclusive.host_token, ttl_ms).await {
            return failed("the host lease is lost".to_owned(), true);
        }
        let mut host = target.lock();
        if !holds_lease(command.token) || host.admit(command.token).is_err() {
            return lease_not_held();
        }
        let earlier = StartId::new(spec.start_id.session.0, spec.start_id.revision.0 - 1);
        host.watchdogs.revoke(&spec.session, earlier, context.now());
        host.watchdogs.grant(&spec.session, spec.start_id);
    }
    sleep(Duration::from_millis(act_ms)).await;
    // Nothing but its permit keeps an exclusive start from completing late.
    let is_late = !holds_lease(command.token) || target.lock().fence > command.token;
    if exclusive.is_none() && !holds_lease(command.token) {
        return lease_not_held();
    }
    let mut host = target.lock();
    let result = host.act(&action, context.now());
    host.watch(context.now());
    let outcome = match result {
        Ok(result) => {
            let lease = LeaseName::of_agent(&config.agent).to_string();
            let by = format!("{}: {} at the target", config.name(), command.action);
            let (token, now) = (command.token.0, context.now());
            if !is_late {
                context.history().accepted(&lease, by, token, now);
            }
            Outcome::Completed { result }
        }
        Err(outcome) => outcome,
    };
    // A newer leader may be executing the same command and will record its outcome.
    if matches!(outcome, Outcome::Failed { .. }) && host.fence > command.token {
        return outcome;
    }
    match host.journal.get_mut(&key) {
        Some((_, recorded)) => recorded.get_or_insert(outcome).clone(),
        None => outcome,
    }
}

/// Connects to a node. With `registers`, first registers the agent there.
pub(super) async fn connect(
    context: &ClientContext,
    location: Location,
    config: &AgentConfig,
    node: usize,
    registers: bool,
) -> Option<Socket> {
    let mut client = Client::new(context.clone(), location.host, config.name());
    let mut body = json!({
        "agentId": config.agent, "platform": "process", "labels": {"fleet": "all"},
        "capacity": {"maxSessions": 1_000, "cpu": "1000 cores", "memory": "4Ti"},
        "capabilities": {"runs": ["command", "image"]},
    });
    if let Some(ms) = config.host_timeout_ms {
        body["capabilities"]["hostTimeout"] = json!(HumanDuration(ms));
    }
    if registers {
        client
            .call(node, ApiRequest::new(Method::POST, "/agents/register", body))
            .await;
    }
    let to = address(node, HTTP).to_string();
    let replica = match &config.replica {
        Some(replica) => format!("&replica={replica}"),
        None => String::new(),
    };
    let url = format!(
        "ws://{to}/api/v1/agents/connect?agent_id={}{replica}&protocol={PROTOCOL}",
        config.agent
    );
    let mut request = url.into_client_request().ok()?;
    request
        .headers_mut()
        .insert("X-Agent-API-Key", TOKEN.parse().ok()?);
    let sockets: Arc<dyn Sockets> = context.network.sockets(location.host);
    let Stream { reader, writer, .. } = sockets.connect(&to).await.ok()?;
    let (socket, _) = tokio_tungstenite::client_async(request, tokio::io::join(reader, writer))
        .await
        .ok()?;
    Some(socket)
}
