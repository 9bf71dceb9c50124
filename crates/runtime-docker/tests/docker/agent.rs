//! An agent for one test, the sessions that it starts, and functions that wait for its events.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_harness::docker::Engine;
use regent_runtime::{ContainerSpec, Exit, PortSpec, Runtime, RuntimeError, RuntimeEvent, StartSpec};
use regent_runtime_docker::{DockerOptions, DockerRuntime};
use regent_types::stream::PortTarget;
use regent_types::template::ManifestPort;
use regent_types::{AgentId, ClusterId, FencingToken, SessionName, StartId, TemplateName, UserName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub(crate) const GRACE: Duration = Duration::from_secs(10);
/// Timeout of events and ports. Only a failing test reaches it.
const EVENT_TIMEOUT: Duration = Duration::from_mins(3);
/// Shell script that runs until SIGTERM and then exits immediately.
pub(crate) const SLEEP: &str = "trap 'exit 0' TERM; sleep 100000 & wait";
/// Shell script that serves the ports 8080 and 8081 as `conformance::Target::server` describes.
pub(crate) const SERVE_PORTS: &str = "trap 'exit 0' TERM; nc -ll -p 8080 -e sh -c 'echo 8081; exec cat' & \
     nc -ll -p 8081 -e sh -c 'echo 8080; exec cat' & wait";
/// Shell script that serves the session's name on port 8080.
pub(crate) const PAGE: &str = "echo $REGENT_SESSION > /tmp/index.html; exec httpd -f -p 8080 -h /tmp";

/// An agent with its own id and data folder on a shared engine.
pub(crate) struct TestAgent<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) data: tempfile::TempDir,
    pub(crate) id: AgentId,
    pub(crate) cluster: ClusterId,
}

impl<'a> TestAgent<'a> {
    pub(crate) fn new(engine: &'a Engine, id: &str) -> Self {
        Self {
            engine,
            data: tempfile::tempdir().unwrap(),
            id: AgentId::new(id).unwrap(),
            cluster: ClusterId::new("test-cluster").unwrap(),
        }
    }

    pub(crate) fn options(&self) -> DockerOptions {
        DockerOptions {
            host: self.engine.host.clone(),
            // Most tests call `start` only once.
            wait: regent_runtime::WaitTimes::always(std::time::Duration::from_mins(5)),
            ..DockerOptions::new(self.id.clone(), self.data.path(), regent_harness::regent())
        }
    }

    pub(crate) async fn open(&self) -> DockerRuntime {
        self.open_with(self.options()).await
    }

    pub(crate) async fn open_with(&self, options: DockerOptions) -> DockerRuntime {
        let runtime = DockerRuntime::connect(options).await.unwrap();
        runtime.set_cluster(&self.cluster);
        runtime
    }

    /// Lists the containers and volumes of a session that still exist.
    pub(crate) fn leftovers(&self, session: &str) -> Vec<String> {
        let (agent, session) = (
            format!("label=regent.agent={}", self.id),
            format!("label=regent.session={session}"),
        );
        let containers = self
            .engine
            .docker(&["ps", "-aq", "--filter", &agent, "--filter", &session]);
        let volumes = self
            .engine
            .docker(&["volume", "ls", "-q", "--filter", &agent, "--filter", &session]);
        containers
            .lines()
            .chain(volumes.lines())
            .map(str::to_owned)
            .collect()
    }

    /// Lists the names of the agent's networks.
    pub(crate) fn networks(&self) -> Vec<String> {
        let agent = format!("label=regent.agent={}", self.id);
        let names = self
            .engine
            .docker(&["network", "ls", "--format", "{{.Name}}", "--filter", &agent]);
        names.lines().map(str::to_owned).collect()
    }

    /// Returns the id of the session's only container.
    pub(crate) fn container(&self, session: &str) -> String {
        let (agent, session) = (
            format!("label=regent.agent={}", self.id),
            format!("label=regent.session={session}"),
        );
        let found = self.engine.docker(&[
            "ps",
            "-aq",
            "--no-trunc",
            "--filter",
            &agent,
            "--filter",
            &session,
        ]);
        assert_eq!(found.lines().count(), 1, "containers of {session}: {found:?}");
        found
    }
}

