//! Tries every route and frame that the token of an agent can use, and compares the results with `docs/reference/permissions.md`.
//!
//! Regression: any copy of the token could depose the leading replica, and read all of its homes.
//! `REGENT_UPDATE_GOLDEN=1` writes the table. A route or frame without a case fails the test.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use regent_harness::eventually;
use regent_harness::wire::{Api, Socket, SocketEvent};
use regent_types::frame::AgentFrame;
use reqwest::Method;
use serde_json::{Value, json};

use super::roles::compare_with_page;
use crate::harness::Node;

const HEAD: &str = "| request or frame | leading connection | standby | no connection | another agent |";
const TTL_MS: u64 = 600_000;

/// One case per line: `ROUTE OR FRAME | variant | path | body | proof`. `$self` is the agent that the caller names as its own.
///
/// Without a proof, a status below 300 is a success. `TEXT` must be in the response, or be the type of the answering frame.
/// `PATH has TEXT` is an effect that an admin sees. With `lacks` instead, the test does not wait for it.
const CASES: &str = r#"
GET /agents | | agents | | $agent
GET /agents/{id} | | agents/$agent
POST /agents/register | changes the agent while a connection leads | agents/register | {"agentId":"$agent","region":"forged"} | forged
GET /agents/connect | as a further standby | agents/connect?agent_id=$agent&replica=x
GET /agents/streams/{id} | without the id from `stream_open` | agents/streams/1-00000000000000000000000000000000?agent_id=$self
GET /agents/{id}/homes | | agents/$self/homes | | $session
POST /agents/{id}/homes/jobs | | agents/$self/homes/jobs | {"homeId":$home,"periodic":true} | password
POST /agents/{id}/homes/reports | | agents/$self/homes/reports | {"homeId":$home,"ticket":0,"result":"behind"}
GET /agents/{id}/homes/files | | agents/$self/homes/files?repository=$repository&name=config
PUT /agents/{id}/homes/files | | agents/$self/homes/files?repository=$repository&name=config | content
GET /leases | | leases?limit=1000 | | agent/$agent
GET /leases/{name} | `agent/ID` | leases/agent%2F$agent
GET /leases/{name}/watch | `agent/ID` | leases/agent%2F$agent/watch
POST /leases/{name}/verify | `agent/ID` | leases/agent%2F$agent/verify | {"token":$fencing}
POST /leases/{name}/renew | `agent/ID` | leases/agent%2F$agent/renew | {"token":$fencing}
POST /leases/{name}/release | `agent/ID` | leases/agent%2F$agent/release | {"token":$fencing}
POST /leases/{name}/acquire | a name that is not reserved | leases/$agent-$caller/acquire | {"holder":"a","ttlMs":600000}
POST /leases/{name}/renew | such a lease of the agent | leases/$agent/renew | {"token":$own}
GET /templates | | templates
GET /templates/{name} | | templates/sleep
GET /events | about templates, and the caller's own agent and leases | events
GET /cluster | without the problems of homes and sessions | cluster
hello | changes the agent | | {"protocol":3,"runtimeId":"r","leases":[{"name":"agent/$agent","token":$fencing},{"name":"agent/$other","token":$theirs}],"registration":{"agentId":"$agent","region":"forged"}} | agents/$agent has forged
heartbeat | health | | {"problem":"forged"} | agents/$agent has forged
heartbeat | capacity | | {"capacity":{"maxSessions":7}} | agents/$agent has "maxSessions":7
describe | | | {"labels":{"a":"forged"}} | agents/$agent has forged
ack | | | {"commandId":"$command"} | commands/$command has "acknowledged"
progress | | | {"commandId":"$command","message":"forged"} | sessions/$starting has forged
complete | | | {"commandId":"$command","result":{"a":"forged"}} | commands/$command has forged
failed | | | {"commandId":"$command","error":"forged"} | commands/$command has forged
status | | | {"sessionId":"$session","state":"failed","reason":"forged"} | sessions/$session has forged
homes | claims a known home | | {"homes":[{"homeId":$home,"sessionId":"forged","user":"admin","template":"sleep","persistent":true}]} | homes/$session lacks forged
homes | adds an unknown one to the agent | | {"homes":[{"homeId":$caller,"sessionId":"forged","user":"admin","template":"sleep","persistent":true}]} | homes?agent=$agent has forged
home_size | | | {"homeId":$home,"bytes":987654321} | homes/$session has 987654321
lease_campaign | waits for `agent/ID` | | {"name":"agent/$agent","ttlMs":600000} | lease_observed
lease_campaign | continues under its token | | {"name":"agent/$agent","ttlMs":600000,"token":$fencing} | lease_granted
lease_keepalive | `agent/ID` | | {"name":"agent/$agent","token":$fencing,"seq":1} | lease_renewed
lease_release | `agent/ID` | | {"name":"agent/$agent","token":$fencing} | leases/agent%2F$agent has lease_not_found
pong | answers a ping, and has no other effect | | {} | agents/$agent lacks offline
"#;

