//! Tests leader elections against scripted nodes that lose responses, freeze, reject requests or answer late.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Response, StatusCode, Uri};
use futures::StreamExt as _;
use regent_client::clock::boot_ms;
use regent_client::{Client, LeaderElector, Leadership, LeadershipStatus, LossReason};
use regent_harness::until;
use regent_types::lease::AcquireLease;
use regent_types::{Code, FencingToken, LeaseName, Problem};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

/// Longer than any expected wait, also on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);
const TTL: u64 = 5_000;
/// Time for which one renewal makes a leadership valid, in milliseconds: 98 % of [`TTL`].
const VALIDITY: u64 = 4_900;

/// A request that a node received.
#[derive(Debug, Clone)]
struct ReceivedRequest {
    received_at: u64,
    /// Last segment of the path, such as `renew`.
    action: String,
    key: Option<String>,
    body: Value,
    /// Number of requests with this action so far, including this one.
    nth: usize,
}

/// Scripted reaction of a node to a request.
enum Reaction {
    Respond(u16, String),
    RespondAfter(Duration, u16, String),
    /// Never answers, like a frozen process. Sets the flag when the client closes the connection.
    Freeze(Arc<AtomicBool>),
}

type Script = Box<dyn FnMut(&ReceivedRequest) -> Reaction + Send>;

struct ScriptedNode {
    url: String,
    state: Arc<NodeState>,
}

struct NodeState {
    requests: Mutex<Vec<ReceivedRequest>>,
    script: Mutex<Script>,
}

struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

async fn respond(
    State(state): State<Arc<NodeState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response<Body> {
    let action = uri.path().rsplit('/').next().unwrap().to_owned();
    let reaction = {
        let mut requests = state.requests.lock().unwrap();
        let request = ReceivedRequest {
            received_at: boot_ms(),
            nth: requests.iter().filter(|request| request.action == action).count() + 1,
            action,
            key: headers
                .get("idempotency-key")
                .map(|key| key.to_str().unwrap().to_owned()),
            body: serde_json::from_slice(&body).unwrap_or_default(),
        };
        requests.push(request.clone());
        (state.script.lock().unwrap())(&request)
    };
    let (status, body) = match reaction {
        Reaction::Respond(status, body) => (status, body),
        Reaction::RespondAfter(after, status, body) => {
            tokio::time::sleep(after).await;
            (status, body)
        }
        Reaction::Freeze(closed) => {
            let _closed = SetOnDrop(closed);
            std::future::pending().await
        }
    };
    Response::builder()
        .status(StatusCode::from_u16(status).unwrap())
        .body(Body::from(body))
        .unwrap()
}

impl ScriptedNode {
    async fn start(script: impl FnMut(&ReceivedRequest) -> Reaction + Send + 'static) -> Self {
        let state = Arc::new(NodeState {
            requests: Mutex::default(),
            script: Mutex::new(Box::new(script)),
        });
        let app = Router::new().fallback(respond).with_state(state.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        Self { url, state }
    }

    fn requests(&self, action: &str) -> Vec<ReceivedRequest> {
        let requests = self.state.requests.lock().unwrap();
        requests
            .iter()
            .filter(|request| request.action == action)
            .cloned()
            .collect()
    }
}

/// Starts a node that closes each connection after it has received the request. Returns its URL and the requests.
async fn node_that_loses_responses() -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let shared = requests.clone();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut text = String::new();
            let mut piece = [0; 4096];
            while !text.contains('}') {
                let read = stream.read(&mut piece).await.unwrap();
                text.push_str(&String::from_utf8_lossy(&piece[..read]));
            }
            shared.lock().unwrap().push(text);
        }
    });
    (url, requests)
}

fn granted(token: u64, waited: bool) -> Reaction {
    let grant = json!({ "name": "l", "holder": "me", "token": token, "ttlMs": TTL, "waited": waited });
    Reaction::Respond(200, grant.to_string())
}

fn renewed(token: u64) -> String {
    json!({ "token": token, "ttlMs": TTL }).to_string()
}

fn rejected(code: Code) -> Reaction {
    let problem = Problem::new(code, "scripted error");
    Reaction::Respond(problem.status, serde_json::to_string(&problem).unwrap())
}

/// Grants, renews and releases the lease.
fn grant_all(request: &ReceivedRequest) -> Reaction {
    match request.action.as_str() {
        "acquire" => granted(7, false),
        "renew" | "release" => Reaction::Respond(200, renewed(7)),
        other => panic!("{other}"),
    }
}

fn never() -> Reaction {
    Reaction::Freeze(Arc::default())
}

