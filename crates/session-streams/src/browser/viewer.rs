//! The viewer: a page of Regent that shows the page of a program in a frame, for ports with the key `viewer`.
//!
//! 1. A tab requests a page. If the program answers with HTML, the tab gets the viewer instead, which loads the same address in
//!    its frame.
//! 2. The viewer asks for the [`status`] of the session every few seconds. It explains interruptions, drains and restarts. The
//!    viewer itself never navigates, so it outlives nodes and machines. It loads a screen again after an interruption. An app may
//!    have the only copy of some work, so it stays, and its connections wait (`connections.js`).
//! 3. It reports the user's input with the same request. A cookie marks all other requests of that browser as passive, so a
//!    forgotten tab neither keeps the session awake nor wakes it.
//!
//! The viewer has the origin of the session, so the program can change it. It has no secret and no right that the program's pages
//! lack.

use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{Html, IntoResponse as _, Response};
use regent_node::api::error::{Result, not_serving};
use regent_node::api::response::json_without_revision;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_state::record::{Session, Sleep};
use regent_types::Time;
use regent_types::frame::STARTED_AT;
use regent_types::next_action::NextAction;
use regent_types::stream::PortTarget;
use regent_types::template::{ManifestPort, Viewer};
use serde::Serialize;

use super::grant::take_cookies;
use super::navigation::{is_navigation, is_outermost};
use crate::Streams;
use crate::relay::clients::Activity;
use crate::relay::reasons::{RECONNECT_TIMEOUT, agent_offline, is_asleep, is_open};
use crate::wake::{describe_for, is_guest, next_action, wake};

/// Path of [`status`]. Requests to it never reach the session.
pub(super) const STATUS_PATH: &str = "/.regent/status";
/// Cookie that the viewer's script sets.
const COOKIE: &str = "regent-viewer";
const PAGE: &str = concat!(
    include_str!("viewer.html"),
    "<script type=\"module\">",
    include_str!("connections.js"),
    include_str!("viewer.js"),
    "</script>"
);

/// Part of the viewer in one request to a program.
pub(super) struct ViewedRequest {
    pub(super) activity: Activity,
    role: Role,
}

enum Role {
    /// A page that the viewer replaces.
    Tab(Viewer),
    /// A page in the viewer.
    Frame,
    Other,
}

impl ViewedRequest {
    /// Classifies a request, and removes the viewer's cookie from it.
    pub(super) fn prepare(request: &mut Request, port: Option<&ManifestPort>) -> Self {
        let mut viewed = Self {
            activity: Activity::Use,
            role: Role::Other,
        };
        let Some(viewer) = port.and_then(|port| port.viewer) else {
            return viewed;
        };
        if !take_cookies(request.headers_mut(), COOKIE).is_empty() {
            viewed.activity = Activity::Passive;
        }
        if is_outermost(request) {
            // After a 304, the tab would show the page that its frame has cached.
            request.headers_mut().remove(header::IF_NONE_MATCH);
            request.headers_mut().remove(header::IF_MODIFIED_SINCE);
            viewed.activity = Activity::Use;
            viewed.role = Role::Tab(viewer);
        } else if is_navigation(request) {
            viewed.role = Role::Frame;
        }
        viewed
    }

    /// Returns the response of the program, or the viewer in its place.
    pub(super) fn respond(self, mut response: Response) -> Response {
        match self.role {
            Role::Tab(viewer) if is_page(&response) => {
                let kind = match viewer {
                    Viewer::Screen => "screen",
                    Viewer::App => "app",
                };
                return (
                    [(header::CACHE_CONTROL, "no-store")],
                    Html(PAGE.replace("{kind}", kind)),
                )
                    .into_response();
            }
            Role::Frame => {
                response
                    .headers_mut()
                    .append(header::VARY, HeaderValue::from_static("Sec-Fetch-Dest"));
            }
            Role::Tab(_) | Role::Other => {}
        }
        response
    }
}

/// Returns false for redirects, errors, downloads, and pages that a frame cannot show or watch.
fn is_page(response: &Response) -> bool {
    let has = |name, word| {
        let mut values = response.headers().get_all(name).iter();
        values.any(|value| {
            String::from_utf8_lossy(value.as_bytes())
                .to_ascii_lowercase()
                .contains(word)
        })
    };
    response.status() == StatusCode::OK
        && has(header::CONTENT_TYPE, "text/html")
        && !has(header::CONTENT_DISPOSITION, "attachment")
        && !has(header::CONTENT_SECURITY_POLICY, "sandbox")
        && !has(header::CONTENT_SECURITY_POLICY, "frame-ancestors 'none'")
        && !has(header::X_FRAME_OPTIONS, "deny")
}

/// State of a session, as the viewer's script reads it.
#[derive(Serialize)]
#[serde(tag = "state", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Status {
    Open {
        start: String,
        /// Changes if the program starts again within one start, as at the wake of a stopped container.
        started_at: Option<u64>,
        /// Why the session was restarted, or what a limit did to it. Empty for guests.
        reason: String,
        drain_deadline: Option<Time>,
        idle_timeout_ms: Option<u64>,
        /// A drop tells of a failed node, which may have carried a connection of the page.
        reachable_nodes: usize,
    },
    Asleep,
    Waiting(Interruption),
    Ended(Interruption),
}

/// Reason why a session cannot be opened, with its next action.
#[derive(Serialize)]
struct Interruption {
    detail: String,
    next: Option<NextAction>,
    /// Page that has the button for that action.
    console: String,
}

/// Answers with the state of a session. `POST` first records input, which wakes the session or restarts its idle timeout.
pub(super) async fn status(
    streams: &Streams,
    caller: &AuthenticatedCaller,
    session: &Session,
    port: PortTarget,
    method: Method,
    console: String,
) -> Result<Response> {
    if streams.clients.is_cut_off() {
        return Err(not_serving("this node is cut off from its cluster"));
    }
    if method == Method::POST && !session.state.is_final() {
        wake(&streams.api, caller, session).await?;
        streams.clients.record_use(session);
    }

    let state = &streams.node().view().state;
    let offline = agent_offline(state, session, streams.node().cluster_now(), RECONNECT_TIMEOUT);
    let interruption = |detail| Interruption {
        detail,
        next: next_action(&streams.api, state, caller, session),
        console,
    };
    // A stopped session may be able to wake on another machine.
    let needs_its_machine = session.state.sleep() != Some(Sleep::Stopped);
    let status = if session.state.is_final() {
        Status::Ended(interruption(describe_for(&streams.api, caller, session)))
    } else if offline.is_some() && needs_its_machine {
        Status::Waiting(interruption(format!(
            "the machine of session {} is offline",
            session.name
        )))
    } else if is_asleep(session) {
        Status::Asleep
    } else if is_open(session, Some(port)) {
        let members = streams.node().status().members;
        let metadata: serde_json::Value = serde_json::from_str(&session.metadata).unwrap_or_default();
        let reason = if is_guest(&streams.api, caller, session) {
            String::new()
        } else {
            session.message().into_owned()
        };
        Status::Open {
            reachable_nodes: members.iter().filter(|member| member.reachable).count(),
            start: session.start().to_string(),
            started_at: metadata[STARTED_AT].as_u64(),
            reason,
            drain_deadline: session.drain_deadline.map(Time::from),
            idle_timeout_ms: session.options.idle_timeout,
        }
    } else {
        Status::Waiting(interruption(describe_for(&streams.api, caller, session)))
    };
    Ok((
        [(header::CACHE_CONTROL, "no-store")],
        json_without_revision(StatusCode::OK, &status),
    )
        .into_response())
}
