//! Middleware around every request: assigns its id, records metrics and a span, catches panics and renders
//! errors.
//!
//! Invariant: every error response is a problem document that contains the request id. Metric labels are
//! bounded: they contain the matched route, never the requested path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use metrics::{Counter, Gauge, Histogram};
use parking_lot::RwLock;
use regent_node::api::Api;
use regent_node::api::error::{ApiError, Unrendered, set_index};
use regent_node::ids;
use regent_panics::contain;
use regent_types::cluster::{INDEX_HEADER, REQUEST_ID_HEADER};
use regent_types::{Code, Problem};
use tracing::field::Empty;
use tracing::{Instrument as _, Span};
use utoipa::openapi::{OpenApi, PathItem};

/// Maximum length of a request id that is adopted from the client.
const MAX_REQUEST_ID_CHARS: usize = 128;

/// Number of responses, by method, route and status.
pub(super) const REQUESTS: &str = "regent_http_requests_total";
/// Seconds from the request headers to the response headers, by method and route.
pub(super) const DURATION: &str = "regent_http_request_duration_seconds";
/// Number of requests in flight.
pub(super) const IN_FLIGHT: &str = "regent_http_requests_in_flight";

/// Metrics of all routes. They are created once instead of being looked up for each request.
pub(super) struct RequestObserver {
    api: Api,
    in_flight: Gauge,
    /// By path template.
    routes: BTreeMap<String, Vec<RouteMetrics>>,
    /// Requests that match no route.
    unmatched: RouteMetrics,
}

impl RequestObserver {
    /// Creates the metrics of each route in the document.
    pub(super) fn new(api: &Api, document: &OpenApi) -> Self {
        let of_path = |(path, item): (&String, &PathItem)| {
            let methods = methods(item).map(|method| RouteMetrics::new(method, path));
            (path.clone(), methods.collect())
        };
        Self {
            api: api.clone(),
            in_flight: metrics::gauge!(IN_FLIGHT),
            routes: document.paths.paths.iter().map(of_path).collect(),
            unmatched: RouteMetrics::new("any", "unmatched"),
        }
    }

    /// Returns the metrics of the matched route. A GET route also serves HEAD.
    fn route(&self, request: &Request) -> &RouteMetrics {
        let method = match request.method() {
            &Method::HEAD => "GET",
            method => method.as_str(),
        };
        request
            .extensions()
            .get::<MatchedPath>()
            .and_then(|path| self.routes.get(path.as_str()))
            .and_then(|methods| {
                methods
                    .iter()
                    .find(|route_metrics| route_metrics.method == method)
            })
            .unwrap_or(&self.unmatched)
    }
}

fn methods(item: &PathItem) -> impl Iterator<Item = &'static str> {
    [
        ("GET", &item.get),
        ("POST", &item.post),
        ("PUT", &item.put),
        ("PATCH", &item.patch),
        ("DELETE", &item.delete),
    ]
    .into_iter()
    .filter_map(|(method, operation)| operation.is_some().then_some(method))
}

/// The metrics of one route.
struct RouteMetrics {
    method: &'static str,
    route: String,
    /// False for probes and scrapes, which would flood the traces.
    traced: bool,
    duration: Histogram,
    /// Response counters by status. A route uses only a few.
    responses: RwLock<Vec<(StatusCode, Counter)>>,
}

impl RouteMetrics {
    fn new(method: &'static str, route: &str) -> Self {
        Self {
            method,
            route: route.to_owned(),
            traced: route.starts_with("/api/"),
            duration: metrics::histogram!(DURATION, "method" => method, "route" => route.to_owned()),
            responses: RwLock::default(),
        }
    }

    fn record_response(&self, status: StatusCode, started: Instant) {
        let found = |responses: &[(StatusCode, Counter)]| {
            let (_, counter) = responses.iter().find(|(known, _)| *known == status)?;
            counter.increment(1);
            Some(())
        };
        let known = found(&self.responses.read());
        if known.is_none() {
            let counter = metrics::counter!(REQUESTS, "method" => self.method, "route" => self.route.clone(),
                "status" => status.as_u16().to_string());
            let mut responses = self.responses.write();
            responses.push((status, counter));
            found(&responses);
        }
        self.duration.record(started.elapsed().as_secs_f64());
    }
}

