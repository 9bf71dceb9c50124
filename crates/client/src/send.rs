//! Sends requests, and retries them on other servers.
//!
//! Invariant: a request is repeated only if the cluster cannot apply it twice. That is the case if the earlier
//! attempts were certainly not applied (no connection, 503), if the request is idempotent, or if it carries an
//! idempotency key.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use regent_types::cluster::INDEX_HEADER;
use regent_types::{Code, Problem, Revision};
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, ETAG, HeaderMap, IF_MATCH};
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;

use crate::backoff::FullJitter;
use crate::request::{ApiRequest, RetryPolicy};
use crate::{Client, Consistency, Error};

/// Timeout of an attempt on one server. Short enough that a frozen server leaves time for the next one.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// No retry starts in the last part (1/20) of a call's timeout. It would probably time out, and replace the cluster's answer
/// by an unknown outcome.
const MIN_ATTEMPT_PART: u32 = 20;
/// Gives up after this number of consecutive rounds in which no server accepted a connection.
pub(crate) const MAX_ROUNDS_WITHOUT_CONNECTION: usize = 4;
/// Maximum delay after the first round over all servers. Doubles with each round.
pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum delay between later rounds.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Number of characters of an unexpected response in an error message.
const MAX_QUOTED_CHARS: usize = 200;

/// A successful response.
pub(crate) struct ApiResponse {
    server: String,
    headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl ApiResponse {
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|source| Error::InvalidResponse {
            server: self.server.clone(),
            source,
        })
    }

    pub(crate) fn etag(&self) -> Option<String> {
        self.headers.get(ETAG)?.to_str().ok().map(str::to_owned)
    }

    pub(crate) fn index(&self) -> Option<Revision> {
        self.headers.get(INDEX_HEADER)?.to_str().ok()?.parse().ok()
    }
}

/// A failed attempt on one server.
pub(crate) struct AttemptError {
    pub(crate) error: Error,
    /// True if another attempt may succeed.
    pub(crate) is_retryable: bool,
    /// True if the cluster may have applied the request.
    pub(crate) maybe_applied: bool,
    /// True if the server accepted the connection. With TLS 1.3, a server rejects a missing client certificate only
    /// after the connection is established; that counts as not connected.
    pub(crate) connected: bool,
}