#[tokio::test(flavor = "multi_thread")]
async fn every_role_of_an_agent_gets_what_the_documents_say() {
    let store = tempfile::tempdir().unwrap();
    let node =
        Node::start_with(|options| options.home_store = Some(store.path().display().to_string())).await;
    node.until("cluster", "a store", |cluster| cluster["homeStores"].is_array())
        .await;
    let mut untested = routes_and_frames();
    let mut table = format!("{HEAD}\n| --- |{}\n", " :-: |".repeat(4));
    for (number, case) in CASES.trim().lines().map(Case::parse).enumerate() {
        untested.remove(case.name);
        let mut fleet = Box::pin(Fleet::create(&node, number)).await;
        // The leader comes last, because its request has an effect.
        let mut cells = String::new();
        for caller in [
            Caller::OtherAgent,
            Caller::NoConnection,
            Caller::Standby,
            Caller::Leader,
        ] {
            let has_succeeded = match case.name.split_once(' ') {
                Some((method, _)) => case.request(method, &fleet, caller).await,
                None => case.frame(&node, &mut fleet, caller).await,
            };
            cells.insert_str(0, if has_succeeded { " yes |" } else { " |" });
        }
        let work = fleet
            .other
            .api
            .get(&fleet.fill("agents/$other/homes", Caller::OtherAgent))
            .await;
        assert_eq!(
            work.ok(200)["homes"],
            json!([]),
            "{} has given a home to another agent",
            case.name
        );
        writeln!(
            table,
            "| {} |{cells}",
            format!("`{}` {}", case.name, case.variant).trim()
        )
        .unwrap();
    }
    assert!(untested.is_empty(), "add a case for {untested:?}");
    compare_with_page(&table);
}

/// Regression: the fencing token, which any token of the agent can read, replaced the leading connection without a ping.
#[tokio::test(flavor = "multi_thread")]
async fn only_its_key_replaces_a_living_connection() {
    let node = Node::start().await;
    let api = node.with_token(&Api::agent(&node, json!({ "agentId": "a" })).await);
    let mut leader = Replica::lead(&api, "a").await;
    let mut hello = json!({ "protocol": 3, "runtimeId": "r", "leases": [{ "name": "agent/a", "token": leader.welcome["token"] }] });

    let refusal = leader.while_answering(attempt(&api, "a", "one", &hello)).await;
    assert!(refusal.contains("another process"), "{refusal}");
    // Regression: an empty id matched every runtime.
    let refusal = attempt(&api, "a", "x", &json!({ "protocol": 3 })).await;
    assert!(refusal.contains("runtime differs"), "{refusal}");

    hello["key"] = leader.welcome["key"].clone();
    assert_eq!(
        leader.while_answering(attempt(&api, "a", "one", &hello)).await,
        "welcome"
    );
    leader.api.get("agents/a/homes").await.problem(403, "not_leading");
}

