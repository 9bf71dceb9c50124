//! The token that `regent cluster add` prints, if the nodes issue their own certificates.
//!
//! It has the URLs of the members, the hash of the CA and a secret. A checksum detects a token that was cut off.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};

const PREFIX: &str = "regent-join-";
const CHECKSUM_BYTES: usize = 4;

/// The most that a new machine gets. The cluster enforces it; the token only tells `regent join` what to ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineRole {
    /// A node, with the keys of the cluster, and an agent.
    Node,
    /// Only an agent.
    Agent,
}

impl MachineRole {
    /// Returns `node` or `agent`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Agent => "agent",
        }
    }
}

/// A parsed token.
pub struct JoinToken {
    /// Role of the new machine.
    pub role: MachineRole,
    /// Base URLs of the members.
    pub urls: Vec<String>,
    /// The [`fingerprint`](crate::fingerprint) of the CA.
    pub ca_hash: [u8; 32],
    /// Bearer token. Send it only to a server with that CA.
    pub secret: String,
}

impl JoinToken {
    /// Returns true if the text is such a token, or the beginning of one.
    pub fn has_prefix(text: &str) -> bool {
        text.trim_start().starts_with(PREFIX)
    }

    /// Returns the token as one word.
    pub fn encode(&self) -> String {
        let words = format!("{} {} {}", self.role.as_str(), self.secret, self.urls.join(" "));
        let content = [&self.ca_hash, words.as_bytes()].concat();
        let bytes = [&content, &checksum_of(&content)[..CHECKSUM_BYTES]].concat();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Returns `None` for a text that is no token, or was changed.
    pub fn decode(text: &str) -> Option<Self> {
        // Terminals and mail programs break long lines.
        let text: String = text.split_whitespace().collect();
        let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?;
        let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !checksum_of(content).starts_with(checksum) {
            return None;
        }
        let (ca_hash, words) = content.split_first_chunk()?;
        let mut words = std::str::from_utf8(words).ok()?.split(' ');
        let role = words.next()?;
        Some(Self {
            role: [MachineRole::Node, MachineRole::Agent]
                .into_iter()
                .find(|known| known.as_str() == role)?,
            ca_hash: *ca_hash,
            secret: words.next()?.to_owned(),
            urls: words.map(str::to_owned).collect(),
        })
    }
}

fn checksum_of(content: &[u8]) -> Vec<u8> {
    digest(&SHA256, content).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_token_is_accepted() {
        let urls = vec![
            "https://10.0.0.1:8000".to_owned(),
            "https://[::1]:8000".to_owned(),
        ];
        let token = JoinToken {
            role: MachineRole::Agent,
            urls,
            ca_hash: [b' '; 32],
            secret: "regent_secret".to_owned(),
        };
        let text = token.encode();
        let wrapped = format!("{}\n  {}\n", &text[..80], &text[80..]);
        assert_eq!(JoinToken::decode(&wrapped).unwrap().encode(), text);
        for length in 0..text.len() {
            assert!(JoinToken::decode(&text[..length]).is_none(), "{length}");
        }
    }
}
