//! Identifiers. Each kind has its own type, so that the compiler rejects a session name in place of an agent id. A
//! value is validated when it is created, so code that receives one need not check it again.
//!
//! Nodes validate stored ids, too. So an id that an older version would reject needs a [feature level](crate::level).

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use arcstr::ArcStr;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Error for a text that is not a valid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {given:?}: expected {rule}")]
pub struct IdError {
    /// Kind of the identifier, for example `agent id`.
    pub what: &'static str,
    /// The invalid text, truncated to 80 characters.
    pub given: String,
    /// Format of valid identifiers of this kind.
    pub rule: &'static str,
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $what:literal, $rule:literal, $pattern:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, pattern = $pattern))]
        pub struct $name(ArcStr);

        impl $name {
            /// Format of a valid identifier, for error messages.
            pub const RULE: &'static str = $rule;

            /// Validates the text and creates the identifier.
            pub fn new(text: impl AsRef<str>) -> Result<Self, IdError> {
                let text = text.as_ref();
                let check: fn(&str) -> bool = $check;
                if check(text) {
                    Ok(Self(ArcStr::from(text)))
                } else {
                    Err(IdError { what: $what, given: text.chars().take(80).collect(), rule: $rule })
                }
            }

            /// Returns the identifier as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, f)
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                Self::new(text)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Visitor;
                impl de::Visitor<'_> for Visitor {
                    type Value = $name;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        write!(f, "{}: {}", $what, $rule)
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        $name::new(text).map_err(E::custom)
                    }
                }
                deserializer.deserialize_str(Visitor)
            }
        }
    };
}