/// Returns a start request for a session that runs a shell script.
pub(crate) fn spec(agent: &AgentId, session: &str, script: &str) -> StartSpec {
    StartSpec {
        session: SessionName::new(session).unwrap(),
        start_id: StartId::new(1, 1),
        token: FencingToken(1),
        agent: agent.clone(),
        user: UserName::new("alice").unwrap(),
        user_id: regent_types::UserId(1),
        template: TemplateName::new("script").unwrap(),
        image: Some("regent-test:1".to_owned()),
        command: "sh".to_owned(),
        args: vec!["-c".to_owned(), script.to_owned()],
        // The test image has no home of its own.
        env: BTreeMap::new(),
        cpu_milli: None,
        cpu_request_milli: None,
        gpus: 0,
        folders: Vec::new(),
        memory_bytes: None,
        generation: 1,
        home: regent_conformance::home(session),
        exclusive: None,
        is_automatic_restart: false,
        runs_once: false,
        disk: None,
        port: None,
        network: regent_types::template::Network::Public,
        has_default_network: true,
        allowed_networks: Vec::new(),
        hibernate: None,
        container: ContainerSpec::default(),
        is_locked: false,
        literal_variables: [].into(),
        stop_timeout: None,
        health_check: None,
    }
}

/// Adds a TCP port to a start request.
pub(crate) fn with_port(spec: StartSpec, port: u16) -> StartSpec {
    StartSpec {
        port: Some(PortSpec {
            container_port: Some(port),
            ready_timeout: EVENT_TIMEOUT,
        }),
        container: ContainerSpec {
            ports: vec![ManifestPort {
                name: String::new(),
                container_port: port,
                protocol: "TCP".to_owned(),
                app_protocol: regent_types::template::AppProtocol::Http,
                ..Default::default()
            }],
            ..spec.container
        },
        ..spec
    }
}

pub(crate) async fn stop(runtime: &DockerRuntime, spec: &StartSpec) {
    runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
}

/// Returns the next event other than progress reports and notices of the memory limit.
pub(crate) async fn next(events: &mut BoxStream<'static, RuntimeEvent>) -> RuntimeEvent {
    loop {
        let event = tokio::time::timeout(EVENT_TIMEOUT, events.next())
            .await
            .expect("an event before the timeout")
            .unwrap();
        if !matches!(
            event,
            RuntimeEvent::Progress { .. } | RuntimeEvent::OutOfMemory { .. }
        ) {
            return event;
        }
    }
}

/// Returns the session and cause of the next event, which must be an exit.
pub(crate) async fn next_exit(events: &mut BoxStream<'static, RuntimeEvent>) -> (String, Exit) {
    match next(events).await {
        RuntimeEvent::Exited { session, exit, .. } => (session.to_string(), exit),
        other => panic!("expected an exit, got {other:?}"),
    }
}

/// Returns the session of the next notice of the memory limit.
pub(crate) async fn next_out_of_memory(events: &mut BoxStream<'static, RuntimeEvent>) -> String {
    let notice = async {
        loop {
            if let RuntimeEvent::OutOfMemory { session, .. } = events.next().await.unwrap() {
                return session.to_string();
            }
        }
    };
    tokio::time::timeout(EVENT_TIMEOUT, notice)
        .await
        .expect("a notice before the timeout")
}

/// Requests `/` from the main port of a session and returns the response body.
pub(crate) async fn page(runtime: &DockerRuntime, spec: &StartSpec) -> String {
    let opened = runtime.open(&spec.session, spec.start_id, PortTarget(None));
    let mut stream = opened.await.unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response.split_once("\r\n\r\n").unwrap().1.trim().to_owned()
}

/// Writes a file and returns its path.
pub(crate) fn write(folder: &Path, name: &str, text: &str) -> PathBuf {
    let path = folder.join(name);
    std::fs::write(&path, text).unwrap();
    path
}

/// Checks that an error blames the link at `path`. Docker 28 refuses to read such a container, so the path is unknown there.
pub(crate) fn assert_refuses_link(error: &RuntimeError, path: &str) {
    let is_new_engine = std::env::var_os("REGENT_TEST_DOCKER_BIN").is_some();
    let link = if is_new_engine { "" } else { path };
    let message = format!("{error:?}");
    assert!(message.contains(&format!("{link} is a link")), "{message}");
}
