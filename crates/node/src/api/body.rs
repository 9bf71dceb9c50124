//! Reads and parses JSON request bodies of bounded size. Errors name the path of the invalid field.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::ConnectInfo;
use axum::http::{HeaderMap, Request, header};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use regent_raft::counted_address;
use regent_types::save::MAX_FILE_BYTES;
use regent_types::{Code, Principal, Problem, json_text};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::allowance::Allowance;
use super::error::{ApiError, Result};
use crate::trusted_proxies::TrustedProxies;

/// Maximum body size in bytes. Fits the largest manifest, and keeps an operation small enough for one log
/// entry.
pub(crate) const MAX_BODY_BYTES: usize = 1 << 20;
/// Timeout for receiving a body, so that a slow client does not occupy a connection indefinitely.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of an oversized body that are read and discarded before the connection is closed.
const MAX_DRAINED_BYTES: usize = 16 << 20;
/// Timeout for discarding the rest of an oversized body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Bodies of callers without a token. A JWT with many groups has some kilobytes.
static ANONYMOUS: Budget = Budget::new(64 << 10, 1 << 20, 32 << 20);
/// Bodies of users and agents.
static AUTHENTICATED: Budget = Budget::new(MAX_BODY_BYTES, 64 << 20, 512 << 20);
/// Files of repositories.
static FILES: Budget = Budget::new(MAX_FILE_BYTES as usize, 128 << 20, 1 << 30);

/// Limits the bytes of unfinished bodies. A body that arrives in one piece needs none, so logins work while it is used up.
struct Budget {
    per_body: usize,
    unfinished: Allowance,
}

/// Reads the whole body of a user or agent.
pub async fn read(headers: &HeaderMap, body: Body, caller: &Principal) -> Result<Bytes> {
    AUTHENTICATED.read(headers, body, || caller.to_string()).await
}

/// Reads a file that an agent adds to a repository.
pub async fn read_file(request: Request<Body>, caller: &Principal) -> Result<Bytes> {
    let (parts, body) = request.into_parts();
    FILES.read(&parts.headers, body, || caller.to_string()).await
}

/// Reads a refused file without keeping it, because a client that is still sending would not see the refusal.
pub async fn discard_file(request: Request<Body>) {
    let mut body = http_body_util::Limited::new(request.into_body(), FILES.per_body);
    let rest = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(BODY_TIMEOUT, rest).await;
}

/// Reads and parses the body of a caller without a token.
pub async fn read_anonymous<T: Serialize + DeserializeOwned>(
    proxies: &TrustedProxies,
    request: Request<Body>,
) -> Result<T> {
    let (parts, body) = request.into_parts();
    let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>();
    let address = peer.map(|peer| counted_address(proxies.client(peer.0.ip(), &parts.headers)));
    let body = ANONYMOUS.read(&parts.headers, body, || format!("{address:?}"));
    parse(&parts.headers, &body.await?)
}

impl Budget {
    const fn new(per_body: usize, per_sender: usize, total: usize) -> Self {
        Self {
            per_body,
            unfinished: Allowance::new(per_sender, total),
        }
    }

    async fn read(&self, headers: &HeaderMap, mut body: Body, sender: impl Fn() -> String) -> Result<Bytes> {
        let declared = headers.get(header::CONTENT_LENGTH);
        let declared = declared.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        if declared.is_some_and(|bytes| bytes > self.per_body as u64) {
            if !headers.contains_key(header::EXPECT) {
                drain(&mut body).await;
            }
            return Err(self.too_large());
        }
        let Ok(received) = tokio::time::timeout(BODY_TIMEOUT, self.receive(&mut body, sender)).await else {
            let detail = format!("the body was not received within {} s", BODY_TIMEOUT.as_secs());
            return Err(ApiError::new(Code::InvalidRequest, detail));
        };
        if received
            .as_ref()
            .is_err_and(|error| error.code() == Code::TooLarge)
        {
            drain(&mut body).await;
        }
        received
    }

    async fn receive(&self, body: &mut Body, sender: impl Fn() -> String) -> Result<Bytes> {
        let failed = |error| {
            ApiError::new(
                Code::InvalidRequest,
                format!("failed to receive the body: {error}"),
            )
        };
        let mut start = Vec::new();
        let mut held = None;
        let mut last = Bytes::new();
        while let Some(frame) = body.frame().await {
            let piece = frame.map_err(failed)?.into_data().unwrap_or_default();
            if start.len() + piece.len() > self.per_body {
                return Err(self.too_large());
            }
            if body.is_end_stream() {
                last = piece;
                break;
            }
            let held = held.get_or_insert_with(|| self.unfinished.open(sender()));
            if !held.grow(piece.len()) {
                return Err(ApiError::busy(
                    "too many request bodies are unfinished; try again",
                    1,
                ));
            }
            start.extend_from_slice(&piece);
        }
        Ok(if start.is_empty() {
            last
        } else {
            [&start[..], &last[..]].concat().into()
        })
    }

