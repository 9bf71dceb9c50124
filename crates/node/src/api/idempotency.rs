//! Reads the `Idempotency-Key` header, which makes a repeated POST safe.
//!
//! The proposal contains one hash of caller, route and key, and one of the body. Evaluating the operation detects
//! a repetition, so the key works across nodes.

use axum::http::{HeaderMap, Uri};
use regent_state::Idempotency;
use regent_types::Principal;
use sha2::{Digest as _, Sha256};

use super::error::{ApiError, Result};

pub const HEADER: &str = "idempotency-key";
const MAX_KEY_CHARS: usize = 128;

/// Returns the idempotency key of a POST request, if it has one.
pub fn of(headers: &HeaderMap, principal: &Principal, uri: &Uri, body: &[u8]) -> Result<Option<Idempotency>> {
    let mut values = headers.get_all(HEADER).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    let key = value.as_bytes();
    let printable = key.iter().all(|byte| (0x20..0x7f).contains(byte));
    if values.next().is_some() || !(1..=MAX_KEY_CHARS).contains(&key.len()) || !printable {
        return Err(ApiError::field(
            "Idempotency-Key",
            format!("must be one value of 1 to {MAX_KEY_CHARS} printable ASCII characters"),
        ));
    }
    // A retry may wait for another time, and is still the same request.
    let query = uri.query().unwrap_or_default().split('&');
    let query: Vec<&str> = query.filter(|pair| !pair.starts_with("wait=")).collect();
    let target = format!("{}?{}", uri.path(), query.join("&"));
    Ok(Some(Idempotency {
        key: hash(&[principal.to_string().as_bytes(), target.as_bytes(), key]),
        body: hash(&[body]),
    }))
}

/// Returns half of a SHA-256 hash. Each part is preceded by its length, so that different parts cannot form the
/// same input.
fn hash(parts: &[&[u8]]) -> [u8; 16] {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let full: [u8; 32] = hasher.finalize().into();
    let mut half = [0; 16];
    half.copy_from_slice(&full[..16]);
    half
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use regent_types::UserName;

    use super::*;

    fn key(user: &str, uri: &'static str, key: &str, body: &str) -> Result<Option<Idempotency>> {
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, HeaderValue::from_bytes(key.as_bytes()).unwrap());
        let user = Principal::User(UserName::new(user).unwrap());
        of(&headers, &user, &Uri::from_static(uri), body.as_bytes())
    }

    #[test]
    fn key_depends_on_caller_and_route() {
        let base = key("a", "/x", "k", "{}").unwrap().unwrap();
        assert_eq!(key("a", "/x", "k", "{}").unwrap().unwrap(), base);
        assert_eq!(key("a", "/x?wait=1s", "k", "{}").unwrap().unwrap(), base);
        for other in [
            key("a", "/x?force=true", "k", "{}"),
            key("b", "/x", "k", "{}"),
            key("a", "/y", "k", "{}"),
            key("a", "/x", "l", "{}"),
        ] {
            assert_ne!(other.unwrap().unwrap().key, base.key);
        }
        let other_body = key("a", "/x", "k", "[]").unwrap().unwrap();
        assert_eq!(other_body.key, base.key);
        assert_ne!(other_body.body, base.body);
    }

    #[test]
    fn invalid_keys_are_rejected() {
        for bad in ["", &"k".repeat(129), "a\tb", "ä"] {
            assert!(key("a", "/x", bad, "").is_err(), "{bad:?} was accepted");
        }
        assert!(key("a", "/x", &"k".repeat(128), "").is_ok());
    }
}
