//! Traces that nodes and agents export to an OpenTelemetry collector, and a collector that does not respond.

use std::net::TcpListener;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::post;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use parking_lot::Mutex;
use prost::Message as _;
use regent_client::CommandFilter;
use regent_harness::{Dev, eventually, is_alive, send, session_state};
use regent_types::session::SessionState;
use regent_types::{CommandId, SessionName};
use rustix::process::Signal;
use serde_json::json;

/// Trace ID and span ID of the caller.
const CALLER: (&str, &str) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");

/// A span with the service that exported it.
#[derive(Debug, Clone)]
struct ExportedSpan {
    service: String,
    instance: String,
    span: Span,
}

impl ExportedSpan {
    fn attribute(&self, key: &str) -> String {
        text(&self.span.attributes, key)
    }

    /// Returns trace ID and span ID in the format of `traceparent`.
    fn ids(&self) -> (String, String) {
        (hex(&self.span.trace_id), hex(&self.span.span_id))
    }

    fn parent(&self) -> String {
        hex(&self.span.parent_span_id)
    }

    fn links(&self) -> Vec<(String, String)> {
        let ids = |link: &_| {
            let link: &opentelemetry_proto::tonic::trace::v1::span::Link = link;
            (hex(&link.trace_id), hex(&link.span_id))
        };
        self.span.links.iter().map(ids).collect()
    }
}

/// A collector that stores all received spans.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<ExportedSpan>>>);

impl Collector {
    /// Starts the collector on the test's runtime, which must be multi-threaded. Returns its endpoint.
    async fn start(&self) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let router = Router::new()
            .route("/v1/traces", post(receive))
            .with_state(self.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        endpoint
    }

    fn all(&self) -> Vec<ExportedSpan> {
        self.0.lock().clone()
    }

    /// Returns the spans with this name that belong to a command.
    fn of(&self, name: &str, command: &CommandId) -> Vec<ExportedSpan> {
        let mut all = self.all();
        all.retain(|seen| seen.span.name == name && seen.attribute("command") == command.as_str());
        all
    }
}

async fn receive(State(collector): State<Collector>, headers: HeaderMap, body: Bytes) {
    assert_eq!(headers["content-type"], "application/x-protobuf");
    let request = ExportTraceServiceRequest::decode(body).unwrap();
    let mut seen = Vec::new();
    for of_resource in request.resource_spans {
        let resource = of_resource.resource.unwrap_or_default();
        for span in of_resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            seen.push(ExportedSpan {
                service: text(&resource.attributes, "service.name"),
                instance: text(&resource.attributes, "service.instance.id"),
                span,
            });
        }
    }
    let mut all = collector.0.lock();
    all.extend(seen);
}

fn text(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|attribute| attribute.key == key);
    match found.and_then(|attribute| attribute.value.as_ref()?.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        _ => String::new(),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .fold(String::new(), |text, byte| format!("{text}{byte:02x}"))
}

