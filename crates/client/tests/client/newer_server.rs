//! A newer server does not break this client by a new state, error code, kind of event or field.

use futures::StreamExt as _;
use regent_client::types::agent::{AgentStatus, Isolation, SchedulingState};
use regent_client::types::auth::Role;
use regent_client::types::command::CommandStatus;
use regent_client::types::event::Change;
use regent_client::types::provider::{IdentityProvider, ProviderSpec};
use regent_client::types::session::{CreateSession, HostLostPolicy, RestartPolicy, SessionState};
use regent_client::types::template::{AppProtocol, HibernateMode, Manifest, Network, Template};
use regent_client::types::{Code, Cpu};
use regent_client::{Client, EventFilter, SessionFilter};
use serde_json::{Value, json};

use super::{ScriptedNode, session};

const TIME: &str = "2026-01-01T00:00:00Z";

async fn client_of(script: impl IntoIterator<Item = (u16, Value)>) -> (Client, ScriptedNode) {
    let node = ScriptedNode::start(
        script
            .into_iter()
            .map(|(status, body)| (status, body.to_string())),
    )
    .await;
    (Client::new([&node.url], None).unwrap(), node)
}

fn session_in(state: &str) -> Value {
    let mut session = session("s");
    session["state"] = state.into();
    session
}

fn agent() -> Value {
    json!({
        "agentId": "a", "platform": "", "isolation": "vm", "region": "", "status": "asleep", "scheduling": "retired",
        "capacity": {}, "allocated": { "sessions": 0, "cpu": "0", "memory": "0" }, "activeSessions": 0, "labels": {},
        "metadata": null, "replicas": [],
    })
}

fn user() -> Value {
    json!({
        "username": "u", "role": "auditor", "quota": { "sessions": 3 },
        "used": { "sessions": 0, "cpu": "0", "memory": "0" }, "createdAt": TIME,
    })
}

#[tokio::test]
async fn new_state_does_not_fail_a_list_or_a_wait() {
    let command = json!({
        "commandId": "c", "agentId": "a", "action": "a", "payload": null, "status": "paused", "run": 1, "attempts": 0,
        "createdAt": TIME, "result": null,
    });
    let list = json!({ "sessions": [session_in("migrating"), session_in("running")], "total": 2 });
    let script = [
        list,
        session_in("migrating"),
        session_in("running"),
        agent(),
        command,
        user_list(user()),
    ];
    let (client, _node) = client_of(script.map(|body| (200, body))).await;

    let sessions = client.all_sessions(&SessionFilter::default()).await.unwrap();
    let states: Vec<_> = sessions.iter().map(|session| session.state).collect();
    assert_eq!(states, [SessionState::Unknown, SessionState::Running]);
    let started = client
        .wait_until_started(&sessions[0].name, sessions[0].id)
        .await
        .unwrap();
    assert_eq!(started.state, SessionState::Running);

    let agent = client.agent(&"a".parse().unwrap()).await.unwrap();
    assert_eq!(
        (agent.status, agent.scheduling, agent.isolation),
        (
            AgentStatus::Unknown,
            SchedulingState::Unknown,
            Some(Isolation::Unknown)
        )
    );
    let command = client.command(&"c".parse().unwrap()).await.unwrap();
    assert_eq!(command.status, CommandStatus::Unknown);
    assert_eq!(client.all_users().await.unwrap()[0].role, Role::Unknown);
}

fn user_list(user: Value) -> Value {
    json!({ "users": Value::Array(vec![user]), "total": 1 })
}

#[tokio::test]
async fn new_error_code_is_treated_by_its_status() {
    let problem = |status: u16| {
        let kind = "urn:regent:problem:too_hot";
        (
            status,
            json!({ "type": kind, "title": "Too hot", "status": status, "detail": "wait", "code": "too_hot" }),
        )
    };
    let request = CreateSession::new("demo".parse().unwrap());

    let (client, node) = client_of([problem(503), problem(504), (202, session("s"))]).await;
    client.create_session(&request).await.unwrap();
    assert_eq!(node.requests().len(), 3);

    for (status, is_retryable) in [(409, false), (429, true)] {
        let (client, _node) = client_of([problem(status)]).await;
        let error = client.create_session(&request).await.unwrap_err();
        assert_eq!(error.to_string(), "Too hot (too_hot): wait");
        assert_eq!(
            (error.code(), error.is_retryable()),
            (Some(Code::Unknown), is_retryable)
        );
        assert!(!error.is_outcome_unknown());
    }
}