    fn too_large(&self) -> ApiError {
        ApiError::new(
            Code::TooLarge,
            format!("a body may have at most {} bytes", self.per_body),
        )
    }
}

/// Discards the rest of a body. Closing a connection with unread bytes resets it, and the client would not
/// receive the response.
async fn drain(body: &mut Body) {
    let rest = async {
        let mut drained = 0;
        while let Some(Ok(frame)) = body.frame().await {
            drained += frame.data_ref().map_or(0, Bytes::len);
            if drained > MAX_DRAINED_BYTES {
                break;
            }
        }
    };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, rest).await;
}

/// Parses a required body.
pub fn parse<T: Serialize + DeserializeOwned>(headers: &HeaderMap, body: &[u8]) -> Result<T> {
    check_content_type(headers)?;
    // serde also accepts an array and assigns its elements to the fields of a struct in order, which no schema
    // permits.
    if body.trim_ascii_start().first() == Some(&b'[') {
        return Err(not_an_array("body"));
    }
    let value = serde_json::from_slice(body).or_else(|_| explain(body))?;
    // Nested objects need the same check. It is only necessary for bodies that contain an array.
    if body.contains(&b'[')
        && let (Ok(given), Ok(parsed)) = (serde_json::from_slice(body), serde_json::to_value(&value))
        && let Some(field) = array_for_object(&given, &parsed)
    {
        return Err(not_an_array(field.trim_start_matches('.')));
    }
    Ok(value)
}

/// Parses a body except for one field of arbitrary JSON, which is `null` in the result. Returns the unchecked text of that field.
pub fn parse_except<'a, T: Serialize + DeserializeOwned>(
    headers: &HeaderMap,
    body: &'a [u8],
    field: &str,
) -> Result<(T, &'a str)> {
    let text = str::from_utf8(body).unwrap_or_default();
    let Some((_, value)) = json_text::members(text).find(|(key, _)| key == field) else {
        return Ok((parse(headers, body)?, "null"));
    };
    let rest = [&text[..value.start], "null", &text[value.end..]].concat();
    Ok((parse(headers, rest.as_bytes())?, &text[value]))
}

fn not_an_array(field: &str) -> ApiError {
    ApiError::field(field, "must be a JSON object, not an array")
}

/// Returns the path of an array in `given` that was parsed as an object in `taken`.
fn array_for_object(given: &Value, parsed: &Value) -> Option<String> {
    match (given, parsed) {
        (Value::Array(_), Value::Object(_)) => Some(String::new()),
        (Value::Array(given), Value::Array(parsed)) => given
            .iter()
            .zip(parsed)
            .enumerate()
            .find_map(|(n, (given, parsed))| Some(format!("[{n}]{}", array_for_object(given, parsed)?))),
        (Value::Object(given), Value::Object(parsed)) => given.iter().find_map(|(name, given)| {
            Some(format!(".{name}{}", array_for_object(given, parsed.get(name)?)?))
        }),
        _ => None,
    }
}

/// Parses an invalid body again to find the path of the error. Tracking the path takes about 50 % longer, so
/// valid bodies are parsed without it.
fn explain<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let mut json = serde_json::Deserializer::from_slice(body);
    let value = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let path = error.path().to_string();
        let inner = error.into_inner();
        if inner.is_data() {
            let message = without_position(&inner);
            ApiError::field(field_of(&path, &message), message)
        } else {
            not_json(&inner)
        }
    })?;
    json.end().map_err(|error| not_json(&error))?;
    Ok(value)
}

/// Parses an optional body. Returns the default if it is empty.
pub fn parse_optional<T: Serialize + DeserializeOwned + Default>(
    headers: &HeaderMap,
    body: &[u8],
) -> Result<T> {
    if body.is_empty() {
        Ok(T::default())
    } else {
        parse(headers, body)
    }
}

fn not_json(error: &serde_json::Error) -> ApiError {
    Problem::new(Code::InvalidRequest, format!("the body is not JSON: {error}"))
        .field("body", error.to_string())
        .into()
}

/// Returns the field of an error. serde reports a missing field with the path of the enclosing object.
fn field_of(path: &str, message: &str) -> String {
    let missing = message
        .strip_prefix("missing field `")
        .and_then(|rest| rest.strip_suffix('`'));
    match (path, missing) {
        (".", None) => "body".to_owned(),
        (".", Some(field)) => field.to_owned(),
        (path, None) => path.to_owned(),
        (path, Some(field)) => format!("{path}.{field}"),
    }
}

