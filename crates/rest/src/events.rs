//! Serves `/events`: changes of the state in log order, as server-sent events.
//!
//! An event id is a position in the log, so a client can resume a stream on any node with the last id it
//! received. Events are pruned after some time. A client that resumes too late receives 410; one that reads too
//! slowly receives a last event `gone`. Both must read the records again. Events are never skipped silently.
//!
//! A stream that leaves out events, because of its filter or its caller's rights, reports its position in a message
//! with an id and no data. Otherwise the last id of its client would be pruned although the client missed nothing.

pub mod audit_log;
mod record;
pub(crate) mod view;

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract;
use axum::http::HeaderMap;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use regent_node::api::allowance::{self, Held};
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::EventProblems;
use regent_node::api::query::{Consistency, Name, Query, Read};
use regent_node::api::stream_limiter::{Permit, StreamLimiter};
use regent_node::api::{Api, response};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::request::ReadRequest;
use regent_panics::contain;
use regent_session_streams::relay::clients::StreamClients;
use regent_state::{AnyRecord, EventId, Permission, State};
use regent_types::{Code, LeaseName, Revision, json_text};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::Instant;
use utoipa::IntoParams;

static STREAMS: StreamLimiter = StreamLimiter::new("event streams");
/// Maximum number of events per batch. A slow client holds two batches: the one that it reads, and the next.
const BATCH: usize = 64;
/// Size at which a batch ends.
const BATCH_BYTES: usize = 64 * 1024;
/// Pause of a stream whose user has too many unread bytes.
const ROOM_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout after which a stalled client is disconnected.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of comments that keep proxies from closing an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Time after its last message at which a stream that has left out events reports its position.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);
/// Number of left-out events after which it does that immediately. A small part of those that a node keeps.
const MAX_UNREPORTED: usize = 1_000;
/// Interval at which the caller's token is validated on an idle stream.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Value of `after` that starts with the oldest stored event.
const OLDEST: &str = "oldest";

/// Query of `GET /events`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct WatchEvents {
    /// Event id (`REVISION.N`) after which to start, or `oldest` for the oldest stored event [default: only new
    /// events].
    after: Option<String>,
    /// Comma-separated filter of event kinds: nouns (`session`) or complete kinds (`session.running`).
    kinds: Option<String>,
    /// `linearizable` (default) starts at the cluster's current revision. `stale` starts at this node's
    /// revision, even without a quorum.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Minimum revision to start from, such as the `X-Regent-Index` of an earlier response.
    #[param(value_type = Option<u64>)]
    min_index: Option<Revision>,
}

/// Watch events
///
/// Streams changes as server-sent events. Callers receive events only for records that they may read. To
/// resume, send the last received id as `Last-Event-ID`; the response is 410 if later events were pruned.
/// A message with an id and no data is no event: it advances that id past events that the stream leaves out.
#[utoipa::path(get, path = "/api/v1/events", tag = "events", operation_id = "watchEvents",
    params(WatchEvents, ("Last-Event-ID" = Option<String>, Header, nullable = false, description = "Event id after which to resume; takes precedence over `after`")),
    responses((status = 200, description = "Server-sent events; each `data` field is an Event",
        body = regent_types::event::Event, content_type = "text/event-stream"), EventProblems))]
pub(super) async fn watch(
    extract::State(clients): extract::State<StreamClients>,
    request: ReadRequest,
    headers: HeaderMap,
    Query(query): Query<WatchEvents>,
) -> Result<Response> {
    let kinds = query.kinds.as_deref().map(parse_kinds).transpose()?;
    let after = match last_event_id(&headers) {
        Some(id) => Some(("Last-Event-ID", id)),
        None => query.after.as_deref().map(|id| ("after", id)),
    };
    let read = Read {
        consistency: query.consistency,
        min_index: query.min_index,
    };
    stream_after(clients, request, after, read, Selection::Kinds(kinds)).await
}

