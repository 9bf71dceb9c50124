//! Generates ids and secrets.
//!
//! The node that receives a request generates them and writes them into the operation, because evaluating an operation must
//! have the same result on every node.

use regent_types::{
    AgentId, CandidateId, CommandId, Epoch, ReplicaName, RolloutName, SessionName, TemplateName, TokenId,
    UserName,
};
use sha2::{Digest as _, Sha256};

/// Maximum length of a new session name. A host name appends `--65535` to it, and a DNS label has at most 63 characters.
const SESSION_NAME_CHARS: usize = 56;
/// Length of the random suffix: `-` and eight hexadecimal digits.
const SUFFIX_CHARS: usize = 9;
/// Random bytes of an API token.
const SECRET_BYTES: usize = 32;
/// Prefix of every API token, so that secret scanners can find leaked ones.
const SECRET_PREFIX: &str = "regent_";

/// Returns a new session name, `{user}-{template}-{8 hex digits}`, of at most 56 characters. Converts both names to DNS
/// labels. If both names are long, each gets half of the space.
pub fn session_name(user: &UserName, template: &TemplateName) -> SessionName {
    let space = SESSION_NAME_CHARS - SUFFIX_CHARS - 1;
    let template = slug(template.as_str());
    let slug = slug(user.as_str());
    let for_template = template.len().min(space - slug.len().min(space / 2));
    let slug = slug[..slug.len().min(space - for_template)].trim_end_matches('-');
    let template = template[..for_template].trim_end_matches('-');
    SessionName::new(format!("{slug}-{template}-{}", hex::encode(random::<4>())))
        .expect("slug, template and hexadecimal digits make a label of at most 56 characters")
}

/// Returns a name like one that another user has taken: `anna-lab` for `lab`.
pub fn own_variant(user: &UserName, taken: &SessionName) -> String {
    let login = user.as_str().split('@').next().unwrap_or_default();
    let mut name = slug(&format!("{login}-{taken}"));
    name.truncate(SESSION_NAME_CHARS);
    name.trim_end_matches('-').to_owned()
}

/// Converts a text to lower-case letters, digits and single `-`, starting and ending with a letter or digit.
fn slug(text: &str) -> String {
    let mut slug = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_ascii_alphanumeric() {
            slug.push(c.to_ascii_lowercase());
        } else if !slug.ends_with('-') {
            slug.push('-');
        }
    }
    slug.trim_matches('-').to_owned()
}

/// Returns a new command id, `cmd-{16 hex digits}`.
pub fn command_id() -> CommandId {
    CommandId::new(format!("cmd-{}", hex::encode(random::<8>()))).expect("a valid id")
}

/// Returns the default name of a rollout, `rollout-{16 hex digits}`.
pub fn rollout_name() -> RolloutName {
    RolloutName::new(format!("rollout-{}", hex::encode(random::<8>()))).expect("a valid name")
}

/// Returns a new token id, `tok-{16 hex digits}`.
pub fn token_id() -> TokenId {
    TokenId::new(format!("tok-{}", hex::encode(random::<8>()))).expect("a valid id")
}

/// Returns the id of a lease candidate, derived from the idempotency key of its request if there is one.
pub fn candidate_id(key: Option<[u8; 16]>) -> CandidateId {
    CandidateId::new(hex::encode(key.unwrap_or_else(random::<16>)))
        .expect("hexadecimal digits are a valid id")
}

/// Returns the id with which an agent connection is a candidate for leases.
pub(crate) fn connection_candidate_id(agent: &AgentId, replica: &ReplicaName, epoch: Epoch) -> CandidateId {
    let hash = Sha256::digest(format!("{agent}/{replica}/{epoch}"));
    CandidateId::new(format!("ws-{}", hex::encode(&hash[..16]))).expect("hexadecimal digits are a valid id")
}

/// Returns an id for a request that has none.
pub fn request_id() -> String {
    format!("req-{}", hex::encode(random::<8>()))
}

/// Returns a new API token and its hash. Only the hash is stored.
pub fn secret() -> (String, [u8; 32]) {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(random::<SECRET_BYTES>());
    let secret = format!("{SECRET_PREFIX}{text}");
    let hash = secret_hash(&secret);
    (secret, hash)
}

/// Returns the hash of an API token. Plain SHA-256 suffices, because random tokens cannot be enumerated.
pub fn secret_hash(secret: &str) -> [u8; 32] {
    Sha256::digest(secret.as_bytes()).into()
}

/// Parses the hexadecimal form of [`secret_hash`].
pub fn parse_secret_hash(text: &[u8]) -> Option<[u8; 32]> {
    hex::decode(text).ok()?.try_into().ok()
}

pub fn random<const N: usize>() -> [u8; N] {
    rand::random()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In StreamSpace, user names that are not DNS labels led to invalid resource names.
    #[test]
    fn session_names_are_dns_labels() {
        let users = [
            "alice",
            "Alice.B@Example.org",
            "a__b",
            "7+",
            "x-",
            &"u".repeat(128),
            &format!("a{}", "-".repeat(100)),
        ];
        let templates = [
            "demo",
            "a",
            "a._b.io",
            &"t".repeat(63),
            &format!("{}-{}", "t".repeat(26), "u".repeat(30)),
        ];
        for user in users {
            for template in templates {
                let user = UserName::new(user).unwrap();
                let name = session_name(&user, &TemplateName::new(template).unwrap());
                assert!(name.as_str().len() <= 56);
            }
        }
    }

    #[test]
    fn short_names_are_not_truncated() {
        let name = session_name(
            &UserName::new("Alice").unwrap(),
            &TemplateName::new("firefox-browser").unwrap(),
        );
        assert!(name.as_str().starts_with("alice-firefox-browser-"), "{name}");
        assert_eq!(name.as_str().len(), "alice-firefox-browser-".len() + 8);
    }

    #[test]
    fn secrets_are_unique_and_have_the_documented_format() {
        let (a, hash) = secret();
        assert_eq!(a.len(), "regent_".len() + 43);
        assert_eq!(secret_hash(&a), hash);
        assert_ne!(a, secret().0);
    }
}
