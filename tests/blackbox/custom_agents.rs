//! Agents of the Rust client, and the users who send commands to them. The Python client has the same tests.

mod rollouts;
mod running;

use regent_client::{Client, CustomAgent, Error, ReceivedCommand};
use regent_harness::wire::Api;
use regent_harness::{Dev, eventually, new_session, session_state, timeouts};
use regent_types::command::CreateCommand;
use regent_types::session::SessionState;
use regent_types::{AgentId, Code};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::process::Frozen;

const COMMANDS: &str = "agents/own/commands";

fn own() -> AgentId {
    AgentId::new("own").unwrap()
}

/// Registers the agent, and returns a client of all nodes with its token.
async fn client_of_agent(dev: &Dev) -> Client {
    let token = dev.api(0).agent(json!({ "agentId": own() })).await;
    dev.client().with_token(&token).unwrap()
}

/// Starts a replica that ends when the returned value is dropped.
fn serve(agent: CustomAgent) -> JoinSet<()> {
    let mut task = JoinSet::new();
    task.spawn(async move { agent.run().await.unwrap() });
    task
}

fn echo_agent(client: Client) -> CustomAgent {
    CustomAgent::new(client, own())
        .ttl(timeouts::ELECTION_TIMEOUT * 6)
        .on("echo", async |command| {
            Ok(json!([command.sender, command.is_valid(), command.payload]))
        })
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_handler_fails_only_its_command() {
    let dev = Dev::single();
    let agent = echo_agent(client_of_agent(&dev).await)
        .on("fail", async |_| Err("the printer is on fire".into()))
        .on("panic", async |_| panic!("out of cheese"))
        .on("large", async |_| Ok("x".repeat(2_000_000).into()))
        .on("deep", async |_| {
            Ok((0..200).fold(Value::Null, |inner, _| json!([inner])))
        });
    let _replica = serve(agent);
    let echo = CreateCommand::new("echo", Value::Null);
    dev.client().send_command(&own(), &echo).await.unwrap();
    let before = dev.client().agent(&own()).await.unwrap();

    for (action, error) in [
        ("fail", "the printer is on fire"),
        ("panic", "the handler panicked: out of cheese"),
        ("large", "has completed, but the result has 2000002 bytes"),
        ("deep", "has completed, but the result has more than 100 levels"),
        ("other", "no action other; it has: deep, echo, fail, large, panic"),
    ] {
        let (code, _, printed) = dev.cli(&["command", "send", "own", action, "--wait"]);
        assert!(code == 1 && printed.contains(error), "{action}: {printed}");
    }
    let (_, printed, _) = dev.cli(&[
        "command",
        "send",
        "own",
        "echo",
        "--payload",
        r#"{"n": 1}"#,
        "--wait",
    ]);
    let result: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(result, json!(["admin", true, { "n": 1 }]));
    let after = dev.client().agent(&own()).await.unwrap();
    assert_eq!(after.token, before.token);
}

#[tokio::test]
async fn command_line_sends_a_file_as_it_is() {
    let dev = Dev::single();
    client_of_agent(&dev).await;
    let text = format!(
        r#"{{"z": 1.50, "a": 123456789012345678901234567890, "b": "{}"}}"#,
        "x".repeat(500_000)
    );
    let file = dev.path().join("payload.json");
    std::fs::write(&file, format!("\u{feff}{text}\r\n")).unwrap();
    let payload = format!("@{}", file.display());
    let (code, id, error) = dev.cli(&[
        "command",
        "send",
        "own",
        "echo",
        "--payload",
        &payload,
        "-o",
        "name",
    ]);
    assert_eq!(code, 0, "{error}");
    let (_, printed, _) = dev.cli(&["command", "get", id.trim(), "-o", "json"]);
    assert!(printed.contains(&text));
}

#[tokio::test]
async fn removed_result_is_an_error_and_its_command_can_be_deleted() {
    let dev = Dev::single();
    let replica = serve(echo_agent(client_of_agent(&dev).await));
    let echo = CreateCommand::new("echo", "x".repeat(1_000).into());
    let completed = dev.client().send_command(&own(), &echo).await.unwrap();
    assert!(!completed.trimmed);
    drop(replica);
    assert_eq!(dev.cli(&["agent", "delete", "own", "--force"]).0, 0);

    let id = completed.command_id;
    let Err(Error::ResultRemoved(trimmed)) = dev.client().wait_for_command(&id).await else {
        panic!("the result must be reported as removed");
    };
    assert_eq!((trimmed.payload, trimmed.result), (Value::Null, Value::Null));
    assert_eq!(dev.cli(&["command", "delete", id.as_str()]).0, 0);
    let missing = dev.client().command(&id).await.unwrap_err();
    assert_eq!(missing.code(), Some(Code::CommandNotFound));
}

#[tokio::test]
async fn agent_gets_no_sessions_and_ends_if_it_is_refused() {
    let dev = Dev::single();
    let client = client_of_agent(&dev).await;
    let _replica = serve(echo_agent(client.clone()));
    let echo = CreateCommand::new("echo", Value::Null);
    dev.client().send_command(&own(), &echo).await.unwrap();

    let foreign = CustomAgent::new(client, dev.agent_id()).run().await;
    assert_eq!(foreign.unwrap_err().code(), Some(Code::Forbidden));

    dev.client().cordon_agent(&dev.agent_id()).await.unwrap();
    let refused = dev.api(0).post("sessions", json!({ "template": "sleep" })).await;
    refused.problem(503, "no_agents_available");
    assert!(refused.text.contains("runs no sessions"), "{}", refused.text);
}

#[tokio::test]
async fn senders_send_only_custom_actions_and_see_only_their_own() {
    let dev = Dev::single();
    let _replica = serve(echo_agent(client_of_agent(&dev).await));
    let admin = dev.api(0);
    let (ada, bob) = (admin.user("ada", "user").await, admin.user("bob", "user").await);
    let echo = async |api: &Api| {
        let body = json!({ "action": "echo", "payload": 7 });
        api.post(&format!("{COMMANDS}?wait=3m"), body).await
    };
    echo(&ada).await.problem(403, "forbidden");

    dev.cli_output(&["agent", "register", "own", "--sender=ada", "--sender=bob"]);
    let sent = echo(&ada).await.ok(202);
    assert_eq!(sent["result"], json!(["ada", true, 7]), "{sent}");
    let path = format!("commands/{}", sent["commandId"].as_str().unwrap());
    ada.get(&path).await.ok(200);
    bob.get(&path).await.problem(403, "forbidden");
    assert_eq!(ada.get("commands").await.ok(200)["total"], 1);
    assert_eq!(bob.get("commands").await.ok(200)["total"], 0);

    dev.cli_output(&["agent", "register", "own", "--sender="]);
    echo(&ada).await.problem(403, "forbidden");

    // A sender of an agent with sessions must not reach those of other users.
    dev.cli_output(&["agent", "register", "dev", "--sender=ada"]);
    let foreign = dev.client().create_session(&new_session("sleep")).await.unwrap();
    let foreign = session_state(&dev.client(), &foreign.name, SessionState::Running).await;
    for (body, status) in [
        (
            json!({ "action": "stop_session", "sessionId": foreign.name }),
            403,
        ),
        (
            json!({ "action": "remove_home", "payload": { "homeId": 1 } }),
            403,
        ),
        (json!({ "action": "echo", "sessionId": foreign.name }), 403),
        (
            json!({ "action": "echo", "payload": { "sessionID": foreign.name } }),
            400,
        ),
    ] {
        ada.post("agents/dev/commands", body).await.is(status);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "has short timeouts"]
async fn command_survives_a_frozen_node_and_runs_again_under_the_next_leader() {
    let dev = Dev::start_with(timeouts::SHORT);
    let client = client_of_agent(&dev).await;
    let (calls, mut called) = mpsc::unbounded_channel::<ReceivedCommand>();
    let first = serve(
        CustomAgent::new(client.clone(), own()).on("work", move |command| {
            calls.send(command.clone()).unwrap();
            async move {
                command.invalidated().await;
                Err("this outcome must be discarded".into())
            }
        }),
    );
    let work = CreateCommand::new("work", Value::Null);
    let id = dev
        .client()
        .create_command(&own(), &work)
        .await
        .unwrap()
        .command_id;
    let former = called.recv().await.unwrap();

    // The replica leaves a frozen node while its handler runs.
    let connection = async || dev.client().agent(&own()).await.ok()?.replicas.pop();
    let node = connection().await.unwrap().node;
    let pid = dev.file.nodes.iter().find(|entry| entry.id == node).unwrap().pid;
    let frozen = Frozen::new(pid);
    eventually("another node", async || {
        connection().await.filter(|now| now.node != node)
    })
    .await;
    drop(frozen);

    drop(first);
    former.invalidated().await;
    let _second = serve(CustomAgent::new(client, own()).on("work", async |command| Ok(json!(command.token))));
    let result = dev.client().wait_for_command(&id).await.unwrap().result;
    assert!(result.as_u64() > json!(former.token).as_u64(), "{result}");
    let failed = dev
        .client()
        .send_command(&own(), &CreateCommand::new("other", Value::Null))
        .await;
    assert!(matches!(failed, Err(Error::CommandFailed(_))), "{failed:?}");
}
