//! Clients that create, hibernate, wake and stop sessions of one user with a quota.
//!
//! Requests that create a session carry an idempotency key. They are repeated until their result is known, and
//! sometimes once more. The key is also a tag of the session, which reveals duplicates.

use std::time::Duration;

use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::context::{ClientContext, Location};
use super::http::{ApiRequest, CallResult, Client};

/// User of all sessions. A second user would need a password, and passwords are hashed on a separate thread, which
/// the simulation does not control.
const USER: &str = "admin";
/// Maximum number of sessions of the user. Fewer than the clients want.
pub const QUOTA: usize = 8;
/// Error code for an exceeded quota.
const OVER_QUOTA: &str = "quota_exceeded";
/// Maximum number of attempts for one request.
const MAX_ATTEMPTS: usize = 5;

/// Uses sessions until the end of the run.
pub async fn run(context: ClientContext, location: Location, name: String, mut rng: StdRng) {
    let mut client = Client::new(context.clone(), location.host, name.clone());
    let mut own: Vec<String> = Vec::new();
    let mut number = 0_u64;
    set_quota(&context, &mut client, &mut rng).await;
    while !context.is_stopping() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..1_500))).await;
        if own.is_empty() || (own.len() < 12 && rng.random_bool(0.35)) {
            number += 1;
            let key = format!("{name}-{number}").replace(' ', "-");
            if let Some(session) = create(&context, &mut client, &key, &mut rng).await {
                context.history().sessions.push((key, session.clone()));
                own.push(session);
            }
            continue;
        }
        let session = own[rng.random_range(0..own.len())].clone();
        let node = rng.random_range(0..context.nodes);
        let path = format!("/sessions/{session}");
        let request = match rng.random_range(0..10) {
            0..4 => ApiRequest::new(Method::PUT, format!("{path}/hibernate"), Value::Null),
            4..8 => ApiRequest::new(Method::PUT, format!("{path}/wake"), Value::Null),
            _ => {
                own.retain(|other| *other != session);
                ApiRequest::new(Method::DELETE, path, Value::Null)
            }
        };
        client.call(node, request).await;
    }
    context.history().done += 1;
}

/// Sets the user's quota. Repeats the request until it succeeds.
async fn set_quota(context: &ClientContext, client: &mut Client, rng: &mut StdRng) {
    while !context.is_stopping() {
        let node = rng.random_range(0..context.nodes);
        let path = format!("/users/{USER}/quota");
        let request = ApiRequest::new(Method::PUT, path, json!({"sessions": QUOTA}));
        if let CallResult::Done(_) = client.call(node, request).await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..500))).await;
    }
}

/// Creates a session. Returns its name, or `None` if the result remains unknown.
async fn create(context: &ClientContext, client: &mut Client, key: &str, rng: &mut StdRng) -> Option<String> {
    let mut found: Option<String> = None;
    for _ in 0..MAX_ATTEMPTS {
        let node = rng.random_range(0..context.nodes);
        let body = json!({"template": "demo", "tags": [key], "whenFull": "queue"});
        let request = ApiRequest::new(Method::POST, "/sessions", body).with("idempotency-key", key);
        match client.call(node, request).await {
            CallResult::Done(response) => {
                let name = response.body["name"].as_str()?.to_owned();
                if let Some(before) = found.filter(|before| *before != name) {
                    let what = format!("{}: {key} created {before} and then {name}", context.now());
                    context.history().duplicates.push(what);
                }
                found = Some(name);
                if rng.random_bool(0.7) {
                    break;
                }
            }
            CallResult::Rejected(response) if response.code() == OVER_QUOTA => {
                let now = context.now();
                let mut history = context.history();
                history.over_quota += 1;
                // The quota does not matter any longer: a retry must return the session that was created before.
                if let Some(before) = &found {
                    let what =
                        format!("{now}: {key} created {before}, and its retry was rejected by the quota");
                    history.duplicates.push(what);
                }
                break;
            }
            CallResult::Rejected(_) | CallResult::NotSent | CallResult::Unknown => {}
        }
    }
    found
}