/// Returns whether the text consists of 1 to `max` letters, digits, `.`, `_` or `-` and begins with a letter or digit.
fn is_word(text: &str, max: usize) -> bool {
    !text.is_empty()
        && text.len() <= max
        && text.as_bytes()[0].is_ascii_alphanumeric()
        && consists_of(
            text,
            &const { alphabet(b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-") },
        )
}

/// Returns whether the text is a DNS-1123 label of at most `max` bytes.
fn is_dns_label(text: &str, max: usize) -> bool {
    let bytes = text.as_bytes();
    let alnum = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    !text.is_empty()
        && text.len() <= max
        && bytes.first().is_some_and(alnum)
        && bytes.last().is_some_and(alnum)
        && consists_of(
            text,
            &const { alphabet(b"abcdefghijklmnopqrstuvwxyz0123456789-") },
        )
}

/// Returns whether all bytes are in the alphabet. Comparing ranges instead would mispredict a branch for every other
/// character of a random id.
fn consists_of(text: &str, alphabet: &[bool; 256]) -> bool {
    text.bytes().all(|byte| alphabet[usize::from(byte)])
}

const fn alphabet(mut bytes: &[u8]) -> [bool; 256] {
    let mut table = [false; 256];
    while let [first, rest @ ..] = bytes {
        table[*first as usize] = true;
        bytes = rest;
    }
    table
}

text_id!(
    /// Id of an agent, chosen by the operator: 1 to 128 letters, digits, `.`, `_` or `-`, beginning with a letter or
    /// digit.
    AgentId,
    "agent id",
    "1 to 128 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$",
    |t| is_word(t, 128)
);
text_id!(
    /// Name of a replica of an agent, up to 64 characters. Empty for an agent without replicas.
    ReplicaName,
    "replica name",
    "empty, or 1 to 64 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^([A-Za-z0-9][A-Za-z0-9._-]{0,63})?$",
    |t| t.is_empty() || is_word(t, 64)
);
text_id!(
    /// Name of a session: `{user}-{template}-{8 hexadecimal digits}`. It is a DNS-1123 label, which all runtimes
    /// accept as a name.
    SessionName,
    "session name",
    "1 to 63 lower-case letters, digits or `-`, beginning and ending with a letter or digit",
    "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$",
    |t| is_dns_label(t, 63)
);
text_id!(
    /// Id of a command.
    CommandId,
    "command id",
    "1 to 64 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$",
    |t| is_word(t, 64)
);
text_id!(
    /// Name of a rollout.
    RolloutName,
    "rollout name",
    "1 to 128 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$",
    |t| is_word(t, 128)
);
text_id!(
    /// Name of a template: 1 to 63 lower-case letters, digits, `.`, `_` or `-`.
    TemplateName,
    "template name",
    "1 to 63 lower-case letters, digits, `.`, `_` or `-`, beginning and ending with a letter or digit",
    "^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$",
    |t| is_word(t, 63) && !t.ends_with(['.', '_', '-']) && !t.bytes().any(|b| b.is_ascii_uppercase())
);
text_id!(
    /// Name of a secret: 1 to 64 letters, digits, `.`, `_` or `-`.
    SecretName,
    "secret name",
    "1 to 64 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$",
    |t| is_word(t, 64)
);
text_id!(
    /// Name of a home, unique for its user: 1 to 63 lower-case letters, digits, `.`, `_` or `-`. Names that the cluster
    /// chooses end with `~` and the id of the home.
    HomeName,
    "home name",
    "1 to 63 lower-case letters, digits, `.`, `_` or `-`, beginning and ending with a letter or digit",
    "^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?(~(0|[1-9][0-9]{0,19}))?$",
    |t| {
        let (base, id) = t.split_once('~').unwrap_or((t, "0"));
        TemplateName::new(base).is_ok() && id.parse::<u64>().is_ok_and(|number| number.to_string() == id)
    }
);
text_id!(
    /// Name of a user: 1 to 128 letters, digits, `.`, `_`, `@`, `+` or `-`, beginning with a letter or digit.
    UserName,
    "user name",
    "1 to 128 letters, digits, `.`, `_`, `@`, `+` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._@+-]{0,127}$",
    |t| {
        t.len() <= 128
            && t.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric)
            && t.bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'@' | b'+' | b'-'))
    }
);
text_id!(
    /// Name of an identity provider: 1 to 63 lower-case letters, digits or `-` (a DNS-1123 label).
    ProviderName,
    "provider name",
    "1 to 63 lower-case letters, digits or `-`, beginning and ending with a letter or digit",
    "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$",
    |t| is_dns_label(t, 63)
);
text_id!(
    /// Id of an API token; not a secret.
    TokenId,
    "token id",
    "1 to 64 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$",
    |t| is_word(t, 64)
);
text_id!(
    /// Name of a lease: 1 to 200 characters without spaces. Use `/` to group leases, for example `jobs/backup`;
    /// operators can reserve all names with a common prefix.
    LeaseName,
    "lease name",
    "1 to 200 printable characters without spaces",
    r"^[^\x00-\x20\x7f-\xa0]{1,200}$",
    |t| (1..=200).contains(&t.chars().count()) && t.chars().all(|c| !c.is_control() && !c.is_whitespace())
);
text_id!(
    /// Id of one attempt to acquire a lease. A repeated request with the same id keeps its position in the queue, or
    /// receives the lease if it was granted in the meantime.
    CandidateId,
    "candidate id",
    "1 to 64 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$",
    |t| is_word(t, 64)
);
text_id!(
    /// Id of a cluster, generated at its first start.
    ClusterId,
    "cluster id",
    "1 to 64 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$",
    |t| is_word(t, 64)
);
text_id!(
    /// Name of a snapshot, unique for its home: 1 to 63 letters, digits, `.`, `_` or `-`.
    SnapshotName,
    "snapshot name",
    "1 to 63 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$",
    |t| is_word(t, 63)
);
text_id!(
    /// Id of a save, which restic calls a snapshot id.
    SaveId,
    "save id",
    "64 hexadecimal digits in lower case",
    "^[0-9a-f]{64}$",
    |t| t.len() == 64 && consists_of(t, &const { alphabet(b"0123456789abcdef") })
);
text_id!(
    /// Id of a repository, and the name of its folder in a store: `HOME-FIRST-REVISION-CLUSTER`.
    RepositoryId,
    "repository id",
    "1 to 128 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$",
    |t| is_word(t, 128)
);
text_id!(
    /// Id of a store of homes, generated when a node first uses it.
    StoreId,
    "store id",
    "1 to 64 letters, digits, `.`, `_` or `-`, beginning with a letter or digit",
    "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$",
    |t| is_word(t, 64)
);
text_id!(
    /// SHA-256 of a file in a repository.
    FileHash,
    "hash of a repository file",
    "64 hexadecimal digits in lower case",
    "^[0-9a-f]{64}$",
    |t| SaveId::new(t).is_ok()
);
text_id!(
    /// Path of a file in a repository.
    FileName,
    "name of a repository file",
    "`config`, `keys/ID`, `index/ID`, `lists/ID`, `snapshots/ID` or `data/XX/ID`",
    "^(config|(keys|index|lists|snapshots|data/[0-9a-f]{2})/[0-9a-f]{64})$",
    |t| t == "config"
        || t.rsplit_once('/').is_some_and(|(folder, id)| {
            SaveId::new(id).is_ok()
                && (matches!(folder, "keys" | "index" | "lists" | "snapshots")
                    || folder.strip_prefix("data/") == id.get(..2))
        })
);

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }

        impl From<u64> for $name {
            fn from(value: u64) -> Self {
                Self(value)
            }
        }
    };
}

