//! Converts names to valid DNS labels for Docker and Kubernetes.
//!
//! User and volume names may contain characters that Docker and Kubernetes reject, which broke resources in
//! the predecessor system. Changed names end with a 64-bit hash, so different names stay different.

use sha2::{Digest, Sha256};

/// Maximum length of a DNS label (RFC 1123).
pub const MAX_LABEL: usize = 63;

/// Number of hexadecimal digits of the hash in a changed name.
const HASH_DIGITS: usize = 16;

/// Converts a text to a DNS label of at most `max` bytes. Returns valid labels unchanged. Otherwise keeps the
/// valid characters and appends a hash. `max` must be at least 24.
pub fn dns_label(text: &str, max: usize) -> String {
    let is_valid = text.len() <= max
        && text.starts_with(|first: char| first.is_ascii_lowercase() || first.is_ascii_digit())
        && !text.ends_with('-')
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    if is_valid {
        return text.to_owned();
    }
    let name: String = text
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() {
                c.to_ascii_lowercase()
            } else {
                '-'
            }
        })
        .take(max - HASH_DIGITS - 1)
        .collect();
    let mut name = name.trim_matches('-').to_owned();
    if !name.is_empty() {
        name.push('-');
    }
    let hash = Sha256::digest(text.as_bytes());
    name + &hex::encode(&hash[..HASH_DIGITS / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_names_get_distinct_labels_fault_17() {
        let long = "x".repeat(64);
        let odd = [
            "", "-", "a-", "-a", "A", "a.b", "a_b", "a@b", "Ä", &long, "a b", "A.", "_",
        ];
        let mut names: Vec<String> = odd.iter().map(|text| dns_label(text, MAX_LABEL)).collect();
        for name in &names {
            assert!(
                name.len() <= MAX_LABEL && *name == dns_label(name, MAX_LABEL),
                "{name:?}"
            );
        }
        names.sort();
        names.dedup();
        assert_eq!(names.len(), odd.len(), "two texts got the same label");
        assert_eq!(dns_label("alice-demo-1", MAX_LABEL), "alice-demo-1");
        assert_eq!(dns_label(&"x".repeat(63), MAX_LABEL), "x".repeat(63));
    }
}
