//! Tests the retries of the client against scripted nodes.

#![allow(clippy::unwrap_used)] // Clippy does not recognize test helpers as tests

mod agent_vectors;
mod commands;
mod elector;
mod newer_server;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Method, Response, StatusCode, Uri};
use futures::StreamExt;
use regent_client::{Client, Consistency, Error, EventFilter, SessionFilter, Trust};
use regent_types::lease::AcquireLease;
use regent_types::session::{CreateSession, PatchSession};
use regent_types::stream::ExecRequest;
use regent_types::{Code, FencingToken, LeaseName, Problem, Revision, SessionName, TemplateName};
use serde_json::{Value, json};

/// A request that a node received.
#[derive(Debug, Clone)]
struct ReceivedRequest {
    method: Method,
    uri: String,
    key: Option<String>,
    authorization: Option<String>,
    last_event_id: Option<String>,
    body: Bytes,
}

/// A node that returns scripted responses, then status 500.
struct ScriptedNode {
    url: String,
    state: Arc<NodeState>,
}

#[derive(Default)]
struct NodeState {
    requests: Mutex<Vec<ReceivedRequest>>,
    script: Mutex<VecDeque<(u16, String)>>,
}

async fn respond(
    State(state): State<Arc<NodeState>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response<Body> {
    let header = |name: &str| Some(headers.get(name)?.to_str().unwrap().to_owned());
    state.requests.lock().unwrap().push(ReceivedRequest {
        method,
        uri: uri.to_string(),
        key: header("idempotency-key"),
        authorization: header("authorization"),
        last_event_id: header("last-event-id"),
        body,
    });
    let scripted = state.script.lock().unwrap().pop_front();
    let (status, body) = scripted.unwrap_or((500, "the script has ended".to_owned()));
    Response::builder()
        .status(StatusCode::from_u16(status).unwrap())
        .header("etag", "\"7\"")
        .header("x-regent-index", "41")
        .body(Body::from(body))
        .unwrap()
}

impl ScriptedNode {
    async fn start(script: impl IntoIterator<Item = (u16, String)>) -> Self {
        let state = Arc::new(NodeState {
            script: Mutex::new(script.into_iter().collect()),
            ..NodeState::default()
        });
        let app = Router::new().fallback(respond).with_state(state.clone());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        Self { url, state }
    }

    fn requests(&self) -> Vec<ReceivedRequest> {
        self.state.requests.lock().unwrap().clone()
    }
}

/// Returns the URL of a node that does not run.
async fn stopped_node() -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    format!("http://{}", listener.local_addr().unwrap())
}

fn problem(code: Code) -> (u16, String) {
    let problem = Problem::new(code, "scripted error");
    (problem.status, serde_json::to_string(&problem).unwrap())
}

fn session(name: &str) -> Value {
    json!({
        "name": name, "user": "alice", "template": "demo", "state": "pending", "reason": "", "agentId": null,
        "resources": {}, "persistentHome": false, "idleTimeout": null, "maxSessionDuration": null, "tags": [],
        "createdAt": "2026-01-01T00:00:00Z", "updatedAt": "2026-01-01T00:00:00Z",
        "status": { "phase": "Pending", "url": null, "message": "", "lastActivity": null },
        "metadata": null, "generation": 1
    })
}

fn created_session() -> (u16, String) {
    (202, session("alice-demo-1").to_string())
}

fn new_session() -> CreateSession {
    serde_json::from_value(json!({ "template": "demo" })).unwrap()
}

fn name() -> SessionName {
    SessionName::new("alice-demo-1").unwrap()
}

fn client(servers: &[&str]) -> Client {
    Client::new(servers, Some("secret".to_owned())).unwrap()
}

/// Regression: `session exec` failed during an election.
#[tokio::test]
async fn exec_is_retried_until_the_program_may_have_started() {
    let node = ScriptedNode::start([Code::NoQuorum, Code::NoLeader, Code::OutcomeUnknown].map(problem)).await;
    let program = ExecRequest {
        command: vec!["true".to_owned()],
        ..ExecRequest::default()
    };
    let error = client(&[&node.url]).exec(&name(), &program).await.err().unwrap();
    assert_eq!(
        (error.code(), node.requests().len()),
        (Some(Code::OutcomeUnknown), 3)
    );
}

