//! A request to the REST API, independent of the server that receives it.

use std::time::Duration;

use bytes::Bytes;
use regent_types::Revision;
use regent_types::save::ConnectionKey;
use reqwest::{Method, Url};
use serde::Serialize;

use crate::Error;

/// Defines whether a request may be sent again after an attempt with an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Retries, because the request is idempotent.
    Idempotent,
    /// Retries with the same idempotency key, with which the cluster applies the request once.
    WithIdempotencyKey,
    /// Retries only if the earlier attempts were certainly not applied. For requests that fail if they are applied
    /// twice, such as those with `If-Match`.
    OnlyIfNotApplied,
}

/// A request to the REST API.
#[derive(Clone)]
pub(crate) struct ApiRequest {
    pub(crate) method: Method,
    path: Vec<String>,
    query: Vec<(&'static str, String)>,
    pub(crate) body: Option<Bytes>,
    pub(crate) content_type: &'static str,
    pub(crate) if_match: Option<String>,
    pub(crate) token_hash: Option<String>,
    pub(crate) connection_key: Option<ConnectionKey>,
    pub(crate) retry_policy: RetryPolicy,
    /// True if `path` is relative to `/api/v1`.
    pub(crate) is_api: bool,
    /// Time that a healthy server works on a read. The next server is asked that much later.
    pub(crate) duration: Duration,
    /// Parameters that make the server delay its response for up to `duration`.
    wait: Vec<(&'static str, String)>,
}

impl ApiRequest {
    pub(crate) fn new<const N: usize>(method: Method, path: [&str; N]) -> Self {
        let retry_policy = if method == Method::POST {
            RetryPolicy::WithIdempotencyKey
        } else {
            RetryPolicy::Idempotent
        };
        Self {
            method,
            path: path.iter().map(|&segment| segment.to_owned()).collect(),
            query: Vec::new(),
            body: None,
            content_type: "application/json",
            if_match: None,
            token_hash: None,
            connection_key: None,
            retry_policy,
            is_api: true,
            duration: Duration::ZERO,
            wait: Vec::new(),
        }
    }

    pub(crate) fn get<const N: usize>(path: [&str; N]) -> Self {
        Self::new(Method::GET, path)
    }

    pub(crate) fn post<const N: usize>(path: [&str; N]) -> Self {
        Self::new(Method::POST, path)
    }

    pub(crate) fn put<const N: usize>(path: [&str; N]) -> Self {
        Self::new(Method::PUT, path)
    }

    pub(crate) fn delete<const N: usize>(path: [&str; N]) -> Self {
        Self::new(Method::DELETE, path)
    }

    pub(crate) fn path(&self) -> String {
        self.path.join("/")
    }

    /// Makes the path relative to the root of the server instead of `/api/v1`.
    pub(crate) fn outside_api(mut self) -> Self {
        self.is_api = false;
        self
    }

    pub(crate) fn query(mut self, query: impl IntoIterator<Item = (&'static str, String)>) -> Self {
        self.query.extend(query);
        self
    }

    /// Asks the server to answer when the record has ended, or has changed after a revision, at the latest after `wait`.
    pub(crate) fn wait(mut self, wait: Duration, changed_after: Option<Revision>) -> Self {
        if !wait.is_zero() {
            self.duration = wait;
            self.wait = vec![("wait", format!("{}ms", wait.as_millis()))];
            self.wait
                .extend(changed_after.map(|revision| ("changedAfter", revision.to_string())));
        }
        self
    }

    /// Returns the time for which the server is asked to wait.
    pub(crate) fn wait_time(&self) -> Duration {
        if self.wait.is_empty() {
            Duration::ZERO
        } else {
            self.duration
        }
    }

    /// Asks for an immediate response again. Returns false if the request did not wait.
    pub(crate) fn end_wait(&mut self) -> bool {
        let has_waited = !self.wait.is_empty();
        self.duration -= self.wait_time();
        self.wait.clear();
        has_waited
    }

    pub(crate) fn body(mut self, body: &impl Serialize) -> Self {
        let json =
            regent_types::json_text::to_string(body).expect("bodies contain only types that JSON supports");
        self.body = Some(json.into());
        self
    }

    pub(crate) fn retry_policy(mut self, retry_policy: RetryPolicy) -> Self {
        self.retry_policy = retry_policy;
        self
    }

    pub(crate) fn if_match(mut self, etag: Option<&str>) -> Self {
        if let Some(etag) = etag {
            self.if_match = Some(etag.to_owned());
            self.retry_policy = RetryPolicy::OnlyIfNotApplied;
        }
        self
    }

    /// Marks a write whose body names the revision that it replaces. A retry could conflict with its own success.
    pub(crate) fn based_on(self, revision: &serde_json::Value) -> Self {
        let etag = revision.as_u64().map(|revision| format!("\"{revision}\""));
        self.if_match(etag.as_deref())
    }

    pub(crate) fn url(&self, server: &Url) -> Result<Url, Error> {
        // The URL standard removes these two segments, also if they are percent-encoded.
        if let Some(invalid) = self
            .path
            .iter()
            .find(|segment| matches!(segment.as_str(), "." | ".."))
        {
            return Err(Error::Configuration(format!(
                "the name {invalid:?} cannot be used in a URL"
            )));
        }
        let mut url = server.clone();
        {
            let mut segments = url
                .path_segments_mut()
                .expect("Client::new accepts only http and https URLs, which have paths");
            segments.pop_if_empty();
            if self.is_api {
                segments.extend(["api", "v1"]);
            }
            segments.extend(&self.path);
        }
        if !self.query.is_empty() || !self.wait.is_empty() {
            url.query_pairs_mut()
                .extend_pairs(&self.query)
                .extend_pairs(&self.wait);
        }
        Ok(url)
    }
}