/// Watch a lease
///
/// Streams the events of one lease. The first event, `lease.state`, contains the current lease, or null if it
/// is not held. Further events follow for each grant, end and candidate. Requires the same permissions as
/// reading the lease. The stream ends when another user or agent acquires the lease.
#[utoipa::path(get, path = "/api/v1/leases/{name}/watch", tag = "leases", operation_id = "watchLease",
    params(("name" = LeaseName, Path, description = "Lease name, with `/` encoded as `%2F`"), Read,
        ("Last-Event-ID" = Option<String>, Header, nullable = false, description = "Resume after this event, without `lease.state`")),
    responses((status = 200, description = "Server-sent events; each `data` field is an Event",
        body = regent_types::event::Event, content_type = "text/event-stream"), EventProblems))]
pub(super) async fn watch_lease(
    extract::State(clients): extract::State<StreamClients>,
    request: ReadRequest,
    Name(name): Name<LeaseName>,
    headers: HeaderMap,
    Query(read): Query<Read>,
) -> Result<Response> {
    let after = last_event_id(&headers).map(|id| ("Last-Event-ID", id));
    stream_after(clients, request, after, read, Selection::Lease(name)).await
}

pub(super) fn last_event_id(headers: &HeaderMap) -> Option<&str> {
    let id = headers.get("last-event-id")?.to_str().unwrap_or("?");
    (!id.is_empty()).then_some(id)
}

/// Streams events after the id in `after`, or only new events. `after` contains the name of the request field
/// for error messages.
async fn stream_after(
    clients: StreamClients,
    request: ReadRequest,
    after: Option<(&str, &str)>,
    read: Read,
    selection: Selection,
) -> Result<Response> {
    let from_oldest = after.is_some_and(|(_, id)| id == OLDEST);
    let after = if !from_oldest && let Some((field, id)) = after {
        let id = view::parse_event_id(id)
            .ok_or_else(|| ApiError::field(field, "must be the id of an event, such as 42.0"))?;
        Some(id)
    } else {
        None
    };
    let permit = STREAMS.open(request.caller())?;
    let snapshot = request.view(read).await?;
    selection.check(&snapshot.caller, snapshot.state())?;
    let (sender, receiver) = mpsc::channel(1);
    let position = match after {
        None if from_oldest => EventId::default(),
        None => {
            let now = EventId(snapshot.revision(), u32::MAX);
            if let Selection::Lease(name) = &selection {
                let initial = view::lease_state(now, name, snapshot.state());
                let data = serde_json::to_string(&initial).unwrap_or_default();
                // The channel is empty, so this cannot fail.
                let _ = sender.try_send((vec![Event::default().id(initial.id).data(data)], None));
            }
            now
        }
        Some(id) => {
            if is_pruned(snapshot.state().events_floor(), id) {
                return Err(gone("later events were pruned").at(snapshot.revision()));
            }
            if read.consistency == Consistency::Linearizable && id.0 > snapshot.revision() {
                return Err(
                    gone("the id is newer than this cluster and belongs to another one")
                        .at(snapshot.revision()),
                );
            }
            id
        }
    };
    let revision = snapshot.revision();
    let watcher = Watcher {
        api: request.api.clone(),
        clients,
        caller: snapshot.caller,
        selection,
        position,
        gaps_until: if from_oldest {
            EventId(revision, u32::MAX)
        } else {
            position
        },
        unreported: 0,
        last_sent: Instant::now(),
        sender,
        _permit: permit,
    };
    tokio::spawn(contain(watcher.run()));
    // A batch keeps its room until the connection asks for the next one.
    let batches = stream::unfold((receiver, None), |(mut receiver, sent)| async move {
        drop(sent);
        let (events, held) = receiver.recv().await?;
        Some((events, (receiver, held)))
    });
    let mut response = Sse::new(batches.flat_map(stream::iter).map(Ok::<_, !>))
        .keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL))
        .into_response();
    response::stream(&mut response, revision);
    Ok(response)
}

fn gone(why: &str) -> ApiError {
    ApiError::new(
        Code::Gone,
        format!("cannot resume after this event: {why}; read the records again"),
    )
}

/// Returns whether events after this one may have been pruned.
fn is_pruned(floor: EventId, seen: EventId) -> bool {
    // Clients resume "after all of revision R" with the largest number, so the next event may be in revision R
    // + 1.
    seen.next() < floor
}