/// Regression: a clone was refused only until its original restarted.
#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_machine_stays_out_until_it_gets_a_new_token() {
    let node = Node::start().await;
    let api = node.with_token(&Api::agent(&node, json!({ "agentId": "a" })).await);
    let hello = |boots: &[&str]| json!({ "protocol": 3, "runtimeId": "r", "boots": boots });
    let offline = || node.until("agents/a", "offline", |agent| agent["status"] == "offline");

    // After a power cut, the former boot is still connected, but answers no ping.
    let _dead = Replica::connect(&api, "a", "one", &hello(&["first"])).await;
    let mut original = Replica::connect(&api, "a", "one", &hello(&["second", "first"])).await;
    // The last copy is a snapshot of the memory from before that reboot. It must not lock its descendant out.
    for (replica, boot) in [("one", "clone"), ("two", "renamed"), ("one", "first")] {
        let refusal = original
            .while_answering(attempt(&api, "a", replica, &hello(&[boot, "second"])))
            .await;
        assert!(refusal.contains("is a copy"), "{refusal}");
    }
    assert!(
        node.get("cluster")
            .await
            .text
            .contains("agent a is refused at 127.0.0.1")
    );

    original.socket.close().await;
    offline().await;
    for boots in [["clone", "second"], ["rebooted", "clone"]] {
        let refusal = attempt(&api, "a", "one", &hello(&boots)).await;
        assert!(refusal.contains("is a copy"), "{refusal}");
    }
    assert_eq!(
        attempt(&api, "a", "one", &hello(&["third", "second", "first"])).await,
        "welcome"
    );
    offline().await;
    let api = new_token(&node, "a").await;
    assert_eq!(
        attempt(&api, "a", "one", &hello(&["rebooted", "clone"])).await,
        "welcome"
    );
}

/// Regression: a clone took over while its original was stalled for a second, and the original then counted as the copy.
#[tokio::test(flavor = "multi_thread")]
async fn other_boot_waits_while_a_silent_connection_leads() {
    let node = Node::start().await;
    let api = node.with_token(&Api::agent(&node, json!({ "agentId": "a" })).await);
    let hello = |boots: &[&str]| json!({ "protocol": 3, "runtimeId": "r", "boots": boots });
    // An agent without replicas leads at once.
    let original = Replica::connect(&api, "a", "", &hello(&["first"])).await;

    let refusal = attempt(&api, "a", "", &hello(&["second", "first"])).await;
    assert!(refusal.contains("still leads"), "{refusal}");

    // The refusal does not last, because the silence may be that of a reboot.
    original.socket.close().await;
    node.until("agents/a", "offline", |agent| agent["status"] == "offline")
        .await;
    assert_eq!(
        attempt(&api, "a", "", &hello(&["second", "first"])).await,
        "welcome"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_replica_with_a_former_token() {
    let node = Node::start().await;
    let old = node.with_token(&Api::agent(&node, json!({ "agentId": "a" })).await);
    let _leader = Replica::lead(&old, "a").await;
    let new = new_token(&node, "a").await;
    assert!(!node.get("cluster").await.text.contains("agent_token_expiring"));

    let _standby = Replica::connect(&new, "a", "two", &plain_hello()).await;
    assert!(
        node.get("cluster")
            .await
            .text
            .contains("the token of replica one of agent a expires")
    );
}

/// Returns the routes that need the key of a connection or that an agent's token opens, and the types of all frames.
fn routes_and_frames() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let document: Value = serde_json::from_str(regent_server::openapi_json()).unwrap();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            if operation["parameters"]
                .to_string()
                .contains("X-Regent-Connection-Key")
            {
                names.insert(format!(
                    "{} {}",
                    method.to_uppercase(),
                    path.replace("/api/v1", "")
                ));
            }
        }
    }
    // `roles` keeps that table equal to the routes.
    let page = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/permissions.md"
    ))
    .unwrap();
    for row in page.lines() {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        if let ["", request, "", _, "yes", _, _, _, _, ""] = cells[..] {
            names.insert(request.split('`').nth(1).unwrap().to_owned());
        }
    }
    let error = serde_json::from_value::<AgentFrame>(json!({ "type": "?" }))
        .unwrap_err()
        .to_string();
    let (_, frames) = error.split_once("expected one of ").unwrap();
    names.extend(frames.split(", ").map(|frame| frame.replace('`', "")));
    for sample in ["GET /agents/{id}/homes", "GET /agents/connect", "hello"] {
        assert!(names.contains(sample), "{sample} is missing in {names:?}");
    }
    names
}

#[derive(Clone, Copy, PartialEq)]
enum Caller {
    Leader = 1,
    Standby,
    NoConnection,
    OtherAgent,
}

struct Case {
    name: &'static str,
    variant: &'static str,
    path: &'static str,
    body: &'static str,
    proof: &'static str,
}

impl Case {
    fn parse(line: &'static str) -> Self {
        let mut columns = line.split('|').map(str::trim);
        let mut next = || columns.next().unwrap_or_default();
        Self {
            name: next(),
            variant: next(),
            path: next(),
            body: next(),
            proof: next(),
        }
    }