impl Client {
    /// Sends a request and parses the body of the response.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, request: ApiRequest) -> Result<T, Error> {
        self.send(request).await?.json()
    }

    /// Sends a request to one server after the other until one succeeds or returns a permanent error.
    pub(crate) async fn send(&self, request: ApiRequest) -> Result<ApiResponse, Error> {
        let started = Instant::now();
        let key = (request.retry_policy == RetryPolicy::WithIdempotencyKey).then(new_idempotency_key);
        let count = self.server_count();
        let first = self.preferred();
        let mut backoff = FullJitter::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut maybe_applied = false;
        let mut attempts_without_connection = 0;
        // Latest attempt that failed for another reason than a refused connection. Its error explains more.
        let mut last_informative: Option<(usize, Error)> = None;
        let mut attempt = 0;
        loop {
            let server = (first + attempt) % count;
            let timeout = self
                .timeout()
                .saturating_sub(started.elapsed())
                .min(ATTEMPT_TIMEOUT + request.duration);
            let (server, attempts, result) = if request.method == Method::GET {
                let (server, result) = self.hedged(&request, server, timeout).await;
                (server, count, result)
            } else {
                let result = self.attempt(&request, server, key.as_deref(), timeout).await;
                (server, 1, result)
            };
            let failure = match result {
                Ok(response) => {
                    self.prefer(server);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            // An earlier attempt has deleted the record.
            if maybe_applied && request.method == Method::DELETE && is_not_found(&failure.error) {
                return Ok(ApiResponse {
                    server: self.server_name(server).to_owned(),
                    headers: HeaderMap::new(),
                    body: b"null".to_vec(),
                });
            }
            // A read changes nothing, so its outcome is never unknown.
            maybe_applied |= failure.maybe_applied && request.method != Method::GET;
            attempts_without_connection = if failure.connected {
                0
            } else {
                attempts_without_connection + attempts
            };
            let no_server_runs = attempts_without_connection >= count * MAX_ROUNDS_WITHOUT_CONNECTION;
            let delay = if (attempt + attempts) % count == 0 {
                backoff.next_delay()
            } else {
                Duration::ZERO
            };
            let min_attempt = self.timeout() / MIN_ATTEMPT_PART;
            let timed_out = started.elapsed() + delay + min_attempt >= self.timeout();
            let must_not_repeat = maybe_applied && request.retry_policy == RetryPolicy::OnlyIfNotApplied;
            if !failure.is_retryable || no_server_runs || timed_out || must_not_repeat {
                let of_this_round = last_informative.filter(|(at, _)| at + count > attempt);
                let error = match of_this_round {
                    Some((_, error)) if failure.error.is_refused_connection() => error,
                    _ => failure.error,
                };
                return Err(with_outcome_of_all_attempts(error, maybe_applied));
            }
            tracing::debug!(
                server = %self.pool.servers[server],
                attempt,
                error = %failure.error,
                "request failed; trying the next server"
            );
            if !failure.error.is_refused_connection() {
                last_informative = Some((attempt, failure.error));
            }
            attempt += attempts;
            tokio::time::sleep(delay).await;
        }
    }

    /// Opens a stream of server-sent events on one server. The stream has no timeout.
    pub(crate) async fn open_stream(
        &self,
        request: &ApiRequest,
        server: usize,
        last_event_id: Option<&str>,
    ) -> Result<reqwest::Response, Error> {
        let server = server % self.server_count();
        let mut builder = self
            .build(request, server, None)?
            .header(ACCEPT, "text/event-stream");
        if let Some(id) = last_event_id {
            builder = builder.header("Last-Event-ID", id);
        }
        self.response_head(builder, server, ATTEMPT_TIMEOUT).await
    }

    /// Downloads a response as a stream of chunks, from the first server that succeeds. The stream has no timeout.
    pub(crate) async fn download(
        &self,
        request: &ApiRequest,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        self.download_within(request, ATTEMPT_TIMEOUT).await
    }

    /// Like [`Self::download`], with a timeout for the head of each server's response.
    pub(crate) async fn download_within(
        &self,
        request: &ApiRequest,
        timeout: Duration,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let first = self.preferred();
        let mut last_error = None;
        for attempt in 0..self.server_count() {
            let server = (first + attempt) % self.server_count();
            match self
                .response_head(self.build(request, server, None)?, server, timeout)
                .await
            {
                Ok(response) => {
                    let client = self.clone();
                    let chunks = response.bytes_stream();
                    return Ok(chunks
                        .map_err(move |error| client.transport_error(error).error)
                        .boxed());
                }
                Err(error) if error.is_refused_connection() => last_error = last_error.or(Some(error)),
                Err(error) if error.is_retryable() => last_error = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(last_error.expect("a client has at least one server"))
    }

    /// Waits for the status and headers of a response whose body can take any time.
    async fn response_head(
        &self,
        builder: reqwest::RequestBuilder,
        server: usize,
        timeout: Duration,
    ) -> Result<reqwest::Response, Error> {
        let Ok(result) = tokio::time::timeout(timeout, self.successful_response(builder, server)).await
        else {
            let detail = format!("{} did not answer within {timeout:?}", self.server_name(server));
            return Err(Error::Problem(Box::new(Problem::new(Code::NotServing, detail))));
        };
        result.map_err(|failure| failure.error)
    }

    /// Sends a request once to one server. Indexes beyond the last server start over with the first.
    pub(crate) async fn attempt(
        &self,
        request: &ApiRequest,
        server: usize,
        idempotency_key: Option<&str>,
        timeout: Duration,
    ) -> Result<ApiResponse, AttemptError> {
        let server = server % self.server_count();
        let builder = self
            .build(request, server, idempotency_key)
            .map_err(|error| AttemptError {
                error,
                is_retryable: false,
                maybe_applied: false,
                connected: true,
            })?
            .timeout(timeout);
        let response = self.successful_response(builder, server).await?;
        let headers = response.headers().clone();
        let body = response
            .bytes()
            .await
            .map_err(|error| self.transport_error(error))?;
        Ok(ApiResponse {
            server: self.server_name(server).to_owned(),
            headers,
            body: body.into(),
        })
    }

    fn build(
        &self,
        request: &ApiRequest,
        server: usize,
        idempotency_key: Option<&str>,
    ) -> Result<reqwest::RequestBuilder, Error> {
        let url = request.url(&self.pool.servers[server])?;
        let mut builder = self.pool.http.request(request.method.clone(), url);
        if request.method == Method::GET && request.is_api {
            builder = match self.consistency {
                Consistency::Linearizable => builder,
                Consistency::Stale => builder.query(&[("consistency", "stale")]),
                Consistency::AtLeast(revision) => builder.query(&[
                    ("consistency", "stale".to_owned()),
                    ("min_index", revision.to_string()),
                ]),
            };
        }
        if let Some(token) = &self.token {
            builder = builder.header(AUTHORIZATION, token);
        }
        if let Some(key) = idempotency_key {
            builder = builder.header("Idempotency-Key", key);
        }
        if let Some(etag) = &request.if_match {
            builder = builder.header(IF_MATCH, etag);
        }
        if let Some(body) = &request.body {
            builder = builder
                .header(CONTENT_TYPE, request.content_type)
                .body(body.clone());
        }
        Ok(builder)
    }

    /// Waits for the head of a successful response. Reads the body of an error response and classifies the error.
    pub(crate) async fn successful_response(
        &self,
        builder: reqwest::RequestBuilder,
        server: usize,
    ) -> Result<reqwest::Response, AttemptError> {
        let response = builder
            .send()
            .await
            .map_err(|error| self.transport_error(error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = response
            .bytes()
            .await
            .map_err(|error| self.transport_error(error))?;
        Err(classify_error_response(self.server_name(server), status, &body))
    }

    /// Classifies an error of the connection. The server may have received the request unless the connection failed.
    fn transport_error(&self, source: reqwest::Error) -> AttemptError {
        let sent = !source.is_connect();
        let error = Error::Unreachable {
            servers: self.pool.names.clone(),
            maybe_applied: sent,
            source: source.without_url(),
        };
        AttemptError {
            is_retryable: true,
            maybe_applied: sent,
            connected: sent && error.tls_failure().is_none(),
            error,
        }
    }
}

/// Returns a random idempotency key.
pub(crate) fn new_idempotency_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn classify_error_response(server: &str, status: StatusCode, body: &[u8]) -> AttemptError {
    match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => AttemptError {
            is_retryable: matches!(
                (problem.code, problem.status),
                (Code::NoLeader | Code::NoQuorum | Code::NotServing, _) | (Code::Unknown, 503) | (_, 504)
            ),
            maybe_applied: matches!(problem.status, 500 | 504),
            connected: true,
            error: Error::Problem(Box::new(problem)),
        },
        Err(_) => AttemptError {
            is_retryable: status.is_server_error(),
            maybe_applied: status.is_server_error(),
            connected: true,
            error: Error::UnexpectedResponse {
                server: server.to_owned(),
                status: status.as_u16(),
                body: String::from_utf8_lossy(body)
                    .chars()
                    .take(MAX_QUOTED_CHARS)
                    .collect(),
            },
        },
    }
}

/// Adjusts the error of the last attempt: it may report that nothing was applied although an earlier attempt was.
fn with_outcome_of_all_attempts(error: Error, maybe_applied: bool) -> Error {
    match error {
        Error::Unreachable { servers, source, .. } => Error::Unreachable {
            servers,
            maybe_applied,
            source,
        },
        Error::Problem(problem) if maybe_applied && problem.status == 503 => {
            Error::Problem(Box::new(Problem {
                request_id: problem.request_id.clone(),
                ..Problem::new(
                    Code::OutcomeUnknown,
                    format!(
                        "an earlier attempt may have been applied; the last one failed: {}",
                        problem.detail
                    ),
                )
            }))
        }
        other => other,
    }
}

fn is_not_found(error: &Error) -> bool {
    error
        .problem()
        .is_some_and(|problem| problem.status == 404 && problem.code != Code::RouteNotFound)
}