pub(super) fn parse_kinds(text: &str) -> Result<BTreeSet<String>> {
    let with_noun = |name: String| [name.split('.').next().unwrap_or_default().to_owned(), name];
    let known: BTreeSet<String> = regent_state::Event::names().flat_map(with_noun).collect();
    let kinds: BTreeSet<String> = text.split(',').map(|kind| kind.trim().to_owned()).collect();
    for kind in &kinds {
        if !known.contains(kind) {
            let known = Vec::from_iter(known);
            return Err(ApiError::field(
                "kinds",
                format!("unknown kind {kind:?}; known kinds are {}", known.join(", ")),
            ));
        }
    }
    Ok(kinds)
}

/// Selects the events of a stream.
enum Selection {
    /// Events of these nouns and kinds, or all events, for records that the caller may read.
    Kinds(Option<BTreeSet<String>>),
    /// Events of one lease.
    Lease(LeaseName),
}

impl Selection {
    /// Rejects a caller that may not see the current holder of the lease.
    fn check(&self, caller: &AuthenticatedCaller, state: &State) -> Result<()> {
        let Self::Lease(name) = self else {
            return Ok(());
        };
        caller.authorize(state, Permission::WatchLease(name))?;
        let lease = state.lease(name);
        lease.map_or(Ok(()), |lease| {
            caller.authorize(state, Permission::ReadLease(lease))
        })
    }
}

struct Watcher {
    api: Api,
    clients: StreamClients,
    caller: AuthenticatedCaller,
    selection: Selection,
    /// Last event that was processed.
    position: EventId,
    /// Events up to this one may be missing, because the client asked for all that are still stored.
    gaps_until: EventId,
    /// Number of events that were left out since the last id that the client got.
    unreported: usize,
    last_sent: Instant,
    sender: mpsc::Sender<(Vec<Event>, Option<Held<'static>>)>,
    _permit: Permit<'static>,
}

/// Next step of a stream.
enum Batch {
    /// Events, and their bytes.
    Events(Vec<Event>, usize),
    /// The client is due to get the position of the stream.
    Position,
    /// There are no new events.
    Waiting,
    /// The next events were pruned because the client reads too slowly.
    Pruned,
    /// The caller's token is no longer valid, or another user or agent holds the lease.
    Unauthorized,
}

impl Watcher {
    async fn run(mut self) {
        let gauge = metrics::gauge!("regent_event_streams");
        gauge.increment(1.0);
        self.feed().await;
        gauge.decrement(1.0);
    }

    async fn feed(&mut self) {
        let mut applied = self.api.node().applied();
        let sender = self.sender.clone();
        loop {
            // Waits before it encodes the next batch.
            let room = match tokio::time::timeout(CLIENT_TIMEOUT, sender.reserve()).await {
                Ok(Ok(room)) => room,
                Ok(Err(_closed)) => return,
                Err(_elapsed) => {
                    metrics::counter!("regent_event_streams_slow_total").increment(1);
                    tracing::debug!(caller = %self.caller.principal, "event stream client is too slow; disconnecting it");
                    return;
                }
            };
            applied.borrow_and_update();
            if self.api.node().out_of_service().is_some() {
                return; // the client can resume on another node
            }
            let position = self.position;
            let unreported = self.unreported;
            match self.batch() {
                Batch::Position => {
                    room.send((vec![Event::default().id(self.position.to_string())], None));
                    self.unreported = 0;
                    self.last_sent = Instant::now();
                }
                Batch::Events(events, _) if events.is_empty() => {}
                Batch::Events(events, bytes) => {
                    if let Ok(held) = allowance::unread(&self.caller.principal, bytes) {
                        room.send((events, held));
                        self.last_sent = Instant::now();
                    } else {
                        drop(events);
                        self.position = position;
                        self.unreported = unreported;
                        tokio::time::sleep(ROOM_INTERVAL).await;
                    }
                }
                Batch::Waiting => tokio::select! {
                    changed = applied.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep(TOKEN_CHECK_INTERVAL) => if self.clients.is_cut_off() { return },
                    () = tokio::time::sleep_until(self.last_sent + POSITION_INTERVAL), if self.unreported > 0 => {}
                    () = self.api.stopping().cancelled() => return,
                    () = self.sender.closed() => return,
                },
                Batch::Pruned => {
                    metrics::counter!("regent_event_streams_slow_total").increment(1);
                    let last = Event::default()
                        .event("gone")
                        .data("events were pruned before this client read them; read the records again");
                    room.send((vec![last], None));
                    return;
                }
                Batch::Unauthorized => return,
            }
        }
    }

