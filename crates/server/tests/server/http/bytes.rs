//! Carried JSON stays text, and lists and records are limited in bytes.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::Node;

/// Parsing would change the order of its keys, its digits, its escapes and its white space.
const TEXT: &str = "{\"z\": 123456789012345678901234567890,\r\n \"a\": [1.50, \"\\u00e4\"]}";

async fn text_of(request: reqwest::RequestBuilder) -> String {
    let response = request
        .header("content-type", "application/json")
        .send()
        .await
        .unwrap();
    assert!(
        response.status().is_success(),
        "{}",
        response.text().await.unwrap()
    );
    response.text().await.unwrap()
}

#[tokio::test]
async fn payloads_results_and_metadata_are_returned_byte_for_byte() {
    let node = Node::start().await;
    let register = node.request(Method::POST, "/api/v1/agents/register");
    let registered = text_of(register.body(format!(r#"{{"agentId":"away","metadata":{TEXT}}}"#))).await;
    assert!(registered.contains(TEXT), "{registered}");
    assert!(
        text_of(node.request(Method::GET, "/api/v1/agents"))
            .await
            .contains(TEXT)
    );

    node.register("own").await;
    let mut agent = node.agent("own").await;
    let send = node.request(Method::POST, "/api/v1/agents/own/commands");
    let sent = text_of(send.body(format!(r#"{{"payload": {TEXT} ,"action":"echo"}}"#))).await;
    assert!(sent.contains(&format!(r#""payload":{TEXT},"#)), "{sent}");
    let id = agent.expect("command").await["commandId"].clone();
    agent
        .send_text(format!(
            r#"{{"type":"complete","payload":{{"commandId":{id},"result":[{TEXT}]}}}}"#
        ))
        .await;
    let path = format!("commands/{}", id.as_str().unwrap());
    node.until(&path, "the result", |command| command["status"] == "completed")
        .await;
    let listed = text_of(node.request(Method::GET, "/api/v1/commands")).await;
    assert!(listed.contains(&format!(r#""result":[{TEXT}],"#)), "{listed}");

    // An event is one line.
    let watch = node.request(Method::GET, "/api/v1/events?after=oldest&kinds=command.completed");
    let chunk = watch
        .timeout(Duration::from_mins(1))
        .send()
        .await
        .unwrap()
        .chunk()
        .await
        .unwrap()
        .unwrap();
    let event = String::from_utf8_lossy(&chunk);
    assert!(event.contains(&TEXT.replace("\r\n", "  ")), "{event}");
}

#[tokio::test]
async fn repeated_keys_hide_nothing_in_a_payload() {
    let node = Node::start().await;
    node.register("away").await;
    let deep = "[".repeat(120) + &"]".repeat(120);
    for (body, error) in [
        (format!(r#""payload":{{"a":{deep},"a":1}}"#), "100 levels"),
        (
            r#""payload":{"session\u0049d":"other"}"#.to_owned(),
            "is reserved",
        ),
        (r#""payload":1,"payload":2"#.to_owned(), "duplicate field"),
        (
            format!(r#""payload":"{}""#, "x".repeat(512 << 10)),
            "the maximum is 524288",
        ),
    ] {
        let request = node.request(Method::POST, "/api/v1/agents/away/commands");
        let request = request.header("content-type", "application/json");
        let response = request
            .body(format!(r#"{{"action":"a",{body}}}"#))
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), 400, "{error}");
        assert!(response.text().await.unwrap().contains(error), "{error}");
    }
}

#[tokio::test]
async fn status_warns_before_the_budget_and_names_the_table() {
    let node = Node::start().await;
    node.register("away").await;
    node.put("/api/v1/cluster/budget", json!({ "budget": "16Mi" }))
        .await
        .is(204);
    let body = json!({ "action": "a", "payload": "x".repeat(500_000) });
    let problem = async |code: &str| {
        let cluster = node.get("/api/v1/cluster").await.ok(200);
        let problems = cluster["problems"].as_array().unwrap();
        problems
            .iter()
            .find(|problem| problem["code"] == code)
            .map(Value::to_string)
    };
    for count in 1..=34 {
        node.post("/api/v1/agents/away/commands", body.clone())
            .await
            .is(202);
        if count == 26 || count == 28 {
            assert_eq!(problem("budget_low").await.is_some(), count == 28);
        }
    }
    node.post("/api/v1/agents/away/commands", body)
        .await
        .problem(403, "quota_exceeded");
    assert!(
        problem("budget_reached")
            .await
            .unwrap()
            .contains("the largest table is `command`")
    );
    assert!(
        problem("budget_reached")
            .await
            .unwrap()
            .contains("the open commands of admin have 17 MiB")
    );
    let budget = node.get("/api/v1/cluster/budget").await.ok(200);
    assert_eq!(
        (&budget["budget"], &budget["tables"]["command"]),
        (&json!("16Mi"), &json!("17Mi"))
    );
}

/// A list with a cursor is limited in bytes, because `Page::take` needs the size of its records.
#[tokio::test]
async fn each_list_has_pages_or_another_limit() {
    const WITHOUT_PAGES: [(&str, &str); 3] = [
        ("/api/v1/agents/{id}/homes", "the jobs of one agent"),
        ("/api/v1/auth/providers", "MAX_PROVIDERS"),
        ("/api/v1/identity-providers", "MAX_PROVIDERS"),
    ];
    let node = Node::start().await;
    let document = node.get("/openapi.json").await.ok(200);
    let mut unlimited = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let schema = &item["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        let name = schema["$ref"].as_str().unwrap_or_default();
        let fields = document.pointer(&format!("{}/properties", name.trim_start_matches('#')));
        let is_list = schema["type"] == "array" || name.ends_with("List");
        if is_list && fields.is_none_or(|fields| fields.get("nextCursor").is_none()) {
            unlimited.push(path.as_str());
        }
    }
    assert_eq!(unlimited, WITHOUT_PAGES.map(|(path, _limit)| path));
}
