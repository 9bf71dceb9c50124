//! Scripted gateway and fake runtime for tests of the whole agent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::future::FutureExt as _;
use futures::stream::{self, BoxStream, StreamExt};
use regent_runtime::exec::{LogStream, ProgramControl, StartedProgram};
use regent_runtime::fence::FenceError;
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{
    Exit, Observed, ObservedState, Runtime, RuntimeError, RuntimeEvent, RuntimeKind, SessionRef, StartId,
    StartSpec, TemplateKind,
};
use regent_stream::BoxedDuplex;
use regent_types::agent::Isolation;
use regent_types::exec::TerminalSize;
use regent_types::frame::{AgentFrame, CommandFrame, Hello, ServerFrame};
use regent_types::observe::SessionUsage;
use regent_types::stream::{ExecRequest, LogRequest, PortTarget};
use regent_types::{CommandId, FencingToken, HomeId, Revision, SessionName};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Semaphore, broadcast, mpsc};
use tokio_util::sync::CancellationToken;

/// Timeout of every wait. Only reached by failing tests.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Longer than any test, so that no lease expires.
const LEASE_TTL_MS: u64 = 600_000;

/// Upper bound of the fencing tokens of a deleted agent.
pub(crate) const LAST_TOKEN: u64 = 20;

pub(crate) const TOKEN: &str = "regent_secret";

/// Node that serves the registration and the WebSocket of agents.
pub(crate) struct Gateway {
    pub(crate) url: String,
    pub(crate) registrations: Arc<AtomicUsize>,
    /// Refuses further connections, as for a deleted agent.
    pub(crate) is_deleted: Arc<AtomicBool>,
    links: mpsc::UnboundedReceiver<Link>,
}

#[derive(Clone)]
struct GatewayState {
    links: mpsc::UnboundedSender<Link>,
    registrations: Arc<AtomicUsize>,
    is_deleted: Arc<AtomicBool>,
}

/// Gateway's end of a connection.
pub(crate) struct Link {
    pub(crate) query: String,
    from_agent: mpsc::UnboundedReceiver<Message>,
    to_agent: mpsc::UnboundedSender<Message>,
}

impl Gateway {
    pub(crate) async fn start() -> Self {
        let (links, accepted) = mpsc::unbounded_channel();
        let registrations = Arc::new(AtomicUsize::new(0));
        let is_deleted = Arc::new(AtomicBool::new(false));
        let state = GatewayState {
            links,
            registrations: registrations.clone(),
            is_deleted: is_deleted.clone(),
        };
        let app = Router::new()
            .route("/api/v1/agents/register", post(register))
            .route("/api/v1/agents/connect", get(connect))
            .with_state(state);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        Self {
            url,
            registrations,
            is_deleted,
            links: accepted,
        }
    }

    /// Waits for the next connection.
    pub(crate) async fn link(&mut self) -> Link {
        with_timeout("a connection", self.links.recv()).await.unwrap()
    }

    /// Accepts the next connection and answers `hello`. Returns the received `hello`.
    pub(crate) async fn welcomed(&mut self, base: u64) -> (Link, Hello) {
        let mut link = self.link().await;
        let hello = link.hello().await;
        link.welcome(base, Some(5));
        (link, hello)
    }

    /// Accepts the next connection of a replica and waits for its campaign.
    pub(crate) async fn campaigning(&mut self) -> (Link, Hello) {
        let mut link = self.link().await;
        let hello = link.hello().await;
        link.welcome(0, None);
        assert!(matches!(link.answer().await, AgentFrame::LeaseCampaign(_)));
        (link, hello)
    }

    /// Accepts the next connection of a replica and promotes it. Returns the `hello` after its takeover.
    pub(crate) async fn led(&mut self, token: u64) -> (Link, Hello) {
        let (mut link, _) = self.campaigning().await;
        let seq = link.promote(token).await;
        link.renew(token, seq);
        let hello = link.hello().await;
        link.welcome(0, Some(token));
        (link, hello)
    }
}

