//! Reads and parses JSON request bodies of bounded size. Errors name the path of the invalid field.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use regent_types::{Code, Problem};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::{ApiError, Result};

/// Maximum body size in bytes. Fits the largest manifest, and keeps an operation small enough for one log
/// entry.
pub(crate) const MAX_BODY_BYTES: usize = 1 << 20;
/// Timeout for receiving a body, so that a slow client does not occupy a connection indefinitely.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of an oversized body that are read and discarded before the connection is closed.
const MAX_DRAINED_BYTES: usize = 16 << 20;
/// Timeout for discarding the rest of an oversized body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the whole body.
pub(crate) async fn read(headers: &HeaderMap, mut body: Body) -> Result<Bytes> {
    let declared = headers.get(header::CONTENT_LENGTH);
    let declared = declared.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let expects_continue = headers.contains_key(header::EXPECT);
    if declared.is_some_and(|bytes| bytes > MAX_BODY_BYTES as u64) {
        if !expects_continue {
            drain(&mut body).await;
        }
        return Err(too_large());
    }
    let collected = Limited::new(&mut body, MAX_BODY_BYTES).collect();
    match tokio::time::timeout(BODY_TIMEOUT, collected).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            drain(&mut body).await;
            Err(too_large())
        }
        Ok(Err(error)) => Err(ApiError::new(
            Code::InvalidRequest,
            format!("failed to receive the body: {error}"),
        )),
        Err(_) => Err(ApiError::new(
            Code::InvalidRequest,
            format!("the body was not received within {} s", BODY_TIMEOUT.as_secs()),
        )),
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

fn too_large() -> ApiError {
    ApiError::new(
        Code::TooLarge,
        format!("a body may have at most {MAX_BODY_BYTES} bytes"),
    )
}

/// Parses a required body.
pub(crate) fn parse<T: Serialize + DeserializeOwned>(headers: &HeaderMap, body: &[u8]) -> Result<T> {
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
pub(crate) fn parse_optional<T: Serialize + DeserializeOwned + Default>(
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
    use super::*;
    use axum::http::HeaderValue;
    use regent_types::session::CreateSession;

    fn rejection_of(body: &str) -> String {
        format!(
            "{:?}",
            parse::<CreateSession>(&HeaderMap::new(), body.as_bytes()).unwrap_err()
        )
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
