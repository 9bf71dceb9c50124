//! Tests how the client waits for commands.

use std::time::Duration;

use regent_client::{Client, Error};
use regent_types::Code;
use regent_types::command::{Command, CreateCommand};
use serde_json::{Value, json};

use crate::{ScriptedNode, client, overloaded, problem};

const POST: &str = "/api/v1/agents/own/commands";
const GET: &str = "/api/v1/commands/cmd-1";

fn command(status: &str, revision: u64) -> (u16, String) {
    let command = json!({ "commandId": "cmd-1", "agentId": "own", "action": "work", "payload": {}, "status": status, "run": 1,
        "attempts": 1, "createdAt": "2026-01-01T00:00:00Z", "result": "RESULT", "revision": revision });
    (
        200,
        command
            .to_string()
            .replace("\"RESULT\"", "{\"z\":123456789012345678901,\"a\":1}"),
    )
}

async fn send(client: &Client) -> Result<Command, Error> {
    client
        .send_command(&"own".parse().unwrap(), &CreateCommand::new("work", Value::Null))
        .await
}

fn uris(node: &ScriptedNode) -> Vec<String> {
    node.requests().into_iter().map(|request| request.uri).collect()
}

#[tokio::test]
async fn short_command_needs_one_request() {
    let node = ScriptedNode::start([command("completed", 5)]).await;
    send(&client(&[&node.url])).await.unwrap();
    assert_eq!(uris(&node), [format!("{POST}?wait=5000ms")]);
}

#[tokio::test]
async fn refused_wait_is_repeated_without_it() {
    let script = [
        // A delay that the call would not survive.
        overloaded(60_000),
        command("sent", 5),
        problem(Code::InvalidRequest),
        command("sent", 5),
        command("failed", 6),
    ];
    let node = ScriptedNode::start(script).await;
    let ended = send(&client(&[&node.url])).await;
    assert!(matches!(ended, Err(Error::CommandFailed(_))), "{ended:?}");
    let waiting = |path: &str| format!("{path}?wait=5000ms");
    assert_eq!(
        uris(&node),
        [&waiting(POST), POST, &waiting(GET), GET, &waiting(GET)]
    );
    assert_eq!(node.requests()[0].key, node.requests()[1].key);
}

#[tokio::test]
async fn invalid_command_is_an_error() {
    let node = ScriptedNode::start([Code::InvalidRequest; 2].map(problem)).await;
    let error = send(&client(&[&node.url])).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::InvalidRequest));
}

#[tokio::test]
async fn waiting_outlasts_the_timeout_of_a_call() {
    // Each of these ends a call immediately, because its delay is beyond the timeout.
    let script = [
        command("sent", 5),
        overloaded(60_000),
        overloaded(60_000),
        command("completed", 6),
    ];
    let node = ScriptedNode::start(script).await;
    assert_eq!(send(&client(&[&node.url])).await.unwrap().revision.0, 6);
}

#[tokio::test]
async fn followed_command_reports_changes_and_keeps_its_text() {
    let script = [("sent", 5), ("sent", 5), ("acknowledged", 6), ("completed", 7)];
    let node = ScriptedNode::start(script.map(|(status, revision)| command(status, revision))).await;
    let work = CreateCommand::new("work", Value::Null);
    let mut command = client(&[&node.url])
        .submit_command(&"own".parse().unwrap(), &work, Duration::ZERO)
        .await
        .unwrap();
    command.changed().await.unwrap();
    assert_eq!(command.record().revision.0, 6);
    command.changed().await.unwrap();
    command.completed().await.unwrap();
    assert_eq!(command.result_text(), "{\"z\":123456789012345678901,\"a\":1}");
    let after = |revision: u64| format!("{GET}?wait=5000ms&changedAfter={revision}");
    assert_eq!(uris(&node), [POST, &after(5), &after(5), &after(6)]);
}
