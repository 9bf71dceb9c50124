//! References to container images, in the grammar of Docker and Kubernetes: `[REGISTRY/]PATH[:TAG][@DIGEST]`.
//!
//! A reference becomes part of URLs of the Docker engine. A valid one has no empty, `.` or `..` segment and no character
//! with a meaning in a URL's path, so it cannot select another resource of the engine.

use std::net::Ipv6Addr;
use std::str::FromStr;

/// Maximum length of registry and path together, and of a digest.
const MAX_NAME_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;
const MIN_DIGEST_DIGITS: usize = 32;

/// A valid reference to a container image, such as `registry.example.org/team/app:1.2`.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{text}")]
pub struct ImageReference {
    text: String,
    registry: Option<String>,
    path: String,
    has_version: bool,
}

/// Error for a text that is not an image reference. Names the invalid part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be an image reference such as registry.example.org/team/app:1.2, but its {0}")]
pub struct InvalidImage(&'static str);

impl ImageReference {
    /// Returns the reference as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns host and port of the registry, or `None` for the default registry.
    pub fn registry(&self) -> Option<&str> {
        self.registry.as_deref()
    }

    /// Returns whether both may be in one repository. Ignores the registries, because one can have many names.
    pub fn shares_repository(&self, other: &Self) -> bool {
        self.path.trim_start_matches("library/") == other.path.trim_start_matches("library/")
    }

    /// Returns whether an engine may take it for the id of an image, or for the beginning of one.
    pub fn may_be_id(&self) -> bool {
        consists_of(self.text.trim_start_matches("sha256:"), |c| c.is_ascii_hexdigit())
    }

    /// Returns whether the reference has a tag or a digest.
    pub fn has_version(&self) -> bool {
        self.has_version
    }
}

impl FromStr for ImageReference {
    type Err = InvalidImage;

    fn from_str(text: &str) -> Result<Self, InvalidImage> {
        let (name, digest) = text.split_once('@').unzip();
        let name = name.unwrap_or(text);
        let (name, tag) = match name.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (name, None),
        };
        let (registry, path) = match name.split_once('/') {
            Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (Some(host), path),
            _ => (None, name),
        };
        let problem = if name.len() > MAX_NAME_BYTES {
            "name is longer than 255 characters"
        } else if !registry.is_none_or(is_registry) {
            "registry is not a host with an optional port"
        } else if !path.split('/').all(is_path_component) {
            "name is not made of lower-case letters and digits, separated by `/`, `.`, `_` or `-`"
        } else if !tag.is_none_or(is_tag) {
            "tag is not 1 to 128 letters, digits, `_`, `.` or `-`"
        } else if !digest.is_none_or(is_digest) {
            "digest is not an algorithm and a hexadecimal hash, separated by `:`"
        } else {
            return Ok(Self {
                text: text.to_owned(),
                registry: registry.map(str::to_owned),
                path: path.to_owned(),
                has_version: tag.or(digest).is_some(),
            });
        };
        Err(InvalidImage(problem))
    }
}

fn is_registry(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if consists_of(port, |c| c.is_ascii_digit()) => host,
        _ => text,
    };
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.split('.').all(|label| {
            consists_of(label, |c| c.is_ascii_alphanumeric() || c == '-') && label.trim_matches('-') == label
        }),
    }
}

fn is_path_component(text: &str) -> bool {
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |part: &str| matches!(part, "." | "_" | "__") || part.chars().all(|c| c == '-');
    text.starts_with(is_word) && text.ends_with(is_word) && text.split(is_word).all(is_separator)
}

fn is_tag(text: &str) -> bool {
    text.len() <= MAX_TAG_BYTES
        && !text.starts_with(['.', '-'])
        && consists_of(text, |c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

fn is_digest(text: &str) -> bool {
    let (algorithm, hash) = text.split_once(':').unwrap_or_default();
    let is_word = |word| consists_of(word, |c| c.is_ascii_alphanumeric());
    text.len() <= MAX_NAME_BYTES
        && algorithm.split(['+', '.', '_', '-']).all(is_word)
        && hash.len() >= MIN_DIGEST_DIGITS
        && consists_of(hash, |c| c.is_ascii_hexdigit())
}

fn consists_of(text: &str, is_allowed: fn(char) -> bool) -> bool {
    !text.is_empty() && text.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_is_split_into_its_parts() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        for (text, registry, has_version) in [
            ("nginx", None, false),
            ("library/nginx:1.27-Alpine_3", None, true),
            ("a__b/c--d.e_f", None, false),
            ("localhost/a", Some("localhost"), false),
            ("localhost:5000", None, true),
            ("host:5000/a", Some("host:5000"), false),
            ("[::1]:5000/a:1", Some("[::1]:5000"), true),
            ("Registry.example.org/a/b", Some("Registry.example.org"), false),
            (&format!("a@{digest}"), None, true),
            (&format!("10.0.0.1/a:1@{digest}"), Some("10.0.0.1"), true),
            // The id of an image.
            (&digest, None, true),
        ] {
            let image: ImageReference = text.parse().unwrap();
            let parts = (image.as_str(), image.registry(), image.has_version());
            assert_eq!(parts, (text, registry, has_version));
        }
    }

    #[test]
    fn error_names_the_invalid_part() {
        let (long_name, long_tag) = ("a".repeat(256), format!("a:{}", "b".repeat(129)));
        for (part, texts) in [
            (
                "registry",
                &[
                    "../containers/c/json",
                    "./a",
                    "a?b.c/d",
                    "-a.b/c",
                    "a:b/c",
                    "[a]:1/b",
                ][..],
            ),
            (
                "name",
                &[
                    "",
                    "/a",
                    "a/",
                    "a//b",
                    "a/../b",
                    "a/%2e%2e/b",
                    "a?b",
                    "a#",
                    "a b",
                    "a\n",
                ],
            ),
            ("name", &["Nginx", "é", "a..b", "a___b", "-a", ":1", &long_name]),
            ("tag", &["a:", "a:.b", "a:b?c", "a:b#", &long_tag]),
            ("digest", &["a@", "a@sha256:00", "a@b@c", "a@../../info"]),
        ] {
            for text in texts {
                let error = text.parse::<ImageReference>().unwrap_err();
                assert!(error.0.starts_with(part), "{text:?}: {error}");
            }
        }
    }
}