fn client(servers: &[&str]) -> Client {
    Client::new(servers, Some("secret".to_owned())).unwrap()
}

fn lease() -> LeaseName {
    LeaseName::new("l").unwrap()
}

fn elector(servers: &[&str]) -> LeaderElector {
    LeaderElector::new(client(servers), lease(), "me").ttl(Duration::from_millis(TTL))
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future)
        .await
        .expect("timed out")
}

async fn lead(elector: &LeaderElector) -> Leadership {
    with_timeout(elector.campaign()).await.unwrap()
}

#[tokio::test]
async fn validity_starts_with_the_request_and_ends_before_the_ttl() {
    let node = ScriptedNode::start(|request| match request.action.as_str() {
        "renew" => never(),
        _ => grant_all(request),
    })
    .await;
    let before = boot_ms();
    let leadership = lead(&elector(&[&node.url])).await;
    assert_eq!(leadership.token(), FencingToken(7));
    let until = leadership.valid_until();
    let arrived = node.requests("acquire")[0].received_at;
    assert!(
        (before + VALIDITY..=arrived + VALIDITY).contains(&until),
        "{before} {until} {arrived}"
    );
    assert_eq!(
        with_timeout(leadership.invalidated()).await,
        LeadershipStatus::Lapsed
    );
    assert!(boot_ms() >= until && !leadership.is_valid());
}