#[tokio::test]
async fn retries_use_the_same_idempotency_key_on_all_nodes() {
    let one = ScriptedNode::start([problem(Code::NoLeader)]).await;
    let two = ScriptedNode::start([
        problem(Code::OutcomeUnknown),
        created_session(),
        created_session(),
    ])
    .await;
    let client = client(&[&one.url, &two.url]);
    // The second node returns 504. The retry on the first node receives 500, because its script has ended.
    assert_eq!(client.create_session(&new_session()).await.unwrap().name, name());
    let keys: Vec<_> = one
        .requests()
        .iter()
        .chain(&two.requests())
        .map(|request| request.key.clone().unwrap())
        .collect();
    assert_eq!(keys.len(), 4, "{keys:?}");
    assert!(
        keys.iter().all(|key| *key == keys[0]),
        "retries of one call have the same key: {keys:?}"
    );
    assert_eq!(one.requests()[0].authorization.as_deref(), Some("Bearer secret"));

    client.create_session(&new_session()).await.unwrap();
    let last = two.requests().pop().unwrap();
    assert_ne!(last.key.as_ref(), Some(&keys[0]), "each call has its own key");
    assert_eq!(
        one.requests().len(),
        2,
        "the next call starts with the node that answered last"
    );
}

#[tokio::test]
async fn stopped_nodes_are_skipped_and_reported_if_all_are_stopped() {
    let node = ScriptedNode::start([created_session()]).await;
    let stopped = stopped_node().await;
    client(&[&stopped, &node.url])
        .create_session(&new_session())
        .await
        .unwrap();

    let error = client(&[&stopped])
        .create_session(&new_session())
        .await
        .unwrap_err();
    assert!(error.is_retryable());
    assert!(
        matches!(&error, Error::Unreachable { maybe_applied: false, servers, .. } if *servers == [stopped]),
        "{error:?}"
    );
}

/// Regression: if the first node was down, each command took seconds.
#[tokio::test]
async fn unanswered_reads_are_sent_to_the_next_server() {
    // Accepts connections, but never answers.
    let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let frozen = (format!("http://{}", frozen.local_addr().unwrap()), frozen);
    let node = ScriptedNode::start([(200, session("alice-demo-1").to_string())]).await;
    // Shorter than the timeout of an attempt, so the read cannot succeed after the frozen server has timed out.
    let client = client(&[&frozen.0, &node.url]).with_timeout(Duration::from_secs(5));
    assert_eq!(client.session(&name()).await.unwrap().name, name());
}

/// Regression: the client returned the error of the last server, so a cluster without a quorum seemed to be down.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn error_responses_take_precedence_over_refused_connections() {
    let alone = ScriptedNode::start((0..100).map(|_| problem(Code::NoQuorum))).await;
    let client = client(&[&alone.url, &stopped_node().await]).with_timeout(Duration::from_secs(4));
    assert_eq!(client.cluster().await.unwrap_err().code(), Some(Code::NoQuorum));
    let refused = client.backup(None).await.err().expect("a backup needs a quorum");
    assert_eq!(refused.code(), Some(Code::NoQuorum));
    let program = ExecRequest {
        command: vec!["true".to_owned()],
        ..ExecRequest::default()
    };
    let refused = client.exec(&name(), &program).await.err().unwrap();
    assert_eq!(refused.code(), Some(Code::NoQuorum));
}

/// Regression: the error told the user to check the URL.
#[tokio::test]
#[ignore = "slow"]
async fn download_from_a_frozen_node_times_out() {
    let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", frozen.local_addr().unwrap());
    let error = client(&[&url]).backup(None).await.err().unwrap();
    assert_eq!(error.code(), Some(Code::NotServing), "{error}");
}

#[tokio::test]
async fn outcome_of_a_read_is_never_unknown() {
    // The second error is not retried, and has the status 503.
    let node = ScriptedNode::start([Code::OutcomeUnknown, Code::AgentUnreachable].map(problem)).await;
    let error = client(&[&node.url]).session(&name()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::AgentUnreachable));
}

