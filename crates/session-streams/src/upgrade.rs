//! Upgrades requests to WebSocket connections that carry streams.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::slow_reader::SlowReader;
use regent_node::auth::caller::subprotocols;
use regent_types::Code;
use tokio_tungstenite::tungstenite::handshake::server::create_response;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};

/// Subprotocol that clients of VNC servers request. Browsers also request it together with their token.
const BINARY: &str = "binary";

/// Returns the response that accepts the upgrade, and the connection after this response.
pub(super) fn upgrade(mut request: Request) -> Result<(Response, OnUpgrade)> {
    if let Some(slow_reader) = request.extensions().get::<SlowReader>() {
        slow_reader.allow();
    }
    let upgraded = hyper::upgrade::on(&mut request);
    let request = request.map(drop);
    let accepted = create_response(&request).map_err(|error| {
        ApiError::new(
            Code::InvalidRequest,
            format!("this path accepts WebSockets only: {error}"),
        )
    })?;
    let mut response = accepted.map(|()| Body::empty());
    if subprotocols(request.headers()).any(|protocol| protocol == BINARY) {
        response
            .headers_mut()
            .insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BINARY));
    }
    Ok((response, upgraded))
}

/// Returns the message that closes a WebSocket after its last read, with the fault of the client if there was one.
pub(super) fn close_message(error: Option<&Error>) -> Message {
    let (code, reason) = match error {
        None => (CloseCode::Normal, ""),
        Some(Error::Capacity(_)) => (CloseCode::Size, "received a message that is too long"),
        Some(Error::Utf8(_)) => (CloseCode::Invalid, "received text that is not UTF-8"),
        Some(Error::Io(_)) => (CloseCode::Unsupported, "only binary messages are supported"),
        Some(_) => (CloseCode::Protocol, "received an invalid frame"),
    };
    let reason = reason.into();
    Message::Close(Some(CloseFrame { code, reason }))
}
