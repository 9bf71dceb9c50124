//! Signed links and cookies that give a browser access to one session.
//!
//! Every node can verify them with a key derived from the cluster secret. They name an API token, so revoking that token
//! ends the access.

use axum::http::{HeaderMap, HeaderValue, header};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use regent_node::leader::protocol::{decode, encode};
use regent_types::{SessionId, SessionName, TokenId};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

/// Separates this use of the cluster secret from others.
const KEY_LABEL: &[u8] = b"regent browser access 1";
const MAC_BYTES: usize = 32;

/// Use of a grant. An entry link is not accepted as a cookie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum GrantKind {
    /// Part of a link. Short-lived, because links end up in histories and logs.
    /// The random value makes it valid only once.
    Entry([u8; 16]),
    /// Cookie of the session's origin.
    Cookie,
}

/// Access of one user to one port of one session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Grant {
    pub(super) kind: GrantKind,
    /// API token of the user.
    pub(super) token: TokenId,
    pub(super) session: SessionName,
    /// `None` is the main port.
    pub(super) port: Option<u16>,
    /// Distinguishes sessions of the same name.
    pub(super) session_id: SessionId,
    /// Cluster time in milliseconds.
    pub(super) expires_at: u64,
}

/// Key that signs and verifies grants.
pub(super) struct GrantKey(Hmac<Sha256>);

impl GrantKey {
    pub(super) fn new(secret: &[u8]) -> Self {
        let new = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of every length");
        let mut derived = new(secret);
        derived.update(KEY_LABEL);
        Self(new(&derived.finalize().into_bytes()))
    }

    /// Returns the grant as text for a URL or cookie.
    pub(super) fn sign(&self, grant: &Grant) -> String {
        let mut bytes = encode(grant).to_vec();
        let mut mac = self.0.clone();
        mac.update(&bytes);
        bytes.extend_from_slice(&mac.finalize().into_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Returns the grant if its signature is valid and it has not expired.
    pub(super) fn verify(&self, text: &str, now: u64) -> Option<Grant> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (signed, signature) = bytes.split_at_checked(bytes.len().checked_sub(MAC_BYTES)?)?;
        let mut mac = self.0.clone();
        mac.update(signed);
        mac.verify_slice(signature).ok()?;
        decode::<Grant>(signed).filter(|grant| grant.expires_at > now)
    }
}

/// Removes all cookies of this name and returns their values. Other cookies stay.
pub(super) fn take_cookies(headers: &mut HeaderMap, name: &str) -> Vec<String> {
    let mut taken = Vec::new();
    let mut kept: Vec<&[u8]> = Vec::new();
    // Programs may set cookies that are not ASCII.
    let cookies = headers
        .get_all(header::COOKIE)
        .into_iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'))
        .map(<[u8]>::trim_ascii)
        .filter(|cookie| !cookie.is_empty());
    for cookie in cookies {
        match cookie
            .strip_prefix(name.as_bytes())
            .and_then(|rest| rest.strip_prefix(b"="))
        {
            Some(value) => taken.push(String::from_utf8_lossy(value).into_owned()),
            None => kept.push(cookie),
        }
    }
    let kept = HeaderValue::from_bytes(&kept.join(&b"; "[..]))
        .ok()
        .filter(|kept| !kept.is_empty());
    headers.remove(header::COOKIE);
    if let Some(kept) = kept {
        headers.insert(header::COOKIE, kept);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant() -> Grant {
        Grant {
            kind: GrantKind::Entry([1; 16]),
            token: TokenId::new("tok-1").unwrap(),
            session: SessionName::new("a-demo-1").unwrap(),
            port: None,
            session_id: SessionId(7),
            expires_at: 1_000,
        }
    }

    #[test]
    fn only_unexpired_grants_of_the_same_key_are_valid() {
        let key = GrantKey::new(b"0123456789abcdef");
        let text = key.sign(&grant());
        assert_eq!(key.verify(&text, 999), Some(grant()));
        assert_eq!(key.verify(&text, 1_000), None, "expired");
        assert_eq!(GrantKey::new(b"another secret..").verify(&text, 0), None);
        for damaged in ["", "AA", &text[1..], &text.replacen('A', "B", 1)] {
            assert_eq!(key.verify(damaged, 0), None, "{damaged:?}");
        }
    }

    #[test]
    fn only_own_cookies_are_removed() {
        let mut headers = HeaderMap::new();
        headers.append(
            header::COOKIE,
            HeaderValue::from_bytes("a=ä; regent=x; regent2=y".as_bytes()).unwrap(),
        );
        headers.append(header::COOKIE, HeaderValue::from_static("regent=z"));
        assert_eq!(take_cookies(&mut headers, "regent"), ["x", "z"]);
        assert_eq!(headers[header::COOKIE].as_bytes(), "a=ä; regent2=y".as_bytes());
        take_cookies(&mut headers, "a");
        take_cookies(&mut headers, "regent2");
        assert!(headers.is_empty());
    }
}