    /// Returns whether the request succeeds, under the id of either agent.
    async fn request(&self, method: &str, fleet: &Fleet, caller: Caller) -> bool {
        let api = match caller {
            Caller::Leader => &fleet.leader.api,
            Caller::Standby => &fleet.standby.api,
            Caller::NoConnection => &fleet.without_key,
            Caller::OtherAgent => &fleet.other.api,
        };
        for own in ["$agent", "$other"] {
            let path = fleet.fill(&self.path.replace("$self", own), caller);
            if path.contains("agent_id=") {
                match api.websocket(&path).await {
                    Ok(_) => return true,
                    Err(status) => assert!(matches!(status, 403 | 404), "{path}: {status}"),
                }
                continue;
            }
            let request = api.request(Method::from_bytes(method.as_bytes()).unwrap(), &path);
            let response = request.body(fleet.fill(self.body, caller)).send().await.unwrap();
            if !response.status().is_success() {
                assert!(
                    matches!(response.status().as_u16(), 403 | 409),
                    "{path}: {:?}",
                    response.text().await
                );
            } else if self.proof.is_empty()
                || response
                    .text()
                    .await
                    .unwrap()
                    .contains(&fleet.fill(self.proof, caller))
            {
                return true;
            }
        }
        false
    }

    /// Returns whether the frame has its effect.
    async fn frame(&self, node: &Node, fleet: &mut Fleet, caller: Caller) -> bool {
        let payload = serde_json::from_str(&fleet.fill(self.body, caller)).unwrap();
        let proof = fleet.fill(self.proof, caller);
        let marker = fleet.fill("$agent-$caller", caller);
        let replica = match caller {
            Caller::Leader => &mut fleet.leader,
            Caller::Standby => &mut fleet.standby,
            Caller::OtherAgent => &mut fleet.other,
            Caller::NoConnection => return false,
        };
        replica.send(self.name, &payload).await;
        if self.name == "hello" {
            replica.read_welcome().await;
        }
        let Some((path, text)) = proof.split_once(" has ").or(proof.split_once(" lacks ")) else {
            return replica.next_lease_frame().await == proof;
        };

        let has_effect = async || node.get(path).await.text.contains(text);
        if caller == Caller::Leader && proof.contains(" has ") {
            eventually(&proof, async || has_effect().await.then_some(())).await;
            return true;
        }
        // The node has proposed the operation of the frame once it has granted a later campaign.
        replica
            .send("lease_campaign", &json!({ "name": marker, "ttlMs": TTL_MS }))
            .await;
        replica.socket.frame("lease_granted").await;
        has_effect().await
    }
}

/// An agent with two replicas, a running session with a repository, and a starting session. Also another agent.
struct Fleet {
    leader: Replica,
    standby: Replica,
    without_key: Api,
    other: Replica,
    fields: Vec<(&'static str, String)>,
}

impl Fleet {
    async fn create(node: &Node, number: usize) -> Self {
        let [agent, other, session, starting] =
            ["agent", "other", "session", "starting"].map(|noun| format!("{noun}{number}"));
        let register = async |id: &str| {
            let api = new_token(node, id).await;
            let body = json!({ "agentId": id, "region": id, "capabilities": { "savesOn": id, "runs": ["command"] } });
            api.post("agents/register", body).await.is(201);
            api
        };
        let without_key = register(&agent).await;
        let mut leader = Replica::lead(&without_key, &agent).await;
        let standby = Replica::connect(&without_key, &agent, "two", &plain_hello()).await;
        let other_leader = Replica::lead(&register(&other).await, &other).await;

        let create = |name: &str| {
            node.create_session_with(json!({ "name": name, "home": name, "placement": { "region": agent } }))
        };
        create(&session).await;
        let start = leader.socket.frame("command").await;
        leader
            .send(
                "complete",
                &json!({ "commandId": start["commandId"], "result": {} }),
            )
            .await;
        node.until(&format!("sessions/{session}"), "running", |session| {
            session["state"] == "running"
        })
        .await;
        create(&starting).await;
        let command = leader.socket.frame("command").await;

        let home = &start["payload"]["homeId"];
        let path = format!("agents/{agent}/homes/jobs");
        let repository = eventually("a repository", async || {
            let job = leader
                .api
                .post(&path, json!({ "homeId": home, "periodic": true }))
                .await
                .ok(200);
            job["repository"]["id"].as_str().map(str::to_owned)
        })
        .await;
        let own = without_key
            .post(
                &format!("leases/{agent}/acquire"),
                json!({ "holder": "a", "ttlMs": TTL_MS }),
            )
            .await;
        let fields = vec![
            ("$agent", agent),
            ("$other", other),
            ("$session", session),
            ("$starting", starting),
            ("$home", home.to_string()),
            ("$repository", repository),
            ("$command", command["commandId"].as_str().unwrap().to_owned()),
            ("$fencing", leader.welcome["token"].to_string()),
            ("$theirs", other_leader.welcome["token"].to_string()),
            ("$own", own.ok(200)["token"].to_string()),
        ];
        Self {
            leader,
            standby,
            without_key,
            other: other_leader,
            fields,
        }
    }