    /// Reads the next events. They are serialized immediately, so that a slow client does not keep an old state
    /// in memory.
    fn batch(&mut self) -> Batch {
        let node = self.api.node();
        let view = node.view();
        let Ok(caller) = self.caller.revalidate(&view.state, node.cluster_now()) else {
            return Batch::Unauthorized;
        };
        self.caller = caller;
        if self.selection.check(&self.caller, &view.state).is_err() {
            return Batch::Unauthorized;
        }
        if is_pruned(view.state.events_floor(), self.position.max(self.gaps_until)) {
            return Batch::Pruned;
        }
        // A client cannot resume within the archive, which `after=oldest` reads first.
        if is_pruned(view.state.events_floor(), self.position) {
            self.unreported = 0;
        }
        let is_due = self.unreported >= MAX_UNREPORTED || self.last_sent.elapsed() >= POSITION_INTERVAL;
        if self.unreported > 0 && is_due {
            return Batch::Position;
        }
        let mut seen = false;
        let mut events = Vec::new();
        let mut bytes = 0;
        for (id, event) in view.state.events().from(self.position.next()).take(BATCH) {
            seen = true;
            self.position = *id;
            if self.wants(id.0, event, &view.state) {
                let shown = view::event(*id, event, &view.state);
                let mut data = json_text::to_string(&shown).unwrap_or_default();
                // An event is one line. In JSON, line breaks can only be white space.
                if data.contains('\n') || data.contains('\r') {
                    data = data.replace(['\n', '\r'], " ");
                }
                bytes += data.len();
                events.push(Event::default().id(shown.id).data(data));
                self.unreported = 0;
            } else {
                self.unreported += 1;
            }
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        if seen {
            Batch::Events(events, bytes)
        } else {
            Batch::Waiting
        }
    }

    fn wants(&self, at: Revision, event: &regent_state::Event, state: &State) -> bool {
        match &self.selection {
            Selection::Kinds(kinds) => {
                let kind = event.name();
                let noun = kind.split('.').next().unwrap_or_default();
                kinds
                    .as_ref()
                    .is_none_or(|kinds| kinds.contains(&kind) || kinds.contains(noun))
                    && self.caller.may(state, Permission::WatchEvent(at, &event.record))
            }
            Selection::Lease(name) => match &event.record {
                // The lease may have been held by another user or agent since the last batch.
                AnyRecord::Lease(lease) => {
                    lease.name == *name && self.caller.may(state, Permission::ReadLease(lease))
                }
                AnyRecord::Candidate(candidate) => candidate.lease == *name,
                _ => false,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_nouns_or_complete_kinds() {
        assert_eq!(parse_kinds("session,agent.offline").unwrap().len(), 2);
        assert!(parse_kinds("session.running,command.completed,lease.expired").is_ok());
        for bad in [
            "",
            "sessions",
            "session.",
            "session.state",
            "agent.running",
            "session,,agent",
        ] {
            assert!(parse_kinds(bad).is_err(), "{bad:?} was taken");
        }
    }

    #[test]
    fn resuming_before_the_oldest_event_is_detected() {
        let id = |revision: u64, n: u32| EventId(Revision(revision), n);
        assert!(!is_pruned(id(0, 0), id(0, 0)), "nothing was ever pruned");
        assert!(
            !is_pruned(id(10, 2), id(10, 1)),
            "the next event is the oldest stored one"
        );
        assert!(
            !is_pruned(id(11, 0), id(10, u32::MAX)),
            "revision 10 was received completely"
        );
        assert!(is_pruned(id(10, 2), id(10, 0)));
        assert!(is_pruned(id(11, 1), id(10, u32::MAX)));
        assert!(
            !is_pruned(id(11, 0), id(u64::MAX, u32::MAX)),
            "the largest id does not overflow"
        );
    }
}