async fn register(State(state): State<GatewayState>, headers: HeaderMap, body: String) -> Response {
    if headers.get("authorization").and_then(|v| v.to_str().ok()) != Some(&format!("Bearer {TOKEN}")) {
        return refused();
    }
    state.registrations.fetch_add(1, Ordering::SeqCst);
    let body: Value = serde_json::from_str(&body).unwrap();
    let agent = json!({
        "agentId": body["agentId"], "platform": body["platform"], "region": "", "status": "offline",
        "scheduling": "eligible", "capacity": body["capacity"], "allocated": { "sessions": 0, "cpu": "0", "memory": "0" },
        "activeSessions": 0, "labels": {}, "metadata": {}, "replicas": []
    });
    (StatusCode::CREATED, regent_harness::Json(agent)).into_response()
}

async fn connect(
    State(state): State<GatewayState>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    upgrade: WebSocketUpgrade,
) -> Response {
    if headers.get("authorization").and_then(|v| v.to_str().ok()) != Some(&format!("Bearer {TOKEN}")) {
        return refused();
    }
    if state.is_deleted.load(Ordering::SeqCst) {
        let problem =
            regent_types::Problem::new(regent_types::Code::Gone, "deleted").with("lastToken", LAST_TOKEN);
        return (StatusCode::GONE, regent_harness::Json(problem)).into_response();
    }
    upgrade.on_upgrade(move |socket| forward_messages(socket, state, query.unwrap_or_default()))
}

fn refused() -> Response {
    let problem = regent_types::Problem::new(regent_types::Code::Unauthenticated, "unknown token");
    (StatusCode::UNAUTHORIZED, regent_harness::Json(problem)).into_response()
}

async fn forward_messages(mut socket: WebSocket, state: GatewayState, query: String) {
    let (read, from_agent) = mpsc::unbounded_channel();
    let (to_agent, mut to_write) = mpsc::unbounded_channel();
    let link = Link {
        query,
        from_agent,
        to_agent,
    };
    if state.links.send(link).is_err() {
        return;
    }
    loop {
        tokio::select! {
            message = socket.recv() => match message {
                Some(Ok(message)) => { let _ = read.send(message); }
                _ => return,
            },
            // Dropping a link drops its socket, like a killed node.
            message = to_write.recv() => match message {
                Some(message) => if socket.send(message).await.is_err() { return; },
                None => return,
            },
        }
    }
}

impl Link {
    pub(crate) fn send(&self, frame: &Value) {
        self.send_text(&frame.to_string());
    }

    pub(crate) fn send_text(&self, text: &str) {
        self.to_agent.send(Message::text(text)).unwrap();
    }

    pub(crate) fn command(&self, id: &str, action: &str, session: &str, token: u64) {
        let frame = CommandFrame {
            command_id: CommandId::new(id).unwrap(),
            run: 1,
            action: action.to_owned(),
            payload: json!({
                "sessionId": session, "startId": "1-1", "homeId": regent_conformance::home(session).id, "generation": 1, "user": "alice", "template": "demo",
                "templateManifest": { "metadata": { "name": "demo" }, "spec": { "command": ["true"] } }
            }),
            token: FencingToken(token),
            attempt: 1,
            deadline: None,
            sender: None,
            stop: None,
        };
        self.send_text(&ServerFrame::Command(frame).to_text(None));
    }

    pub(crate) fn welcome(&self, base: u64, token: Option<u64>) {
        self.send(&json!({ "type": "welcome", "payload": {
            "clusterId": "c-1", "base": base, "epoch": 5, "token": token, "heartbeatMs": 100, "staleMs": 60_000,
            "protocol": 3, "node": 1 } }));
    }

    /// Grants the lease. Returns the number of the keepalive that must be acknowledged.
    pub(crate) async fn promote(&mut self, token: u64) -> u64 {
        self.send(&json!({ "type": "lease_granted", "payload": {
            "name": "agent/dev", "token": token, "ttlMs": LEASE_TTL_MS } }));
        match self.answer().await {
            AgentFrame::LeaseKeepalive(keepalive) if keepalive.token == FencingToken(token) => keepalive.seq,
            other => panic!("expected keepalive of {token}, got {other:?}"),
        }
    }

