//! The parameter `search` of lists.

use serde::Deserialize;

/// Each record of a list is compared with the text. People type far less.
const MAX_BYTES: usize = 256;

/// The text that a record must contain. The case of ASCII letters does not matter, and a space matches an underscore, because pages
/// show `deploy_app` as "deploy app".
#[derive(Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Search(Vec<u8>);

impl TryFrom<String> for Search {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text.len() > MAX_BYTES {
            return Err(format!("must have at most {MAX_BYTES} bytes"));
        }
        Ok(Self(text.trim().bytes().map(fold).collect()))
    }
}

impl Search {
    /// Returns true if the search is empty, or one of the texts contains it.
    pub(crate) fn matches<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> bool {
        let is_wanted = |part: &[u8]| {
            part.iter()
                .zip(&self.0)
                .all(|(byte, wanted)| fold(*byte) == *wanted)
        };
        let contains = |text: &str| text.as_bytes().windows(self.0.len()).any(is_wanted);
        self.0.is_empty() || texts.into_iter().any(contains)
    }
}

fn fold(byte: u8) -> u8 {
    if byte == b'_' {
        b' '
    } else {
        byte.to_ascii_lowercase()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_ignores_case_and_underscores() {
        let texts = ["web-1", "deploy_app", "größe"];
        let search = |text: &str| Search::try_from(text.to_owned());
        assert!(search(&" ".repeat(MAX_BYTES + 1)).is_err());
        for found in ["", " ", "WEB", "deploy app", "y_a", " öß "] {
            assert!(search(found).unwrap().matches(texts), "{found:?}");
        }
        for missing in ["web 1", "deploy_apps", "1deploy"] {
            assert!(!search(missing).unwrap().matches(texts), "{missing:?}");
        }
    }
}
