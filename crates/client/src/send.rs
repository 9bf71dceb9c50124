//! Sends requests over HTTP, and classifies their errors for `retries`.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use regent_types::cluster::INDEX_HEADER;
use regent_types::save::ConnectionKey;
use regent_types::{Code, Problem, Revision};
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, ETAG, HeaderMap, IF_MATCH};
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;

use crate::request::{ApiRequest, RetryPolicy};
use crate::retries::{AttemptError, Effect, Retries};
use crate::{Client, Consistency, Error};

/// Timeout of an attempt on one server. Short enough that a frozen server leaves time for the next one.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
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
        regent_types::lenient::from_slice(&self.body).map_err(|source| Error::InvalidResponse {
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

impl Client {
    /// Sends a request and parses the body of the response.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, request: ApiRequest) -> Result<T, Error> {
        self.send(request).await?.json()
    }

    /// Sends a request to one server after the other until one succeeds or returns a permanent error. Only the first attempt
    /// of a waiting request waits.
    pub(crate) async fn send(&self, mut request: ApiRequest) -> Result<ApiResponse, Error> {
        let key = (request.retry_policy == RetryPolicy::WithIdempotencyKey).then(new_idempotency_key);
        let effect = match request.retry_policy {
            _ if request.method == Method::GET => Effect::None,
            RetryPolicy::Idempotent | RetryPolicy::WithIdempotencyKey => Effect::Once,
            RetryPolicy::OnlyIfNotApplied => Effect::Repeated,
        };
        let mut retries = Retries::new(self, effect).extended_by(request.wait_time());
        loop {
            let server = retries.server();
            let timeout = retries.remaining_time().min(ATTEMPT_TIMEOUT + request.duration);
            let (server, attempts, result) = if request.method == Method::GET {
                let (server, result) = self.hedged(&request, server, timeout).await;
                (server, self.server_count(), result)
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
            // The node has too many waiting requests, or cannot wait for this record. It says so before any write.
            if request.end_wait() && matches!(failure.error.code(), Some(Code::Busy | Code::InvalidRequest)) {
                continue;
            }
            // An earlier attempt has deleted the record.
            if retries.maybe_applied() && request.method == Method::DELETE && is_not_found(&failure.error) {
                return Ok(ApiResponse {
                    server: self.server_name(server),
                    headers: HeaderMap::new(),
                    body: b"null".to_vec(),
                });
            }
            retries.failed(failure, attempts).await?;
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
        self.response_head(builder, server, ATTEMPT_TIMEOUT)
            .await
            .map_err(|failure| failure.error)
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
        let response = self.begin_download(request, timeout).await?;
        Ok(self.chunks_of(response))
    }

    /// Returns the first successful response, before its body.
    pub(crate) async fn begin_download(
        &self,
        request: &ApiRequest,
        timeout: Duration,
    ) -> Result<reqwest::Response, Error> {
        let mut retries = Retries::of_stream(self, Effect::None);
        loop {
            let server = retries.server();
            match self
                .response_head(self.build(request, server, None)?, server, timeout)
                .await
            {
                Ok(response) => return Ok(response),
                Err(failure) => retries.failed(failure, 1).await?,
            }
        }
    }

    pub(crate) fn chunks_of(&self, response: reqwest::Response) -> BoxStream<'static, Result<Bytes, Error>> {
        let client = self.clone();
        let chunks = response.bytes_stream();
        chunks
            .map_err(move |error| client.transport_error(error).error)
            .boxed()
    }

    /// Waits for the status and headers of a response whose body can take any time.
    async fn response_head(
        &self,
        builder: reqwest::RequestBuilder,
        server: usize,
        timeout: Duration,
    ) -> Result<reqwest::Response, AttemptError> {
        let response = tokio::time::timeout(timeout, self.successful_response(builder, server)).await;
        response.unwrap_or_else(|_| {
            let detail = format!("{} did not answer within {timeout:?}", self.server_name(server));
            Err(AttemptError {
                error: Error::Problem(Box::new(Problem::new(Code::NotServing, detail))),
                is_retryable: true,
                maybe_applied: true,
                connected: true,
            })
        })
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
            server: self.server_name(server),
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
        let url = request.url(&self.server_url(server))?;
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
        if let Some(hash) = &request.token_hash {
            builder = builder.header(regent_types::auth::TOKEN_HASH_HEADER, hash);
        }
        if let Some(etag) = &request.if_match {
            builder = builder.header(IF_MATCH, etag);
        }
        if let Some(key) = &request.connection_key {
            builder = builder.header(ConnectionKey::HEADER, &key.0);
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
        Err(classify_error_response(&self.server_name(server), status, &body))
    }

    /// Classifies an error of the connection. The server may have received the request unless the connection failed.
    fn transport_error(&self, source: reqwest::Error) -> AttemptError {
        let sent = !source.is_connect();
        let error = Error::Unreachable {
            servers: (0..self.server_count())
                .map(|server| self.server_name(server))
                .collect(),
            maybe_applied: sent,
            source: source.without_url(),
        };
        AttemptError {
            is_retryable: true,
            maybe_applied: sent,
            connected: (sent && error.tls_failure().is_none()) || regent_dial::is_lookup_pending(&error),
            error,
        }
    }
}

/// Returns a random idempotency key.
pub(crate) fn new_idempotency_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

pub(crate) fn classify_error_response(server: &str, status: StatusCode, body: &[u8]) -> AttemptError {
    match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => AttemptError {
            is_retryable: matches!(
                (problem.code, problem.status),
                (Code::NoLeader | Code::NoQuorum | Code::NotServing, _) | (Code::Unknown, 503) | (_, 504)
            ) || problem.retry_after().is_some(),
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

fn is_not_found(error: &Error) -> bool {
    error
        .problem()
        .is_some_and(|problem| problem.status == 404 && problem.code != Code::RouteNotFound)
}