#[tokio::test]
async fn new_kind_of_event_is_passed_on() {
    let events = [
        ("volume.created", json!({ "name": "v" })),
        ("session.migrating", session_in("migrating")),
        ("session.deleted", Value::Null),
    ];
    let text = events.map(|(kind, record)| {
        let event = json!({ "id": "1.0", "revision": 1, "time": TIME, "kind": kind, "subject": "s", "record": record });
        format!("data: {event}\n\n")
    });
    let node = ScriptedNode::start([(200, text.concat())]).await;
    let events = Client::new([&node.url], None)
        .unwrap()
        .events(EventFilter::default());
    let changes: Vec<_> = events
        .take(3)
        .map(|event| event.unwrap().change())
        .collect()
        .await;
    assert!(
        matches!(&changes[..], [Change::Other, Change::Session(session), Change::Removed] if session.state == SessionState::Unknown),
        "{changes:?}"
    );
}

/// Adds a field to each object, at any depth.
fn with_new_fields(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            fields
                .values_mut()
                .for_each(|field| *field = with_new_fields(field.take()));
            fields.insert("bandwidth".to_owned(), "1".into());
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| *item = with_new_fields(item.take())),
        _ => {}
    }
    value
}

#[tokio::test]
async fn new_field_is_ignored() {
    let spec =
        json!({ "defaultResources": { "cpu": "1" }, "ports": [{ "containerPort": 80 }], "security": {} });
    let manifest = json!({ "metadata": { "name": "t" }, "spec": spec });
    let template =
        json!({ "name": "t", "builtIn": false, "manifest": manifest, "createdAt": TIME, "updatedAt": TIME });
    let script = [session("s"), agent(), user_list(user()), template];
    let (client, _node) = client_of(script.map(|body| (200, with_new_fields(body)))).await;

    client.session(&"s".parse().unwrap()).await.unwrap();
    client.agent(&"a".parse().unwrap()).await.unwrap();
    assert_eq!(client.all_users().await.unwrap()[0].quota.sessions, Some(3));
    let template = client.template(&"t".parse().unwrap()).await.unwrap();
    assert_eq!(template.manifest.spec.default_resources.cpu, Some(Cpu(1_000)));
}

#[test]
fn new_value_in_a_template_fails_only_requests() {
    let spec = json!({
        "restart": "daily", "onHostLost": "clone", "hibernate": "disk", "network": "intranet",
        "ports": [{ "containerPort": 1, "appProtocol": "grpc" }, { "containerPort": 2 }],
    });
    let manifest = json!({ "metadata": { "name": "t" }, "spec": spec });
    let template =
        json!({ "name": "t", "builtIn": false, "manifest": manifest, "createdAt": TIME, "updatedAt": TIME });
    let spec = serde_json::from_value::<Template>(template)
        .unwrap()
        .manifest
        .spec;
    assert_eq!(spec.restart, Some(RestartPolicy::Unknown));
    assert_eq!(spec.on_host_lost, Some(HostLostPolicy::Unknown));
    assert_eq!(spec.hibernate, Some(HibernateMode::Restart));
    assert_eq!(spec.network, Some(Network::None));
    assert_eq!(spec.ports[0].app_protocol, AppProtocol::Tcp);
    assert_eq!(spec.ports[1].app_protocol, AppProtocol::Http);
    assert!(serde_json::from_value::<Manifest>(manifest).is_err());
}

/// Regression: writing a template back dropped the settings that the client did not know.
#[test]
fn edited_template_keeps_the_settings_of_a_newer_node() {
    let spec = json!({
        "network": "intranet", "newer": true, "security": { "newer": 1 }, "description": "old",
        "ports": [{ "containerPort": 1, "appProtocol": "grpc" }],
    });
    let mut expected = json!({ "metadata": { "name": "t", "revision": 7 }, "spec": spec });
    let template =
        json!({ "name": "t", "builtIn": false, "manifest": expected, "createdAt": TIME, "updatedAt": TIME });
    let template: Template = serde_json::from_value(template).unwrap();
    assert_eq!(json!(template)["manifest"], expected);

    let mut manifest = template.manifest;
    manifest.spec.description.clear();
    manifest.spec.security.run_as_user = Some(5);
    expected["spec"].as_object_mut().unwrap().remove("description");
    expected["spec"]["security"]["runAsUser"] = 5.into();
    assert_eq!(manifest.to_json().unwrap(), expected);

    manifest.spec.ports[0].container_port = 2;
    let error = manifest.to_json().unwrap_err().to_string();
    assert!(error.contains("`ports`"), "{error}");
}

#[test]
fn new_field_of_a_provider_fails_only_requests() {
    let spec = json!({ "issuer": "i", "userClaim": "sub", "rules": [{ "claims": {}, "role": "user" }] });
    let mut provider = with_new_fields(spec);
    assert!(serde_json::from_value::<ProviderSpec>(provider.clone()).is_err());
    provider["name"] = "p".into();
    provider["hasClientSecret"] = false.into();
    let provider: IdentityProvider = serde_json::from_value(provider).unwrap();
    assert_eq!(provider.spec.rules[0].role, Role::User);
}