number_id!(
    /// Id of a node within its cluster: 1 or greater. The id of a removed node is never reused.
    NodeId
);
number_id!(
    /// Id of a user: the revision at which the user was created. Unlike the name, it is never reused.
    UserId
);
number_id!(
    /// Id of a session: the revision at which it was created. Unlike the name, it is never reused.
    SessionId
);
number_id!(
    /// Id of a home: the revision at which it was created, or the next number that no home has had. It is never reused.
    HomeId
);
number_id!(
    /// Number of a change of the cluster's state. Revisions only increase, also across restores, and stay below 2^53, so
    /// that JavaScript can represent them.
    Revision
);
number_id!(
    /// Fencing token of a lease: the revision at which the lease was granted, so each grant has a greater token than
    /// all earlier ones. A resource that remembers the greatest token can reject requests from former holders.
    FencingToken
);
number_id!(
    /// Epoch of an agent connection: the revision at which it was established. Reports from connections with an older
    /// epoch are rejected.
    Epoch
);

/// Id of one start of a session, written as `SESSION-REVISION`. It is never reused, and a later start has a greater id,
/// also if it belongs to another session or follows a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, derive_more::Display)]
#[display("{session}-{revision}")]
pub struct StartId {
    /// Revision of the entry that started the session. The program gets it as its fencing token.
    pub revision: Revision,
    /// Session that was started.
    pub session: SessionId,
}

impl StartId {
    /// Returns the id of the start of this session at this revision.
    pub const fn new(session: u64, revision: u64) -> Self {
        Self {
            revision: Revision(revision),
            session: SessionId(session),
        }
    }
}

impl FromStr for StartId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (session, revision) = text.split_once('-').unwrap_or((text, ""));
        Ok(Self {
            revision: revision.parse()?,
            session: session.parse()?,
        })
    }
}

impl Serialize for StartId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            (self.session, self.revision).serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for StartId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            let text = String::deserialize(deserializer)?;
            text.parse().map_err(de::Error::custom)
        } else {
            Deserialize::deserialize(deserializer).map(|(session, revision)| Self { revision, session })
        }
    }
}

impl HomeName {
    /// Returns the name that the cluster gives to a home. `base` is a name of a session, template or home.
    pub fn generated(base: &str, id: HomeId) -> Self {
        let base = base.split_once('~').map_or(base, |(base, _)| base);
        // No node could decode a record with an invalid name.
        Self::new(format!("{base}~{id}")).expect("those names are valid as names of homes")
    }

    /// Returns the id in a name that the cluster has chosen.
    pub fn id(&self) -> Option<HomeId> {
        self.0.split_once('~')?.1.parse().ok()
    }
}

impl From<&TemplateName> for HomeName {
    fn from(template: &TemplateName) -> Self {
        Self(template.0.clone())
    }
}

impl LeaseName {
    /// Returns the lease `agent/{id}`, which the leading replica of an agent holds.
    pub fn of_agent(agent: &AgentId) -> Self {
        Self(ArcStr::from(format!("agent/{agent}")))
    }

    /// Returns the lease `host/{id}`, under which the exclusive sessions of an agent run.
    pub fn of_host(agent: &AgentId) -> Self {
        Self(ArcStr::from(format!("host/{agent}")))
    }

    /// Returns ID if this is the lease `host/ID`.
    pub fn host(&self) -> Option<AgentId> {
        self.0.strip_prefix("host/").and_then(|id| AgentId::new(id).ok())
    }

    /// Returns NAME if this is a lease `user/NAME/...`. Only that user can hold these leases.
    pub fn user(&self) -> Option<&str> {
        Some(self.0.strip_prefix("user/")?.split_once('/')?.0)
    }

    /// Returns ID if this is the lease `agent/ID`.
    pub fn agent(&self) -> Option<AgentId> {
        self.0.strip_prefix("agent/").and_then(|id| AgentId::new(id).ok())
    }
}

/// An authenticated caller: a user or an agent.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display,
)]
pub enum Principal {
    /// Caller with the token of a user.
    #[display("user:{_0}")]
    User(UserName),
    /// Agent with its own token.
    #[display("agent:{_0}")]
    Agent(AgentId),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_names_are_dns_labels() {
        assert!(SessionName::new("alice-demo-0a1b2c3d").is_ok());
        for bad in ["", "-a", "a-", "A", "a_b", &"a".repeat(64)] {
            assert!(SessionName::new(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn error_of_an_invalid_id_contains_the_format() {
        let error = serde_json::from_str::<AgentId>("\"a b\"")
            .unwrap_err()
            .to_string();
        assert!(error.contains("agent id") && error.contains("letters"), "{error}");
    }

    #[test]
    fn lease_names_can_contain_slashes_and_unicode() {
        assert_eq!(
            LeaseName::new("agent/dev").unwrap().agent(),
            Some(AgentId::new("dev").unwrap())
        );
        assert!(LeaseName::new("ä/ö").is_ok());
        assert!(LeaseName::new("a b").is_err());
        assert!(LeaseName::new("x".repeat(201)).is_err());
    }
}