#[tokio::test]
async fn rejected_requests_are_not_retried() {
    for code in [
        Code::NoAgentsAvailable,
        Code::Busy,
        Code::TemplateNotFound,
        Code::QuotaExceeded,
    ] {
        let node = ScriptedNode::start([problem(code), created_session()]).await;
        let error = client(&[&node.url])
            .create_session(&new_session())
            .await
            .unwrap_err();
        assert_eq!(error.code(), Some(code));
        assert_eq!(
            error.is_retryable(),
            matches!(code, Code::NoAgentsAvailable | Code::Busy)
        );
        assert_eq!(node.requests().len(), 1);
    }
}

/// The answer of an overloaded cluster.
fn overloaded(retry_after_ms: u64) -> (u16, String) {
    let problem = Problem::new(Code::Busy, "scripted error").with(Problem::RETRY_AFTER_MS, retry_after_ms);
    (problem.status, serde_json::to_string(&problem).unwrap())
}

#[tokio::test]
async fn overloaded_cluster_is_asked_again_after_its_delay() {
    let first = ScriptedNode::start([overloaded(300)]).await;
    let second = ScriptedNode::start([created_session()]).await;
    let started = std::time::Instant::now();
    let client = client(&[&first.url, &second.url]);
    client.create_session(&new_session()).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(300));
}

#[tokio::test]
async fn delay_beyond_the_timeout_ends_the_call() {
    let node = ScriptedNode::start([overloaded(3_600_000)]).await;
    let error = client(&[&node.url])
        .create_session(&new_session())
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some(Code::Busy));
}

#[tokio::test]
async fn refusal_does_not_hide_an_earlier_attempt() {
    let node = ScriptedNode::start([Code::OutcomeUnknown, Code::Busy].map(problem)).await;
    let error = client(&[&node.url])
        .create_session(&new_session())
        .await
        .unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
}

/// The second attempt took the lease from the next holder.
#[tokio::test]
async fn forced_release_is_not_retried() {
    let node = ScriptedNode::start([problem(Code::OutcomeUnknown), problem(Code::LeaseNotFound)]).await;
    let (client, lease) = (client(&[&node.url]), "job".parse().unwrap());
    let released = client.force_release_lease_now(&lease, None).await;
    assert_eq!(released.unwrap_err().code(), Some(Code::OutcomeUnknown));
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn conditional_changes_are_not_retried_but_deletions_are() {
    let node = ScriptedNode::start([problem(Code::OutcomeUnknown), problem(Code::Changed)]).await;
    let patched = client(&[&node.url])
        .patch_session(&name(), &PatchSession::default(), Some("\"7\""))
        .await;
    assert_eq!(patched.unwrap_err().code(), Some(Code::OutcomeUnknown));
    assert_eq!(node.requests().len(), 1);

    let template = TemplateName::new("demo").unwrap();
    let node = ScriptedNode::start([problem(Code::OutcomeUnknown), problem(Code::TemplateNotFound)]).await;
    client(&[&node.url]).delete_template(&template).await.unwrap();
    let node = ScriptedNode::start([problem(Code::NoLeader), problem(Code::TemplateNotFound)]).await;
    let error = client(&[&node.url]).delete_template(&template).await.unwrap_err();
    assert_eq!(
        error.code(),
        Some(Code::TemplateNotFound),
        "the template did not exist before the call"
    );
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn unknown_outcome_of_one_attempt_is_the_outcome_of_the_call() {
    let node =
        ScriptedNode::start(
            [problem(Code::OutcomeUnknown)]
                .into_iter()
                .chain(vec![problem(Code::NoQuorum); 100]),
        )
        .await;
    let client = client(&[&node.url]).with_timeout(Duration::from_secs(4));
    let error = client.create_session(&new_session()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::OutcomeUnknown));
    let node = ScriptedNode::start(vec![problem(Code::NoQuorum); 100]).await;
    let client = self::client(&[&node.url]).with_timeout(Duration::from_secs(4));
    let error = client.create_session(&new_session()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NoQuorum));
}

