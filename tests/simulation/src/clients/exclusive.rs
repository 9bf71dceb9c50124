//! Clients that use a few exclusive sessions under fixed names, and an operator who takes their agents away.
//!
//! They send requests without reading the state first. The cluster must reject those that would be unsafe.

use std::time::Duration;

use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::context::{ClientContext, Location};
use super::http::{ApiRequest, CallResult, Client};

/// Number of session names.
const NAMES: usize = 4;
/// Name of the template. `demo` does not fit, because it hibernates by pausing.
const TEMPLATE: &str = "single";
/// Ids of all agents.
const AGENTS: [&str; 2] = ["alone", "pair"];

/// Creates, restarts, hibernates, wakes and stops sessions until the end of the run.
pub async fn run_user(context: ClientContext, location: Location, mut rng: StdRng) {
    let mut client = Client::new(context.clone(), location.host, "user".to_owned());
    let spec = json!({"command": ["program"], "hibernate": "restart"});
    let template = json!({"metadata": {"name": TEMPLATE}, "spec": spec});
    let template = ApiRequest::new(Method::PUT, format!("/templates/{TEMPLATE}"), template);
    repeat_until_done(&context, &mut client, &template, &mut rng).await;
    while !context.is_stopping() {
        sleep(Duration::from_millis(rng.random_range(20..500))).await;
        let name = format!("single-{}", rng.random_range(0..NAMES));
        let request = |method, verb| ApiRequest::new(method, format!("/sessions/{name}{verb}"), Value::Null);
        let request = match rng.random_range(0..100) {
            0..10 => request(Method::DELETE, ""),
            10..22 => request(Method::POST, "/restart"),
            22..26 => request(Method::PUT, "/hibernate"),
            26..40 => request(Method::PUT, "/wake"),
            _ => create(&name, &mut rng),
        };
        client.call(rng.random_range(0..context.nodes), request).await;
    }
    context.history().done += 1;
}

fn create(name: &str, rng: &mut StdRng) -> ApiRequest {
    let restart = ["never", "on-failure", "always"][rng.random_range(0..3)];
    let mut body = json!({
        "name": name, "template": TEMPLATE, "exclusive": true, "restart": restart, "whenFull": "queue",
    });
    if rng.random_bool(0.5) {
        body["onHostLost"] = json!("replace");
    }
    ApiRequest::new(Method::POST, "/sessions", body)
}

/// Drains and deletes agents, declares them lost and revokes their host leases. Makes them eligible again at the end.
pub async fn run_operator(context: ClientContext, location: Location, mut rng: StdRng) {
    let mut client = Client::new(context.clone(), location.host, "operator".to_owned());
    let post = |agent, verb| ApiRequest::new(Method::POST, format!("/agents/{agent}/{verb}"), Value::Null);
    let delete = |path: String| ApiRequest::new(Method::DELETE, path, Value::Null);
    // An operator who revokes leases hides the cases in which the cluster must do that.
    let only_drains = rng.random_bool(0.5);
    while !context.is_stopping() {
        sleep(Duration::from_millis(rng.random_range(100..900))).await;
        let agent = AGENTS[rng.random_range(0..AGENTS.len())];
        let request = match rng.random_range(0..100) {
            0..6 => post(agent, "drain"),
            _ if only_drains => post(agent, "uncordon"),
            // The cluster rejects this while the agent is online.
            6..46 => post(agent, "lost"),
            46..48 => delete(format!("/agents/{agent}?force=true")),
            48..54 => delete(format!("/leases/host%2F{agent}")),
            54..56 => delete(format!("/leases/host%2F{agent}?now=true")),
            _ => post(agent, "uncordon"),
        };
        client.call(rng.random_range(0..context.nodes), request).await;
    }
    for agent in AGENTS {
        repeat_until_done(&context, &mut client, &post(agent, "uncordon"), &mut rng).await;
    }
    context.history().done += 1;
}

/// Repeats a request until it succeeds. The timeouts of the run limit the attempts.
async fn repeat_until_done(
    context: &ClientContext,
    client: &mut Client,
    request: &ApiRequest,
    rng: &mut StdRng,
) {
    loop {
        let node = rng.random_range(0..context.nodes);
        if let CallResult::Done(_) = client.call(node, request.clone()).await {
            return;
        }
        sleep(Duration::from_millis(rng.random_range(50..500))).await;
    }
}
