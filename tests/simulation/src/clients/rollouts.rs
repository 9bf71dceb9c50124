//! A client that starts rollouts to all agents, one agent at a time, and cancels some of them.

use std::time::Duration;

use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::context::{ClientContext, Location};
use super::http::{ApiRequest, Client};

/// Starts rollouts until the end of the run. It waits for none, so they also meet each other.
pub async fn run(context: ClientContext, location: Location, mut rng: StdRng) {
    let mut client = Client::new(context.clone(), location.host, "sender of rollouts".to_owned());
    for number in 0.. {
        sleep(Duration::from_millis(rng.random_range(500..4_000))).await;
        if context.is_stopping() {
            break;
        }
        let node = rng.random_range(0..context.nodes);
        let body = json!({
            "name": format!("r{number}"), "labels": { "fleet": "all" }, "action": "work", "maxParallel": 1, "maxFailures": 2,
            "payload": { "ms": rng.random_range(50..400), "checks": rng.random_bool(0.5), "crashes": false },
        });
        client
            .call(node, ApiRequest::new(Method::POST, "/rollouts", body))
            .await;
        if rng.random_bool(0.2) {
            sleep(Duration::from_millis(rng.random_range(0..400))).await;
            let cancel = ApiRequest::new(Method::POST, format!("/rollouts/r{number}/cancel"), Value::Null);
            client.call(node, cancel).await;
        }
    }
    context.history().done += 1;
}
