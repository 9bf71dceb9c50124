//! Checks `CustomAgent` against `clients/vectors/agent.json`, which the Python client passes too. The README there has the steps.

mod node;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::ws::Message;
use regent_client::{Client, CustomAgent, HandlerError, ReceivedCommand};
use regent_harness::WAIT_TIMEOUT;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use self::node::{CLUSTER_ID, Link, Node};

const LEASE: &str = "agent/scripted";

#[tokio::test]
async fn agent_passes_the_vectors() {
    let cases: Vec<Value> =
        serde_json::from_str(include_str!("../../../../clients/vectors/agent.json")).unwrap();
    assert!(!cases.is_empty());
    for case in cases {
        println!("{}", case["name"]);
        let mut script = Script::new(case["ttlMs"].as_u64().unwrap_or(60_000)).await;
        for step in case["steps"].as_array().unwrap() {
            println!("  {step}");
            tokio::time::timeout(WAIT_TIMEOUT, script.execute(step))
                .await
                .unwrap();
        }
        assert_eq!(*script.node.shared.violations.lock().unwrap(), [""; 0]);
    }
}

/// A call of the handler, which returns what it is sent.
struct Start {
    command: ReceivedCommand,
    ending: oneshot::Sender<Result<Value, HandlerError>>,
}

struct Script {
    node: Node,
    agent: Arc<CustomAgent>,
    link: Option<Link>,
    token: Value,
    starts: mpsc::UnboundedReceiver<Start>,
    running: Option<Start>,
    /// Calls of `run` and `invalidated` whose end no step has seen.
    run: JoinSet<()>,
    wait: JoinSet<()>,
}

impl Script {
    async fn new(ttl_ms: u64) -> Self {
        let node = Node::start(ttl_ms).await;
        let (sender, starts) = mpsc::unbounded_channel();
        let agent = CustomAgent::new(crate::client(&[&node.urls["given"]]), "scripted".parse().unwrap())
            .ttl(Duration::from_millis(ttl_ms))
            .on("work", move |command| {
                let (ending, ended) = oneshot::channel();
                let _ = sender.send(Start { command, ending });
                async { ended.await? }
            });
        Self {
            node,
            agent: Arc::new(agent),
            link: None,
            token: Value::Null,
            starts,
            running: None,
            run: JoinSet::new(),
            wait: JoinSet::new(),
        }
    }

    async fn execute(&mut self, step: &Value) {
        let text = |field: &str| step[field].as_str().unwrap();
        match text("op") {
            "accept" => self.accept(step["node"].as_str().unwrap_or("given")).await,
            "send" => self.send(text("type"), &step["payload"]),
            "sendText" => self.link().outgoing.send(Message::text(text("text"))).unwrap(),
            "expect" => self.expect(text("type"), &step["payload"]).await,
            "lead" => self.lead(&step["token"]).await,
            "quiet" => self.quiet().await,
            "keepalive" => {
                self.link().keepalives.mark_unchanged();
                self.link().keepalives.changed().await.unwrap();
            }
            op @ ("holdRenewals" | "renew") => _ = self.node.shared.renews.send_replace(op == "renew"),
            "disconnect" => self.link = None,
            "closed" => assert_eq!(self.link.take().unwrap().frames.recv().await, None),
            op @ ("refuse" | "admit") => self.node.shared.refuses.store(op == "refuse", Ordering::SeqCst),
            "asked" => self.node.shared.silent_was_asked.notified().await,
            "run" => {
                let agent = self.agent.clone();
                self.run.spawn(async move { agent.run().await.unwrap() });
            }
            "stop" => self.agent.stop(),
            "returned" => self.run.join_next().await.unwrap().unwrap(),
            "started" => {
                let command = &self.running.insert(self.starts.recv().await.unwrap()).command;
                let started = json!({ "op": "started", "id": command.id, "attempt": command.attempt, "token": command.token,
                    "payloadText": command.payload_text });
                assert!(matches(&started, step, ""), "{started}");
            }
            "check" => assert_eq!(self.command().is_valid(), step["valid"]),
            "waitInvalid" => {
                let command = self.command().clone();
                self.wait.spawn(async move { command.invalidated().await });
            }
            "woke" => self.wait.join_next().await.unwrap().unwrap(),
            "progress" => {
                let percent = serde_json::from_value(step["percent"].clone()).unwrap();
                self.command().progress(text("message"), percent);
            }
            "return" => self.end_handler(Ok(step["result"].clone())),
            "raise" => self.end_handler(Err(text("error").into())),
            op => panic!("unknown op {op}"),
        }
    }

