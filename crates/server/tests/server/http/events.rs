//! Tests of event streams.

use futures::StreamExt as _;
use regent_harness::WAIT_TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::Node;

/// A client of an event stream.
pub(crate) struct Watch {
    stream: futures::stream::BoxStream<'static, reqwest::Result<Vec<u8>>>,
    text: String,
}

impl Watch {
    pub(crate) async fn open(request: reqwest::RequestBuilder) -> Self {
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200);
        assert!(
            response.headers()["content-type"]
                .to_str()
                .unwrap()
                .starts_with("text/event-stream")
        );
        // Without this header nginx would buffer events.
        assert_eq!(response.headers()["x-accel-buffering"], "no");
        let stream = response
            .bytes_stream()
            .map(|chunk| chunk.map(|bytes| bytes.to_vec()))
            .boxed();
        Self {
            stream,
            text: String::new(),
        }
    }

    /// Returns the id and data of the next event.
    pub(crate) async fn next(&mut self) -> (String, Value) {
        let reading = async {
            loop {
                if let (id, Some(data)) = self.next_message().await {
                    return (id, data);
                }
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, reading)
            .await
            .expect("no event was received")
    }

    /// Returns the next id, with its data if there is any.
    async fn next_message(&mut self) -> (String, Option<Value>) {
        let reading = async {
            loop {
                while let Some((frame, rest)) = self.text.split_once("\n\n") {
                    let (frame, rest) = (frame.to_owned(), rest.to_owned());
                    self.text = rest;
                    let line = |name: &str| {
                        frame
                            .lines()
                            .find_map(|line| line.strip_prefix(name))
                            .map(str::trim)
                    };
                    if let Some(id) = line("id:") {
                        let data = line("data:").map(|data| serde_json::from_str(data).unwrap());
                        return (id.to_owned(), data);
                    }
                }
                let chunk = self.stream.next().await.expect("the stream ended").unwrap();
                self.text.push_str(std::str::from_utf8(&chunk).unwrap());
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, reading)
            .await
            .expect("no id was received")
    }
}

async fn register(node: &Node, id: &str) {
    node.post("/api/v1/agents/register", json!({ "agentId": id }))
        .await
        .is(201);
}

#[tokio::test]
async fn event_stream_resumes_after_the_last_id() {
    let node = Node::start().await;
    // That has an event, too.
    node.until("cluster", "the node is in the member table", |cluster| {
        cluster["members"][0]["since"].is_string()
    })
    .await;
    let mut watch = Watch::open(node.request(Method::GET, "/api/v1/events")).await;
    register(&node, "one").await;
    register(&node, "two").await;
    let (first_id, first) = watch.next().await;
    assert_eq!(
        (&first["kind"], &first["subject"]),
        (&json!("agent.registered"), &json!("one"))
    );
    assert_eq!(first["id"], first_id);
    assert_eq!(first["record"]["agentId"], "one");
    assert!(first_id.starts_with(&format!("{}.", first["revision"])));
    let (second_id, second) = watch.next().await;
    assert_eq!(second["subject"], "two");
    drop(watch);

    let after = node.request(Method::GET, &format!("/api/v1/events?after={first_id}"));
    assert_eq!(
        Watch::open(after).await.next().await,
        (second_id.clone(), second.clone())
    );
    // A browser repeats its original query and adds the last id it received, which takes precedence.
    let resumed = node
        .request(Method::GET, "/api/v1/events?after=0.0")
        .header("last-event-id", first_id);
    assert_eq!(Watch::open(resumed).await.next().await, (second_id, second));
}

/// Regression: the last id of such a stream passed the retention, so its client could not resume.
#[tokio::test]
async fn stream_reports_its_position_after_left_out_events() {
    let node = Node::start().await;
    node.until("cluster", "the node is in the member table", |cluster| {
        cluster["members"][0]["since"].is_string()
    })
    .await;
    let alice = node.user("alice", "user").await;
    let mut all = Watch::open(node.request(Method::GET, "/api/v1/events")).await;
    let narrow = [
        Watch::open(node.request(Method::GET, "/api/v1/events?kinds=template")).await,
        Watch::open(node.request(Method::GET, "/api/v1/leases/quiet/watch")).await,
        Watch::open(alice.request(Method::GET, "/api/v1/events")).await,
    ];
    register(&node, "one").await;
    let (left_out, event) = all.next().await;
    assert_eq!(event["subject"], "one");
    for mut watch in narrow {
        let mut message = watch.next_message().await;
        if message
            .1
            .as_ref()
            .is_some_and(|event| event["kind"] == "lease.state")
        {
            message = watch.next_message().await;
        }
        assert_eq!(message, (left_out.clone(), None));
    }
}

/// An event contained the current number of the agent's sessions, which differed between nodes.
#[tokio::test]
async fn batches_that_end_at_their_size_skip_no_event() {
    let node = Node::start().await;
    register(&node, "away").await;
    for n in 0..10 {
        let body = json!({ "action": "ping", "payload": { "n": n, "text": "x".repeat(30_000) } });
        node.post("/api/v1/agents/away/commands", body).await.is(202);
    }
    let mut watch = Watch::open(node.request(Method::GET, "/api/v1/events?after=oldest&kinds=command")).await;
    for n in 0..10 {
        assert_eq!(watch.next().await.1["record"]["payload"]["n"], n);
    }
}

#[tokio::test]
async fn event_does_not_change_after_it_was_written() {
    let node = Node::start().await;
    let watch = async || {
        let mut watch =
            Watch::open(node.request(Method::GET, "/api/v1/events?after=0.0&kinds=agent,token")).await;
        let mut events = Vec::new();
        while !events
            .last()
            .is_some_and(|(_, event): &(String, Value)| event["kind"] == "agent.registered")
        {
            events.push(watch.next().await);
        }
        events
    };
    register(&node, "one").await;
    let before = watch().await;
    let session = json!({ "template": "sleep", "whenFull": "queue" });
    node.post("/api/v1/sessions", session).await.is(202);
    assert_eq!(watch().await, before);
    let (_, registered) = before.last().unwrap();
    assert_eq!(registered["record"].get("activeSessions"), None);
}

#[tokio::test]
async fn events_are_filtered_by_kind_and_permission() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    let (alice, bob) = (node.user("alice", "user").await, node.user("bob", "user").await);
    let path = "/api/v1/events?kinds=session.created,template";
    let mut all = Watch::open(node.request(Method::GET, path)).await;
    let mut own = Watch::open(bob.request(Method::GET, "/api/v1/events?kinds=session")).await;
    alice
        .post("/api/v1/sessions", json!({ "template": "demo" }))
        .await
        .is(202);
    bob.post("/api/v1/sessions", json!({ "template": "demo" }))
        .await
        .is(202);
    assert_eq!(all.next().await.1["record"]["user"], "alice");
    assert_eq!(all.next().await.1["kind"], "session.created");
    assert_eq!(
        own.next().await.1["record"]["user"],
        "bob",
        "users receive only events of their own sessions"
    );
}