    pub(crate) fn renew(&self, token: u64, seq: u64) {
        self.send(&json!({ "type": "lease_renewed", "payload": {
            "name": "agent/dev", "token": token, "ttlMs": LEASE_TTL_MS, "seq": seq } }));
    }

    /// Waits for `hello`, ignoring heartbeats.
    pub(crate) async fn hello(&mut self) -> Hello {
        match self.answer().await {
            AgentFrame::Hello(hello) => hello,
            other => panic!("expected hello, got {other:?}"),
        }
    }

    pub(crate) fn close(&self, code: u16) {
        let frame = CloseFrame {
            code,
            reason: "requested by the test".into(),
        };
        self.to_agent.send(Message::Close(Some(frame))).unwrap();
    }

    /// Returns the next message, ignoring pings and pongs.
    pub(crate) async fn message(&mut self) -> Option<Message> {
        loop {
            match with_timeout("a message", self.from_agent.recv()).await {
                Some(Message::Ping(_) | Message::Pong(_)) => {}
                other => return other,
            }
        }
    }

    /// Returns the next frame. Panics if a message is not exactly one frame (fault 6).
    pub(crate) async fn next(&mut self) -> AgentFrame {
        match self.message().await {
            Some(Message::Text(text)) => match AgentFrame::parse(&text) {
                Ok(Some(frame)) => frame,
                other => panic!("{text:?} is not one frame: {other:?}"),
            },
            other => panic!("expected a frame, got {other:?}"),
        }
    }

    /// Returns the next frame, ignoring heartbeats.
    pub(crate) async fn answer(&mut self) -> AgentFrame {
        loop {
            match self.next().await {
                AgentFrame::Heartbeat(_) => {}
                other => return other,
            }
        }
    }

    /// Returns the next frame, ignoring heartbeats, keepalives and acknowledgements.
    pub(crate) async fn outcome(&mut self) -> AgentFrame {
        loop {
            match self.answer().await {
                AgentFrame::Ack(_) | AgentFrame::LeaseKeepalive(_) => {}
                other => return other,
            }
        }
    }
}

pub(crate) async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Runtime that keeps sessions in memory. A start waits for a permit if the session's name begins with
/// `slow`, fails if it contains `fail`, and panics if it begins with `panic`. Session `brief` exits during its start.
pub(crate) struct FakeRuntime {
    pub(crate) sessions: Mutex<BTreeMap<SessionName, Observed>>,
    pub(crate) starts: AtomicUsize,
    pub(crate) permits: Semaphore,
    pub(crate) events: broadcast::Sender<RuntimeEvent>,
    /// Bytes that every port sends. `None` refuses connections.
    pub(crate) response: Mutex<Option<&'static str>>,
    /// Makes `list` fail.
    pub(crate) engine_down: AtomicBool,
    /// Number of calls of `open`.
    pub(crate) probes: AtomicUsize,
    /// Number of programs that received SIGHUP.
    pub(crate) hangups: Arc<AtomicUsize>,
    /// Session of a cancelled start, which runs after the next `clean_up`.
    pub(crate) late_start: Mutex<Option<&'static str>>,
    /// Errors of the next calls of `halt`.
    pub(crate) halt_errors: Mutex<Vec<RuntimeError>>,
    /// Token below which `start` and `halt` are rejected.
    pub(crate) fence: Mutex<FencingToken>,
    /// Duration of each takeover.
    pub(crate) takeover_time: Mutex<Duration>,
    /// Number of times that `list` has read the sessions.
    pub(crate) lists: AtomicUsize,
    /// Delays the answer of `list` while a test holds it.
    pub(crate) list_answer: tokio::sync::Mutex<()>,
}

/// Program that exits with its name as the code. If that is no number, it runs until SIGHUP.
struct FakeProgram(CancellationToken, Arc<AtomicUsize>);

