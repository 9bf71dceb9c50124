//! Upgrades requests to WebSocket connections that carry streams.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use regent_types::Code;
use tokio_tungstenite::tungstenite::handshake::server::create_response;

use crate::api::error::{ApiError, Result};
use crate::api::slow_reader::SlowReader;
use crate::auth::caller::subprotocols;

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
