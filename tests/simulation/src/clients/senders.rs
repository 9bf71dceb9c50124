//! Clients that send custom actions with random limits, and cancel some of them.

use std::time::Duration;

use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use regent_types::AgentId;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::context::{ClientContext, Location};
use super::http::{ApiRequest, CallResult, Client};

/// Sends commands to an agent until the end of the run. The payloads are those of [`workers`](super::workers).
pub async fn run(context: ClientContext, location: Location, agent: AgentId, mut rng: StdRng) {
    let mut client = Client::new(context.clone(), location.host, format!("sender of {agent}"));
    while !context.is_stopping() {
        sleep(Duration::from_millis(rng.random_range(0..600))).await;
        let node = rng.random_range(0..context.nodes);
        let request = ApiRequest::new(
            Method::POST,
            format!("/agents/{agent}/commands"),
            command(&mut rng),
        );
        let CallResult::Done(response) = client.call(node, request).await else {
            continue;
        };
        if rng.random_bool(0.3) {
            sleep(Duration::from_millis(rng.random_range(0..100))).await;
            let id = response.body["commandId"].as_str().unwrap_or_default();
            let cancel = ApiRequest::new(Method::POST, format!("/commands/{id}/cancel"), Value::Null);
            client.call(node, cancel).await;
        }
    }
    context.history().done += 1;
}

fn command(rng: &mut StdRng) -> Value {
    let longest = if rng.random_bool(0.15) { 2_000 } else { 150 };
    let mut body = json!({
        "action": "work",
        "payload": { "ms": rng.random_range(0..longest), "checks": rng.random_bool(0.5), "crashes": rng.random_bool(0.01) },
    });
    for field in ["timeout", "expiresIn"] {
        if rng.random_bool(0.25) {
            body[field] = json!(format!("{}ms", rng.random_range(1..1_000)));
        }
    }
    if rng.random_bool(0.4) {
        body["maxAttempts"] = json!(rng.random_range(1..3));
    }
    body
}