#[async_trait]
impl ProgramControl for FakeProgram {
    async fn resize(&self, _: TerminalSize) {}

    async fn signal(&self, signal: &'static str) {
        if signal == "HUP" {
            self.1.fetch_add(1, Ordering::SeqCst);
            self.0.cancel();
        }
    }
}

impl FakeRuntime {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            sessions: Mutex::default(),
            starts: AtomicUsize::new(0),
            permits: Semaphore::new(0),
            events: broadcast::channel(16).0,
            response: Mutex::default(),
            engine_down: AtomicBool::new(false),
            probes: AtomicUsize::new(0),
            hangups: Arc::default(),
            late_start: Mutex::default(),
            halt_errors: Mutex::default(),
            fence: Mutex::default(),
            takeover_time: Mutex::default(),
            lists: AtomicUsize::new(0),
            list_answer: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn put(&self, session: &str, state: ObservedState) {
        let session = SessionName::new(session).unwrap();
        let observed = Observed {
            session: session.clone(),
            start_id: StartId::new(1, 1),
            token: FencingToken(5),
            state,
            pid: Some(7),
            port: None,
            url: Some(format!("http://{session}/")),
            started_at_ms: None,
            metadata: BTreeMap::new(),
            notes: regent_runtime::StartNotes::default(),
            scheduling: regent_runtime::Scheduling::default(),
        };
        self.sessions.lock().unwrap().insert(session, observed);
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.sessions
            .lock()
            .unwrap()
            .keys()
            .map(ToString::to_string)
            .collect()
    }

    fn check_fence(&self, requested: FencingToken) -> Result<(), FenceError> {
        let highest = *self.fence.lock().unwrap();
        if requested < highest {
            return Err(FenceError::Fenced { requested, highest });
        }
        Ok(())
    }

    fn change(&self, session: &SessionRef, state: ObservedState) -> Result<Observed, RuntimeError> {
        let mut sessions = self.sessions.lock().unwrap();
        let observed = sessions.get_mut(&session.session).ok_or(RuntimeError::NotFound {
            session: session.session.clone(),
        })?;
        observed.state = state;
        Ok(observed.clone())
    }
}

#[async_trait]
impl Runtime for FakeRuntime {
    fn kind(&self) -> RuntimeKind {
        RuntimeKind::Process
    }

    #[allow(clippy::unnecessary_literal_bound)] // the trait defines the signature
    fn isolation(&self) -> Isolation {
        Isolation::None
    }