#[tokio::test]
async fn names_are_encoded_and_reads_request_their_consistency() {
    let grant = json!({ "name": "agent/dev", "holder": "h", "token": 9, "ttlMs": 1000, "waited": false });
    let node = ScriptedNode::start([
        (200, grant.to_string()),
        (200, json!({ "token": 9, "ttlMs": 1000 }).to_string()),
        (200, session("alice-demo-1").to_string()),
        (200, session("alice-demo-1").to_string()),
    ])
    .await;
    let client = client(&[&node.url]);
    let lease = LeaseName::new("agent/dev").unwrap();
    let acquire = AcquireLease {
        holder: "h".to_owned(),
        ttl_ms: 1000,
        wait_ms: None,
    };
    let grant = client.acquire_lease(&lease, &acquire).await.unwrap();
    assert_eq!(grant.token, FencingToken(9));
    client.renew_lease(&lease, grant.token).await.unwrap();
    let fresh = client.with_consistency(Consistency::AtLeast(Revision(12)));
    fresh.session(&name()).await.unwrap();
    let tagged = client.session_with_etag(&name()).await.unwrap();
    assert_eq!(tagged.etag.as_deref(), Some("\"7\""));

    let requests = node.requests();
    assert_eq!(requests[0].uri, "/api/v1/leases/agent%2Fdev/acquire");
    assert_eq!(
        serde_json::from_slice::<Value>(&requests[0].body).unwrap()["ttlMs"],
        1000
    );
    assert!(requests[1].key.is_none(), "renewals have no idempotency key");
    assert!(requests[2].uri.contains("min_index=12"), "{}", requests[2].uri);
    assert_eq!(
        (requests[3].method.clone(), requests[3].key.clone()),
        (Method::GET, None)
    );
    let dots = LeaseName::new("..").unwrap();
    assert!(matches!(client.lease(&dots).await, Err(Error::Configuration(_))));
}

#[tokio::test]
async fn all_sessions_reads_all_pages() {
    let page = |names: [&str; 2], next: Option<&str>| {
        let sessions: Vec<Value> = names.iter().map(|name| session(name)).collect();
        let mut list = json!({ "sessions": sessions, "total": 4 });
        if let Some(next) = next {
            list["nextCursor"] = next.into();
        }
        (200, list.to_string())
    };
    let node = ScriptedNode::start([page(["a", "b"], Some("x y")), page(["c", "d"], None)]).await;
    let filter = SessionFilter {
        tag: Some("t&t".to_owned()),
        ..SessionFilter::default()
    };
    let all = client(&[&node.url]).all_sessions(&filter).await.unwrap();
    let names: Vec<&str> = all.iter().map(|session| session.name.as_str()).collect();
    assert_eq!(names, ["a", "b", "c", "d"]);
    let uris: Vec<String> = node.requests().into_iter().map(|request| request.uri).collect();
    assert!(uris.iter().all(|uri| uri.contains("tag=t%26t")), "{uris:?}");
    assert!(uris[1].contains("cursor=x+y"), "{uris:?}");
}

#[tokio::test]
async fn event_stream_continues_on_another_node() {
    let event = |id: &str| {
        let event = json!({ "id": id, "revision": 5, "time": "2026-01-01T00:00:00Z", "kind": "session.running",
            "subject": "a", "record": null });
        format!("id: {id}\ndata: {event}\n\n")
    };
    // Each response ends early, as if the node was killed.
    let one = ScriptedNode::start([
        (200, format!(": hello\n\n{}{}", event("5.0"), event("5.1"))),
        problem(Code::Gone),
    ])
    .await;
    let two = ScriptedNode::start([(200, format!("{}id: 6.0\ndata: cut", event("5.2")))]).await;
    let filter = EventFilter {
        after: Some("4.0".to_owned()),
        kinds: vec!["session.running".to_owned()],
    };
    let got: Vec<_> = client(&[&one.url, &two.url]).events(filter).collect().await;
    let ids: Vec<_> = got
        .iter()
        .map(|one| one.as_ref().map_or("error", |event| event.id.as_str()))
        .collect();
    assert_eq!(ids, ["5.0", "5.1", "5.2", "error"]);
    assert_eq!(got[3].as_ref().unwrap_err().code(), Some(Code::Gone));
    let ids: Vec<_> = [&one.requests()[0], &two.requests()[0], &one.requests()[1]]
        .map(|request| request.last_event_id.clone().unwrap())
        .to_vec();
    assert_eq!(ids, ["4.0", "5.1", "5.2"]);
}