/// Creates a session within the caller's trace and waits until it runs. Returns its name and the command that started it.
async fn run_session(dev: &Dev) -> (SessionName, CommandId) {
    let answer = regent_harness::http_client()
        .post(format!("{}/api/v1/sessions", dev.file.nodes[0].http))
        .bearer_auth(&dev.file.admin_token)
        .header("traceparent", format!("00-{}-{}-01", CALLER.0, CALLER.1))
        .json(&json!({ "template": "sleep" }))
        .send()
        .await
        .unwrap();
    assert_eq!(answer.status(), 202);
    let created: serde_json::Value = answer.json().await.unwrap();
    let name = SessionName::new(created["name"].as_str().unwrap()).unwrap();
    let client = dev.client();
    session_state(&client, &name, SessionState::Running).await;
    let commands = client.all_commands(&CommandFilter::default()).await.unwrap();
    assert_eq!(commands.len(), 1, "the first session has one command");
    (name, commands[0].command_id.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn command_is_traced_from_its_request_to_the_agent_and_back() {
    let collector = Collector::default();
    let endpoint = collector.start().await;
    let dev = Dev::start_with_env(
        &["--otlp-endpoint", &endpoint],
        &[("OTEL_BSP_SCHEDULE_DELAY", "100")],
    );
    let (_, command) = run_session(&dev).await;

    let reported = |what: &str| {
        let mut reports = collector.of("report", &command);
        reports.retain(|seen| seen.attribute("report") == what);
        reports.pop()
    };
    let one = |name: &str| collector.of(name, &command).pop();
    let asked = |name: &str| {
        let mut all = collector.all();
        all.retain(|seen| seen.ids().0 == CALLER.0 && seen.span.name == name);
        assert!(all.len() <= 1, "{all:?}");
        all.pop()
    };
    let (request, propose) = eventually("the spans of the request", || async {
        Some((asked("POST /api/v1/sessions")?, asked("propose")?))
    })
    .await;
    let (root, dispatch, execute, complete) = eventually("the spans of the command", || async {
        Some((
            one("command")?,
            one("dispatch")?,
            one("execute")?,
            reported("complete")?,
        ))
    })
    .await;

    // The request and its proposal are in the caller's trace.
    assert_eq!(
        (request.parent().as_str(), request.instance.as_str()),
        (CALLER.1, "1")
    );
    assert_eq!(request.span.kind(), SpanKind::Server);
    assert_eq!(request.attribute("http.route"), "/api/v1/sessions");
    assert_eq!(request.attribute("http.response.status_code"), "202");
    assert_eq!(propose.parent(), request.ids().1);
    // The command starts a trace of its own, which is linked to the proposal in both directions.
    assert_eq!(root.parent(), "");
    assert_ne!(root.ids().0, CALLER.0);
    assert_eq!(root.links(), [propose.ids()]);
    assert_eq!(propose.links(), [root.ids()]);
    for seen in [&dispatch, &execute, &complete] {
        assert_eq!((seen.ids().0, seen.parent()), root.ids(), "{}", seen.span.name);
        assert!(
            seen.span.status.as_ref().is_none_or(|status| status.code != 2),
            "{seen:?}"
        );
    }
    let services = [&request, &propose, &root, &dispatch, &complete].map(|seen| seen.service.as_str());
    assert_eq!(services, ["regent-server"; 5]);
    assert_eq!(
        (execute.service.as_str(), execute.instance.as_str()),
        ("regent-agent", "dev")
    );
    assert_eq!(execute.attribute("action"), "start_session");
    assert_eq!(execute.span.kind(), SpanKind::Consumer);
    assert_eq!(dispatch.span.kind(), SpanKind::Producer);
    assert_eq!(dispatch.attribute("attempt"), "1");

    // Probes, scrapes and the cluster's own writes are not traced.
    for seen in collector.all() {
        assert!(
            !seen.span.name.starts_with("GET /") || seen.span.name.starts_with("GET /api/"),
            "{}",
            seen.span.name
        );
        assert!(seen.span.name != "propose" || !seen.parent().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_trace_continues_after_a_node_crash() {
    let collector = Collector::default();
    let endpoint = collector.start().await;
    let mut dev = Dev::start_with_env(
        &[],
        &[
            ("REGENT_OTLP_ENDPOINT", &endpoint),
            ("OTEL_BSP_SCHEDULE_DELAY", "100"),
        ],
    );
    let (session, _) = run_session(&dev).await;
    // The frozen agent keeps the command in flight.
    send(dev.file.agents[0].pid, Signal::STOP);
    let client = dev.client_of(0);
    let first = client.delete_session(&session).await.unwrap();
    let second = client.delete_session(&session).await.unwrap();
    let command = first.command_id.unwrap();
    assert_eq!(second.command_id.as_ref(), Some(&command));
    let root = eventually("the root of the trace", || async {
        collector.of("command", &command).pop()
    })
    .await;
    dev.kill_node(0);
    send(dev.file.agents[0].pid, Signal::CONT);

    let complete = eventually("the report to another node", || async {
        let mut reports = collector.of("report", &command);
        reports.retain(|seen| seen.attribute("report") == "complete");
        reports.pop()
    })
    .await;
    assert_ne!(complete.instance, root.instance);
    assert_eq!((complete.ids().0, complete.parent()), root.ids());
    assert_eq!(collector.of("command", &command).len(), 1);
}

/// The interval between exports is one hour, so all spans are exported at shutdown.
#[tokio::test(flavor = "multi_thread")]
async fn remaining_spans_are_exported_at_shutdown() {
    let collector = Collector::default();
    let endpoint = collector.start().await;
    let dev = Dev::start_with_env(
        &["--otlp-endpoint", &endpoint],
        &[
            ("OTEL_BSP_SCHEDULE_DELAY", "3600000"),
            ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "2048"),
        ],
    );
    run_session(&dev).await;
    assert_eq!(collector.all().len(), 0);
    dev.end(Signal::TERM);
    assert!(!collector.all().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_collector_does_not_delay_the_cluster() {
    // The kernel accepts connections, but the test never reads from them.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", silent.local_addr().unwrap());
    let env = [("OTEL_BSP_SCHEDULE_DELAY", "100")];
    let dev = Dev::start_with_env(&["--otlp-endpoint", &endpoint], &env);
    run_session(&dev).await;
    let warnings = |node: usize| {
        let log = std::fs::read_to_string(dev.path().join(format!("node-{node}.log"))).unwrap();
        log.matches("failed to export traces").count()
    };
    eventually("a warning about the collector", || async {
        (warnings(1) > 0).then_some(())
    })
    .await;
    dev.client_of(0).cluster().await.unwrap();
    assert_eq!(warnings(1), 1, "a persistent failure is logged once");

    let pid = dev.file.nodes[2].pid;
    send(pid, Signal::TERM);
    eventually("the end of a node", || async { (!is_alive(pid)).then_some(()) }).await;
}