    fn runtime_id(&self) -> &'static str {
        "fake:1"
    }

    fn template_kinds(&self) -> &'static [TemplateKind] {
        &[TemplateKind::Command]
    }

    async fn take_over(&self, _token: FencingToken) -> Result<(), RuntimeError> {
        let time = *self.takeover_time.lock().unwrap();
        tokio::time::sleep(time).await;
        Ok(())
    }

    async fn start(&self, spec: &StartSpec) -> Result<Observed, RuntimeError> {
        self.check_fence(spec.token)?;
        self.starts.fetch_add(1, Ordering::SeqCst);
        if spec.session.as_str().starts_with("slow") {
            self.permits.acquire().await.unwrap().forget();
        }
        if spec.session.as_str().contains("fail") {
            return Err(RuntimeError::StartFailed {
                session: spec.session.clone(),
                reason: "requested by the test".to_owned(),
            });
        }
        if spec.session.as_str().starts_with("panic") {
            // Skips the panic hook, which would print to the test log.
            std::panic::resume_unwind(Box::new("requested by the test"));
        }
        self.put(spec.session.as_str(), ObservedState::Running);
        let mut sessions = self.sessions.lock().unwrap();
        let started = sessions.get_mut(&spec.session).unwrap();
        (started.start_id, started.notes) = (spec.start_id, spec.notes());
        if spec.session.as_str() == "brief" {
            started.state = ObservedState::Exited(Exit::Code(3));
        }
        Ok(started.clone())
    }

    async fn stop(&self, session: &SessionRef, _grace: Duration) -> Result<(), RuntimeError> {
        self.sessions.lock().unwrap().remove(&session.session);
        Ok(())
    }

    async fn clean_up(&self, _: FencingToken) -> Result<(), RuntimeError> {
        if let Some(session) = self.late_start.lock().unwrap().take() {
            self.put(session, ObservedState::Running);
        }
        Ok(())
    }

    async fn homes(&self) -> Result<Vec<regent_runtime::HomeReport>, RuntimeError> {
        Ok(Vec::new())
    }

    async fn home_stamp(&self, _: HomeId, _: HomeStamp) -> Result<Revision, RuntimeError> {
        Ok(Revision(0))
    }

    async fn raise_home_stamp(&self, _: HomeId, _: HomeStamp, _: Revision) -> Result<(), RuntimeError> {
        Ok(())
    }

    async fn remove_home(&self, _: HomeId, _: FencingToken) -> Result<(), RuntimeError> {
        Ok(())
    }

    async fn halt(&self, session: &SessionRef, _: Duration) -> Result<(), RuntimeError> {
        self.check_fence(session.token)?;
        if let Some(error) = self.halt_errors.lock().unwrap().pop() {
            return Err(error);
        }
        self.change(session, ObservedState::Exited(Exit::Code(0)))
            .map(drop)
    }

    async fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        self.change(session, ObservedState::Hibernated)
    }

    async fn wake(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        self.change(session, ObservedState::Running)
    }

    async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        if self.engine_down.load(Ordering::SeqCst) {
            return Err(RuntimeError::Engine {
                what: "cannot list sessions".to_owned(),
                retryable: true,
                source: "requested by the test".into(),
            });
        }
        let found = self.sessions.lock().unwrap().values().cloned().collect();
        self.lists.fetch_add(1, Ordering::SeqCst);
        drop(self.list_answer.lock().await);
        Ok(found)
    }

    async fn open(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
    ) -> Result<BoxedDuplex, RuntimeError> {
        self.probes.fetch_add(1, Ordering::SeqCst);
        if let Some(response) = *self.response.lock().unwrap() {
            let (client, mut server) = tokio::io::duplex(4096);
            tokio::spawn(async move {
                let _ = server.read_u8().await;
                let _ = server.write_all(response.as_bytes()).await;
                let _ = server.read_to_end(&mut Vec::new()).await;
            });
            return Ok(Box::new(client) as BoxedDuplex);
        }
        Err(RuntimeError::PortUnreachable {
            session: session.clone(),
            target,
            reason: format!("generation {start_id} has no ports"),
        })
    }

    async fn logs(
        &self,
        session: &SessionName,
        _: StartId,
        _: &LogRequest,
    ) -> Result<LogStream, RuntimeError> {
        let session = session.clone();
        Err(RuntimeError::NotFound { session })
    }

    async fn file_program(&self, _: &SessionName, _: StartId) -> Result<Vec<String>, RuntimeError> {
        Ok(vec!["files".to_owned()])
    }

    async fn exec(
        &self,
        _: &SessionName,
        _: StartId,
        request: &ExecRequest,
    ) -> Result<StartedProgram, RuntimeError> {
        let hangup = CancellationToken::new();
        let exit = match request.program().parse() {
            Ok(code) => std::future::ready(Ok(code)).boxed(),
            Err(_) => hangup.clone().cancelled_owned().map(|()| Ok(129)).boxed(),
        };
        Ok(StartedProgram {
            stdin: None,
            output: stream::pending().boxed(),
            exit: exit.shared(),
            control: Box::new(FakeProgram(hangup, self.hangups.clone())),
        })
    }

    async fn usage(&self, _: &SessionName, _: StartId) -> Result<SessionUsage, RuntimeError> {
        Ok(SessionUsage::default())
    }

    fn watch(&self) -> BoxStream<'static, RuntimeEvent> {
        let events = self.events.subscribe();
        stream::unfold(events, |mut events| async move {
            Some((events.recv().await.ok()?, events))
        })
        .boxed()
    }
}