    async fn accept(&mut self, address: &str) {
        self.link = self.node.links.recv().await;
        assert_eq!(self.link().address, address);
    }

    fn send(&mut self, kind: &str, given: &Value) {
        let mut payload = match kind {
            "welcome" => {
                json!({ "clusterId": CLUSTER_ID, "base": 0, "epoch": 1, "heartbeatMs": 50, "staleMs": 60_000, "protocol": 3,
                "node": 1, "key": "key" })
            }
            "command" => {
                json!({ "run": 1, "action": "work", "payload": {}, "attempt": 1, "token": self.token })
            }
            _ => json!({}),
        };
        payload
            .as_object_mut()
            .unwrap()
            .extend(given.as_object().unwrap().clone());
        for url in payload
            .get_mut("urls")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            *url = json!(self.node.urls[url.as_str().unwrap().trim_start_matches('$')]);
        }
        let frame = json!({ "type": kind, "payload": payload });
        self.link()
            .outgoing
            .send(Message::text(frame.to_string()))
            .unwrap();
    }

    async fn expect(&mut self, kind: &str, payload: &Value) {
        let frame = self.link().frames.recv().await.unwrap();
        assert!(
            matches(&frame, &json!({ "type": kind, "payload": payload }), ""),
            "{frame}"
        );
    }

    async fn lead(&mut self, token: &Value) {
        let ttl_ms = self.node.shared.ttl_ms;
        self.token = token.clone();
        self.accept("given").await;
        self.expect("hello", &json!({ "leases": [] })).await;
        self.send("welcome", &json!({}));
        self.expect("lease_campaign", &json!({ "name": LEASE, "ttlMs": ttl_ms }))
            .await;
        self.send(
            "lease_granted",
            &json!({ "name": LEASE, "token": token, "ttlMs": ttl_ms }),
        );
        self.expect("hello", &json!({ "leases": [{ "name": LEASE, "token": token }] }))
            .await;
        self.send("welcome", &json!({ "token": token }));
        self.quiet().await;
    }

    async fn quiet(&mut self) {
        if let Some(link) = &mut self.link {
            link.pongs.mark_unchanged();
            link.outgoing.send(Message::Ping(Bytes::new())).unwrap();
            link.pongs.changed().await.unwrap();
            assert_eq!(link.frames.try_recv().ok(), None);
        } else {
            Client::new([&self.node.urls["given"]], None)
                .unwrap()
                .version()
                .await
                .unwrap();
        }
        assert!(self.node.links.is_empty(), "the agent has connected");
        assert!(self.starts.is_empty(), "a handler has started");
        assert!(self.run.try_join_next().is_none(), "`run` has returned");
        assert!(self.wait.try_join_next().is_none(), "the wait has ended");
    }

    fn link(&mut self) -> &mut Link {
        self.link.as_mut().unwrap()
    }

    fn command(&self) -> &ReceivedCommand {
        &self.running.as_ref().unwrap().command
    }

    fn end_handler(&mut self, result: Result<Value, HandlerError>) {
        self.running.take().unwrap().ending.send(result).unwrap();
    }
}

fn matches(actual: &Value, expected: &Value, field: &str) -> bool {
    match expected {
        Value::Null => actual.is_null() || *actual == false,
        Value::String(part) if field == "error" => {
            let error = actual.as_str().unwrap_or_default();
            error.contains(part) && error.is_empty() == part.is_empty()
        }
        Value::Object(fields) => {
            actual.is_object()
                && fields
                    .iter()
                    .all(|(field, expected)| matches(&actual[field], expected, field))
        }
        Value::Array(items) => actual.as_array().is_some_and(|actual| {
            actual.len() == items.len()
                && actual
                    .iter()
                    .zip(items)
                    .all(|(actual, item)| matches(actual, item, ""))
        }),
        Value::Number(number) => actual.as_f64() == number.as_f64(),
        Value::Bool(_) | Value::String(_) => actual == expected,
    }
}