/// Returns the message without its line and column, because the error contains the path of the field.
fn without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    match text.rfind(" at line ") {
        Some(at) => text[..at].to_owned(),
        None => text,
    }
}

/// Accepts `application/json`, `application/*+json`, and a missing content type. Rejects forms, which curl and
/// browsers send by default.
fn check_content_type(headers: &HeaderMap) -> Result<()> {
    let Some(value) = headers.get(header::CONTENT_TYPE) else {
        return Ok(());
    };
    let essence = value
        .to_str()
        .unwrap_or("?")
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let json = essence
        .strip_prefix("application/")
        .is_some_and(|subtype| subtype == "json" || subtype.ends_with("+json"));
    if json {
        Ok(())
    } else {
        Err(ApiError::new(
            Code::UnsupportedMediaType,
            format!("the body must be application/json, not {essence}"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use regent_types::session::CreateSession;

    use super::*;

    fn rejection_of(body: &str) -> String {
        format!(
            "{:?}",
            parse::<CreateSession>(&HeaderMap::new(), body.as_bytes()).unwrap_err()
        )
    }

    /// Regression: 200 unfinished logins held 206 MiB.
    #[tokio::test]
    async fn unfinished_bodies_are_limited_per_sender_and_in_total() {
        use futures::{FutureExt as _, StreamExt as _, stream};

        let (budget, headers) = (Budget::new(10, 20, 30), HeaderMap::new());
        let mut open = Vec::new();
        for (sender, is_refused) in [("a", false), ("a", false), ("a", true), ("b", false), ("c", true)] {
            let pieces = stream::iter([Ok::<_, String>("0123456789")]).chain(stream::pending());
            let mut read =
                Box::pin(budget.read(&headers, Body::from_stream(pieces), move || sender.to_owned()));
            let refusal = (&mut read).now_or_never().map(|read| read.unwrap_err().code());
            assert_eq!(refusal, is_refused.then_some(Code::Busy), "{sender}");
            open.push(read);
        }
        let complete = budget.read(&headers, Body::from("complete"), String::new);
        assert_eq!(complete.await.unwrap(), "complete");
        drop(open);
        assert_eq!(
            *budget.unfinished.held.lock(),
            (0, std::collections::BTreeMap::new())
        );
    }

    #[test]
    fn error_contains_the_path_of_the_field() {
        assert!(rejection_of(r#"{"template":"demo","resources":{"cpu":"x"}}"#).contains("\"resources.cpu\""));
        assert!(rejection_of(r#"{"template":"demo","tags":["a",1]}"#).contains("\"tags[1]\""));
        assert!(rejection_of("{}").contains("missing field `template`"));
        assert!(rejection_of(r#"{"template":"demo","colour":1}"#).contains("colour"));
    }

    /// `["h", 5000]` was accepted as a body and acquired a lease.
    #[test]
    fn array_is_not_accepted_as_an_object() {
        for body in ["[]", r#"["admin","demo",{},false,null,null,[],{},"reject"]"#] {
            assert!(rejection_of(body).contains("not an array"), "{body}");
        }
    }

    /// `"resources": ["1Gi"]` was accepted as a request for memory.
    #[test]
    fn nested_array_is_not_accepted_as_an_object() {
        let text = rejection_of(r#"{"template":"demo","resources":["1Gi","2"]}"#);
        assert!(
            text.contains("\"resources\"") && text.contains("not an array"),
            "{text}"
        );
        let manifest = r#"{"metadata":{"name":"t"},"spec":{"command":["a"],"env":[{"name":"A"},["B","c"]]}}"#;
        let rejected = parse::<regent_types::template::Manifest>(&HeaderMap::new(), manifest.as_bytes());
        let text = format!("{:?}", rejected.unwrap_err());
        assert!(text.contains("spec.env[1]"), "{text}");
        let free = r#"{"agentId":"a","metadata":{"a":[[1],{"b":[]}]},"labels":{}}"#;
        parse::<regent_types::agent::RegisterAgent>(&HeaderMap::new(), free.as_bytes()).unwrap();
    }

    #[test]
    fn invalid_json_is_rejected() {
        for body in ["", "{", "nonsense", r#"{"template":"demo"} x"#, "\u{0}"] {
            assert!(rejection_of(body).contains("InvalidRequest"), "{body:?}");
        }
    }

    #[test]
    fn other_content_types_are_rejected() {
        let check = |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(value));
            check_content_type(&headers).is_ok()
        };
        assert!(check("application/json; charset=utf-8") && check("application/merge-patch+json"));
        assert!(!check("text/plain") && !check("application/x-www-form-urlencoded") && !check("json"));
    }
}