#[tokio::test]
async fn resuming_after_an_unknown_event_returns_410() {
    let node = Node::start().await;
    let revision: u64 = node
        .get("/api/v1/sessions")
        .await
        .header("x-regent-index")
        .parse()
        .unwrap();
    let ahead = node
        .get(&format!("/api/v1/events?after={}.0", revision + (1 << 40)))
        .await;
    ahead.problem(410, "gone");
    for bad in ["after=x", "after=1", "after=1.-1", "kinds=nonsense", "colour=red"] {
        node.get(&format!("/api/v1/events?{bad}"))
            .await
            .problem(400, "invalid_request");
    }
}

#[tokio::test]
async fn revoked_token_ends_its_event_stream() {
    let node = Node::start().await;
    let alice = node.user("alice", "user").await;
    let response = alice.request(Method::GET, "/api/v1/events").send().await.unwrap();
    alice.post("/api/v1/auth/logout", Value::Null).await.is(204);
    let ended = tokio::time::timeout(WAIT_TIMEOUT, response.bytes()).await;
    assert!(ended.is_ok(), "the stream continues with a revoked token");
}

#[tokio::test]
async fn stopping_node_ends_its_event_streams() {
    let mut node = Node::start().await;
    let response = node.request(Method::GET, "/api/v1/events").send().await.unwrap();
    node.stop().await;
    assert!(
        tokio::time::timeout(WAIT_TIMEOUT, response.bytes()).await.is_ok(),
        "the stream did not end with its node"
    );
}