/// Regression: a stream with a filter resumed after its last event, which was long pruned, and ended with `gone`.
#[tokio::test]
async fn event_stream_resumes_after_an_id_without_data() {
    let one = ScriptedNode::start([(200, "id: 50.0\n\nid: 90.2\n\n:\n\nid: 95.0\n".to_owned())]).await;
    let two = ScriptedNode::start([problem(Code::Forbidden)]).await;
    let got: Vec<_> = client(&[&one.url, &two.url])
        .events(EventFilter::default())
        .collect()
        .await;
    assert!(matches!(got[..], [Err(_)]), "{got:?}");
    assert_eq!(two.requests()[0].last_event_id.as_deref(), Some("90.2"));
}

#[tokio::test]
async fn event_stream_survives_a_failure_before_the_first_event() {
    let event = json!({ "id": "42.0", "revision": 42, "time": "2026-01-01T00:00:00Z", "kind": "session.running",
        "subject": "a", "record": null });
    let node = ScriptedNode::start([
        (200, ": hello\n\n".to_owned()),
        (
            200,
            format!("id: 42.0\ndata: {event}\n\nevent: gone\ndata: too slow\n\n"),
        ),
    ])
    .await;
    let got: Vec<_> = client(&[&node.url])
        .events(EventFilter::default())
        .collect()
        .await;
    assert_eq!(got[0].as_ref().unwrap().id, "42.0");
    assert_eq!(got[1].as_ref().unwrap_err().code(), Some(Code::Gone));
    assert_eq!(got.len(), 2);
    let ids: Vec<_> = node
        .requests()
        .into_iter()
        .map(|request| request.last_event_id)
        .collect();
    assert_eq!(ids, [None, Some("41.4294967295".to_owned())]);
}

#[test]
fn invalid_server_urls_are_rejected() {
    for bad in ["", "ftp://x", "https://", "http://", "http://:1"] {
        assert!(Client::new([bad], None).is_err(), "{bad:?}");
    }
    let client = Client::new(["127.0.0.1:8000", " http://b/ "], None).unwrap();
    assert_eq!(client.servers(), ["http://127.0.0.1:8000", "http://b"]);
}

/// Regression: `node-1:8000` meant `http`, also beside a CA, so a password crossed the network in plain text.
#[tokio::test]
async fn client_with_a_ca_never_sends_plain_text_to_another_machine() {
    assert_eq!(
        Client::new(["node-1:8000"], None).unwrap().servers(),
        ["https://node-1:8000"]
    );
    let trust = Trust {
        ca: Some("ca.pem".into()),
        identity: None,
    };
    // No loopback address, but a connection would stay on this machine.
    let exposed = "HTTP://0.0.0.0:1";
    let local = Client::with_trust(["localhost:1"], None, &trust).unwrap();
    let timeout = std::time::Duration::from_secs(1);
    for error in [
        Client::with_trust(["localhost:1", exposed], None, &trust)
            .unwrap_err()
            .to_string(),
        Client::with_tls([exposed], None, local.tls(), regent_client::Proxies::none())
            .unwrap_err()
            .to_string(),
        local.connect(exposed, timeout).await.unwrap_err().to_string(),
    ] {
        assert!(error.contains("plain text"), "{error}");
    }
}

#[test]
fn missing_ca_file_is_an_error_for_https_only() {
    let trust = Trust {
        ca: Some("/there/is/no/ca.pem".into()),
        identity: None,
    };
    let error = Client::with_trust(["https://a"], None, &trust).unwrap_err();
    assert!(
        error.to_string().contains("cannot read /there/is/no/ca.pem"),
        "{error}"
    );
    Client::with_trust(["http://localhost"], None, &trust).unwrap();
}