#[tokio::test]
async fn grant_with_a_lost_response_is_returned_to_the_retry() {
    let (dying, requests) = node_that_loses_responses().await;
    let node = ScriptedNode::start(|request| match request.action.as_str() {
        "acquire" => granted(9, true),
        _ => grant_all(request),
    })
    .await;
    let leadership = lead(&elector(&[&dying, &node.url])).await;
    assert!(leadership.is_valid() && leadership.token() == FencingToken(9));
    let again = node.requests("acquire")[0].clone();
    let lost = requests.lock().unwrap()[0].to_lowercase();
    assert!(
        lost.contains(&format!("idempotency-key: {}", again.key.unwrap())),
        "{lost}"
    );
    let body: Value = serde_json::from_str(lost.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    assert_eq!(body["ttlms"], again.body["ttlMs"]);
    assert_eq!(
        body["waitms"], again.body["waitMs"],
        "a retry must have the same body"
    );
}

#[tokio::test]
async fn grant_from_the_queue_is_renewed_before_it_is_valid() {
    let node = ScriptedNode::start(|request| match request.action.as_str() {
        "acquire" => granted(7, true),
        "renew" => Reaction::RespondAfter(Duration::from_millis(150), 200, renewed(7)),
        _ => grant_all(request),
    })
    .await;
    let leadership = lead(&elector(&[&node.url])).await;
    let first = node.requests("renew")[0].received_at;
    assert!(boot_ms() >= first + 150, "valid only after the acknowledgement");
    // Later renewals may have extended the validity already.
    let last = node.requests("renew").last().unwrap().received_at;
    assert!(leadership.is_valid() && leadership.valid_until() <= last + VALIDITY);
}

#[tokio::test]
async fn campaign_continues_if_the_grant_is_withdrawn() {
    let node = ScriptedNode::start(|request| match (request.action.as_str(), request.nth) {
        ("acquire", 1) => granted(7, true),
        ("renew", 1) => rejected(Code::LeaseLost),
        ("acquire", 2) => granted(8, true),
        _ => Reaction::Respond(200, renewed(8)),
    })
    .await;
    let leadership = lead(&elector(&[&node.url])).await;
    assert_eq!(leadership.token(), FencingToken(8));
    let keys: Vec<_> = node
        .requests("acquire")
        .into_iter()
        .map(|request| request.key)
        .collect();
    assert_ne!(keys[0], keys[1], "a new candidate has a new key");
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn frozen_node_does_not_interrupt_the_leadership() {
    let frozen = ScriptedNode::start(|request| match request.action.as_str() {
        "renew" => never(),
        _ => grant_all(request),
    })
    .await;
    let other = ScriptedNode::start(grant_all).await;
    let leadership = lead(&elector(&[&frozen.url, &other.url])).await;
    let end = boot_ms() + 3 * TTL;
    let mut changes = leadership.changes();
    while boot_ms() < end {
        let status = changes.borrow_and_update().clone();
        assert!(matches!(status, LeadershipStatus::Valid { .. }), "{status:?}");
        with_timeout(changes.changed()).await.unwrap();
    }
    let requests = frozen.requests("renew").len();
    assert_eq!(requests, 1, "later renewals start with the node that answers");
    assert!(other.requests("renew").len() >= 10);
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn late_response_extends_the_validity_from_its_own_request() {
    let node = ScriptedNode::start(|request| match (request.action.as_str(), request.nth) {
        ("renew", 1) => Reaction::RespondAfter(Duration::from_millis(600), 200, renewed(7)),
        ("renew", _) => never(),
        _ => grant_all(request),
    })
    .await;
    let leadership = lead(&elector(&[&node.url])).await;
    let granted_until = leadership.valid_until();
    let mut changes = leadership.changes();
    let longer = with_timeout(
        changes
            .wait_for(|status| matches!(status, LeadershipStatus::Valid { until } if *until > granted_until)),
    )
    .await
    .unwrap()
    .clone();
    let sent = node.requests("renew")[0].received_at;
    let LeadershipStatus::Valid { until } = longer else {
        unreachable!()
    };
    assert!(boot_ms() >= sent + 600);
    assert!(until <= sent + VALIDITY, "{until} {sent}");
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn lapsed_leadership_becomes_valid_after_a_renewal() {
    let started = boot_ms();
    let node = ScriptedNode::start(move |request| match request.action.as_str() {
        "renew" if boot_ms() < started + 2 * TTL => rejected(Code::NoQuorum),
        _ => grant_all(request),
    })
    .await;
    let leadership = lead(&elector(&[&node.url])).await;
    assert_eq!(
        with_timeout(leadership.invalidated()).await,
        LeadershipStatus::Lapsed
    );
    assert!(!leadership.is_valid());
    let mut changes = leadership.changes();
    with_timeout(changes.wait_for(|status| matches!(status, LeadershipStatus::Valid { .. })))
        .await
        .unwrap();
    assert!(leadership.is_valid());
    // There would be thousands without a delay between rounds.
    assert!(
        node.requests("renew").len() < 100,
        "{}",
        node.requests("renew").len()
    );
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn permanent_error_ends_the_leadership_without_a_release() {
    for (code, held) in [(Code::LeaseLost, true), (Code::Forbidden, false)] {
        let node = ScriptedNode::start(move |request| match (request.action.as_str(), request.nth) {
            // The response to the first renewal arrives after the lease is lost.
            ("renew", 1) => Reaction::RespondAfter(Duration::from_millis(TTL / 8), 200, renewed(7)),
            ("renew", _) => rejected(code),
            _ => grant_all(request),
        })
        .await;
        let leadership = lead(&elector(&[&node.url])).await;
        let loss = with_timeout(leadership.lost()).await;
        match &loss {
            LossReason::NotHeld(problem) => assert!(held && problem.code == code),
            LossReason::Rejected(problem) => assert!(!held && problem.code == code),
            LossReason::Resigned => panic!("the program did not resign"),
        }
        assert!(
            !leadership.is_valid(),
            "invalid immediately, although the TTL has not ended"
        );
        let requests = node.requests("renew").len();
        tokio::time::sleep(Duration::from_millis(TTL / 2)).await;
        assert!(!leadership.is_valid(), "a late response has no effect");
        assert_eq!(node.requests("renew").len(), requests);
        leadership.resign().await.unwrap();
        assert!(node.requests("release").is_empty());
    }
}

#[tokio::test]
async fn resign_and_drop_release_the_lease() {
    let node = ScriptedNode::start(grant_all).await;
    let elector = elector(&[&node.url]);
    let leadership = lead(&elector).await;
    leadership.resign().await.unwrap();
    let release = node.requests("release");
    assert_eq!((release.len(), &release[0].body), (1, &json!({ "token": 7 })));

    let leadership = lead(&elector).await;
    let changes = leadership.changes();
    std::thread::spawn(move || drop(leadership)).join().unwrap();
    assert_eq!(*changes.borrow(), LeadershipStatus::Lost(LossReason::Resigned));
    until("the dropped leadership is released", || {
        (node.requests("release").len() == 2).then_some(())
    })
    .await;
}

#[tokio::test]
async fn release_skips_a_frozen_node() {
    let frozen = ScriptedNode::start(|request| match request.action.as_str() {
        "release" => never(),
        _ => grant_all(request),
    })
    .await;
    let other = ScriptedNode::start(|request| match request.action.as_str() {
        "release" => rejected(Code::LeaseLost),
        _ => grant_all(request),
    })
    .await;
    let leadership = lead(&elector(&[&frozen.url, &other.url])).await;
    // The frozen node may have released the lease, so `lease_lost` is a success.
    with_timeout(leadership.resign()).await.unwrap();
    assert_eq!(frozen.requests("release").len(), 1);
    assert_eq!(
        other.requests("release")[0].key,
        frozen.requests("release")[0].key
    );
}

#[tokio::test]
async fn dropped_campaign_leaves_the_queue() {
    let closed = Arc::new(AtomicBool::new(false));
    let script = closed.clone();
    let node = ScriptedNode::start(move |_| Reaction::Freeze(script.clone())).await;
    let campaign = tokio::spawn({
        let elector = elector(&[&node.url]);
        async move { elector.campaign().await.map(drop) }
    });
    until("the candidate waits in the queue", || {
        (node.requests("acquire").len() == 1).then_some(())
    })
    .await;
    assert!(!closed.load(Ordering::SeqCst));
    campaign.abort();
    until("the connection is closed", || {
        closed.load(Ordering::SeqCst).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn wait_consists_of_requests_with_the_same_key_and_body() {
    // Reports that the lease is held after the requested wait, like a real node.
    let held = |request: &ReceivedRequest| {
        let problem = Problem::new(Code::LeaseHeld, "held").with("holder", "other");
        let wait = Duration::from_millis(request.body["waitMs"].as_u64().unwrap_or(0));
        Reaction::RespondAfter(wait, 409, serde_json::to_string(&problem).unwrap())
    };
    let node = ScriptedNode::start(held).await;
    let acquire = |wait_ms| AcquireLease {
        holder: "me".to_owned(),
        ttl_ms: TTL,
        wait_ms: Some(wait_ms),
    };
    let started = boot_ms();
    let error = with_timeout(client(&[&node.url]).acquire_lease(&lease(), &acquire(5_200)))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some(Code::LeaseHeld));
    assert_eq!(error.problem().unwrap().extra["holder"], "other");
    assert!(boot_ms() >= started + 5_000);
    let requests = node.requests("acquire");
    assert_eq!(requests.len(), 3, "{requests:?}");
    assert_eq!(
        (&requests[0].key, &requests[0].body),
        (&requests[1].key, &requests[1].body)
    );
    assert_eq!(requests[0].body["waitMs"], 2_600);
    // The last request leaves the queue.
    assert_eq!(
        (&requests[2].key, requests[2].body["waitMs"].as_u64()),
        (&requests[0].key, None)
    );
    // Without a wait, there is one request without `waitMs`.
    let node = ScriptedNode::start(|_| rejected(Code::LeaseHeld)).await;
    let error = elector(&[&node.url]).wait(Duration::ZERO).campaign().await;
    assert_eq!(error.unwrap_err().code(), Some(Code::LeaseHeld));
    assert_eq!(node.requests("acquire").len(), 1);
    assert_eq!(node.requests("acquire")[0].body.get("waitMs"), None);
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn requests_are_delayed_if_the_node_does_not_wait() {
    let node = ScriptedNode::start(|_| rejected(Code::LeaseHeld)).await;
    let error = elector(&[&node.url])
        .wait(Duration::from_millis(800))
        .campaign()
        .await;
    assert_eq!(error.unwrap_err().code(), Some(Code::LeaseHeld));
    assert!(
        node.requests("acquire").len() < 60,
        "{}",
        node.requests("acquire").len()
    );
}

#[tokio::test]
async fn observe_returns_each_leader_and_restarts_after_missed_events() {
    let event = |id: &str, kind: &str, record: Value| {
        let event = json!({ "id": id, "revision": 5, "time": "2026-01-01T00:00:00Z", "kind": kind,
            "subject": "l", "record": record });
        format!("id: {id}\ndata: {event}\n\n")
    };
    let of = |holder: &str, token: u64| json!({ "holder": holder, "token": token });
    let streams = [
        event("5.0", "lease.state", Value::Null) + &event("6.0", "lease.granted", of("a", 6)),
        event("7.0", "lease.queued", of("b", 0))
            + &event("8.0", "lease.released", of("a", 6))
            + &event("8.1", "lease.granted", of("b", 8))
            + "event: gone\ndata: too slow\n\n",
        event("9.0", "lease.state", of("b", 8)) + &event("9.1", "lease.force_released", of("b", 8)),
    ];
    let node = ScriptedNode::start(move |request| match streams.get(request.nth - 1) {
        Some(stream) => Reaction::Respond(200, stream.clone()),
        None => rejected(Code::Forbidden),
    })
    .await;
    let states: Vec<_> = with_timeout(elector(&[&node.url]).observe().collect()).await;
    let shown: Vec<_> = states
        .iter()
        .map(|state| match state {
            Ok(state) => state.leader.as_ref().map_or("nobody".to_owned(), |leader| {
                format!("{} {}", leader.holder, leader.token)
            }),
            Err(error) => format!("{:?}", error.code().unwrap()),
        })
        .collect();
    assert_eq!(shown, ["nobody", "a 6", "nobody", "b 8", "nobody", "Forbidden"]);
}