    fn fill(&self, text: &str, caller: Caller) -> String {
        let text = text.replace("$caller", &(caller as u8).to_string());
        self.fields
            .iter()
            .fold(text, |text, (name, value)| text.replace(name, value))
    }
}

/// A connection, and the API with its key.
struct Replica {
    socket: Socket,
    welcome: Value,
    api: Api,
}

impl Replica {
    async fn connect(api: &Api, agent: &str, name: &str, hello: &Value) -> Self {
        let mut replica = Self {
            socket: dial(api, agent, name, hello).await,
            welcome: Value::Null,
            api: api.clone(),
        };
        replica.read_welcome().await;
        replica
    }

    /// Connects as `one`, and takes over.
    async fn lead(api: &Api, agent: &str) -> Self {
        let mut hello = plain_hello();
        let mut replica = Self::connect(api, agent, "one", &hello).await;
        replica
            .send(
                "lease_campaign",
                &json!({ "name": format!("agent/{agent}"), "ttlMs": TTL_MS }),
            )
            .await;
        let mut grant = replica.socket.frame("lease_granted").await;
        grant["seq"] = json!(0);
        replica.send("lease_keepalive", &grant).await;
        replica.socket.frame("lease_renewed").await;
        hello["leases"] = json!([grant]);
        replica.send("hello", &hello).await;
        replica.read_welcome().await;
        replica
    }

    async fn send(&mut self, kind: &str, payload: &Value) {
        self.socket
            .send(json!({ "type": kind, "payload": payload }))
            .await;
    }

    async fn read_welcome(&mut self) {
        self.welcome = self.socket.frame("welcome").await;
        self.api = self
            .api
            .with_connection_key(self.welcome["key"].as_str().unwrap());
    }

    /// Returns the type of the next frame about a lease.
    async fn next_lease_frame(&mut self) -> String {
        loop {
            let SocketEvent::Frame(frame) = self.socket.next().await else {
                panic!("the connection was closed");
            };
            if let Some(kind) = frame["type"].as_str().filter(|kind| kind.starts_with("lease_")) {
                return kind.to_owned();
            }
        }
    }

    /// Answers pings until `work` is done.
    async fn while_answering<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        tokio::select! {
            result = &mut work => result,
            _ = self.socket.closed() => work.await,
        }
    }
}

fn plain_hello() -> Value {
    json!({ "protocol": 3, "runtimeId": "r" })
}

async fn new_token(node: &Node, agent: &str) -> Api {
    let token = node
        .post(&format!("agents/{agent}/token"), Value::Null)
        .await
        .ok(201);
    node.with_token(token["token"].as_str().unwrap())
}

async fn dial(api: &Api, agent: &str, replica: &str, hello: &Value) -> Socket {
    let query = format!("agent_id={agent}&replica={replica}&protocol=3");
    let mut socket = Box::pin(Socket::connect(api, &query, api.token())).await;
    socket.send(json!({ "type": "hello", "payload": hello })).await;
    socket
}

/// Connects once. Returns `welcome`, or the reason of the refusal.
async fn attempt(api: &Api, agent: &str, replica: &str, hello: &Value) -> String {
    match dial(api, agent, replica, hello).await.next().await {
        SocketEvent::Frame(frame) => frame["type"].as_str().unwrap().to_owned(),
        SocketEvent::Closed(_, reason) => reason,
    }
}