/// Counts a request as in flight until it is dropped, also if the client disconnects.
struct InFlight<'a>(&'a Gauge);

impl<'a> InFlight<'a> {
    fn begin(gauge: &'a Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// Wraps every request, including those for unknown routes. Records metrics and the span, and adds the response
/// headers and the problem document.
pub(super) async fn observe(
    State(observer): State<Arc<RequestObserver>>,
    request: Request,
    next: Next,
) -> Response {
    let started = Instant::now();
    let route_metrics = observer.route(&request);
    let in_flight = InFlight::begin(&observer.in_flight);
    let id = request_id(request.headers());
    let method = request.method().clone();
    let uri = request.uri().clone();
    let span = if route_metrics.traced {
        span(route_metrics, &id, request.headers())
    } else {
        Span::none()
    };
    let outcome = contain(next.run(request)).instrument(span.clone()).await;
    drop(in_flight);
    let path = uri.path();
    let mut response = outcome.unwrap_or_else(|_| {
        tracing::error!(request = id, %method, path, "request handler panicked");
        ApiError::internal("internal error; search the log of this node for the request id").into_response()
    });
    if let Some(Unrendered(problem)) = response.extensions_mut().remove::<Unrendered>() {
        if problem.status >= 500 && problem.code == Code::Internal {
            tracing::error!(request = id, %method, path, detail = problem.detail, "request failed");
        } else {
            tracing::debug!(request = id, %method, path, code = problem.code.as_str(), "request rejected");
        }
        render(&mut response, *problem, &id);
    }
    if !response.headers().contains_key(INDEX_HEADER) {
        let revision = observer.api.node().view().revision;
        set_index(&mut response, revision);
    }
    let headers = response.headers_mut();
    if let Ok(id) = HeaderValue::from_str(&id) {
        headers.insert(HeaderName::from_static(REQUEST_ID_HEADER), id);
    }
    headers
        .entry(header::CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    route_metrics.record_response(response.status(), started);
    span.record("http.response.status_code", i64::from(response.status().as_u16()));
    if response.status().is_server_error() {
        span.record("otel.status_code", "error");
    }
    response
}

/// Creates the span of a request. It continues the trace of the client if the headers name one (W3C Trace
/// Context).
fn span(route_metrics: &RouteMetrics, id: &str, headers: &HeaderMap) -> Span {
    let method = route_metrics.method;
    let route = &*route_metrics.route;
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    tracing::debug_span!("request", request = id, otel.name = %format_args!("{method} {route}"), otel.kind = "server",
        http.request.method = method, http.route = route, http.response.status_code = Empty, otel.status_code = Empty,
        traceparent = header("traceparent"), tracestate = header("tracestate"))
}

fn render(response: &mut Response, mut problem: Problem, id: &str) {
    id.clone_into(&mut problem.request_id);
    let body = serde_json::to_vec(&problem).unwrap_or_default();
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/problem+json"),
    );
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    *response.body_mut() = Body::from(body);
}

/// Returns the client's request id if it is safe for headers and logs, or a new one.
fn request_id(headers: &HeaderMap) -> String {
    headers
        .get(REQUEST_ID_HEADER)
        .and_then(|value| value.to_str().ok())
        .filter(|id| (1..=MAX_REQUEST_ID_CHARS).contains(&id.len()))
        .filter(|id| {
            id.bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-' | b':' | b'/'))
        })
        .map_or_else(ids::request_id, str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_request_ids_are_replaced() {
        let given = |id: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(REQUEST_ID_HEADER, HeaderValue::from_static(id));
            request_id(&headers)
        };
        assert_eq!(given("abc-1.2_3:4/5"), "abc-1.2_3:4/5");
        for bad in ["", "a b", "a\"b", "{}"] {
            assert!(given(bad).starts_with("req-"), "{bad:?} was accepted");
        }
        assert!(request_id(&HeaderMap::new()).starts_with("req-"));
    }
}
