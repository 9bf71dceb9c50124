//! Watchers of all events, each with one stream after another from random nodes.
//!
//! A watcher starts with the first event of the cluster, and each stream resumes after the last event that it
//! received. All events of a watcher therefore form a part of the log without gaps. No events are pruned during a
//! run, so a stream that cannot resume has lost events.

use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use rand::RngExt;
use rand::rngs::StdRng;
use regent_history::watch::{Event, Watched};
use serde_json::Value;
use tokio::time::timeout;

use super::context::{ClientContext, Location};
use super::http::{ApiRequest, Client};
use crate::machine::boot_ms;

/// Position before the first event.
const BEFORE_FIRST_EVENT: &str = "0.0";
/// Pause before a stream is opened, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 10..500;
/// Time after which the watcher leaves a stream, in milliseconds. Also applies to a stream that hangs.
const STREAM_MS: std::ops::Range<u64> = 200..12_000;
/// Interval at which the watcher checks whether to leave.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Probability that a stream starts with the local state of the node (consistency `stale`).
const STALE_SHARE: f64 = 0.5;

/// Watches events until the end of the run.
pub async fn run(context: ClientContext, location: Location, name: String, mut rng: StdRng) {
    let mut client = Client::new(context.clone(), location.host, name.clone());
    let at = {
        let mut history = context.history();
        history.watched.push(Watched {
            watcher: name.clone(),
            events: Vec::new(),
        });
        history.watched.len() - 1
    };
    let mut last = BEFORE_FIRST_EVENT.to_owned();
    while !context.is_stopping() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        let node = rng.random_range(0..context.nodes);
        let consistency = if rng.random_bool(STALE_SHARE) {
            "stale"
        } else {
            "linearizable"
        };
        let path = format!("/events?consistency={consistency}");
        let request = ApiRequest::new(Method::GET, path, Value::Null).with("last-event-id", last.clone());
        let lost = match client.open(node, request).await {
            Some((200, body)) => {
                let until = boot_ms() + rng.random_range(STREAM_MS);
                follow(&context, body, at, until, &mut last).await
            }
            Some((410, _)) => true,
            Some(_) | None => false,
        };
        if lost {
            let now = context.now();
            let what = format!("{now}: {name} cannot resume after {last} at node {}", node + 1);
            context.history().not_resumed.push(what);
        }
    }
    context.history().done += 1;
}

/// Reads one stream. Returns whether it ended because events were lost.
async fn follow(
    context: &ClientContext,
    mut body: Incoming,
    at: usize,
    until: u64,
    last: &mut String,
) -> bool {
    let mut unread = BytesMut::new();
    while !context.is_stopping() && boot_ms() < until {
        let frame = match timeout(POLL_INTERVAL, body.frame()).await {
            Err(_) => continue,
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(_)) | None) => return false,
        };
        unread.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        // An event ends with an empty line.
        while let Some(end) = unread.windows(2).position(|two| two == b"\n\n") {
            let block = unread.split_to(end + 2);
            let block = String::from_utf8_lossy(&block);
            let field = |name: &str| block.lines().find_map(|line| line.strip_prefix(name));
            if field("event: ") == Some("gone") {
                return true;
            }
            // Blocks without an id are keepalives.
            let (Some(id), Some(content)) = (field("id: "), field("data: ")) else {
                continue;
            };
            let mut history = context.history();
            match parse(id) {
                Some(id) => history.watched[at].events.push(Event {
                    id,
                    content: without_timestamps(content),
                }),
                None => history.unexpected.push(format!("an event has the id {id}")),
            }
            id.clone_into(last);
        }
    }
    false
}

/// Parses an event id: the revision, and the number of the event in it.
fn parse(id: &str) -> Option<(u64, u64)> {
    let (revision, number) = id.split_once('.')?;
    Some((revision.parse().ok()?, number.parse().ok()?))
}

/// Replaces the timestamps in the JSON of an event. They change if cluster time is set back after the event.
fn without_timestamps(json: &str) -> String {
    let is_timestamp = |text: &str| text.len() == "2025-01-01T00:00:00.000Z".len() && text.ends_with('Z');
    let parts = json
        .split('"')
        .map(|part| if is_timestamp(part) { "" } else { part });
    parts.collect::<Vec<_>>().join("\"")
}
