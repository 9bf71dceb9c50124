//! JSON that Regent checks once and then only carries: payloads, results and the metadata of agents.
//!
//! It stays text, because parsed JSON can take 30 times the memory, and loses the order of keys and the digits of large numbers.
//! `RawValue` of `serde_json` would do the same; `Cargo.toml` says why that feature is off.

use std::borrow::Cow;
use std::io;
use std::ops::Range;

use serde::de::IgnoredAny;
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_json::ser::Formatter;

/// Maximum nesting. The text is embedded in lists, events and frames, and most decoders, including Regent's, reject more than 127
/// levels in total.
pub const MAX_DEPTH: usize = 100;

/// JSON text that has passed [`check`]. Only [`to_string`] can serialize it. An empty text is `null`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JsonText<'a>(pub Cow<'a, str>);

impl<'a> JsonText<'a> {
    /// Borrows a text.
    pub fn of(text: &'a str) -> Self {
        Self(Cow::Borrowed(text))
    }
}

impl Serialize for JsonText<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = if self.0.is_empty() { "null" } else { &self.0 };
        serializer.serialize_bytes(text.as_bytes())
    }
}

/// Copies the bytes of a [`JsonText`]. No other type of the API is serialized as bytes.
struct Verbatim;

impl Formatter for Verbatim {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, value: &[u8]) -> io::Result<()> {
        writer.write_all(value)
    }
}

/// Serializes a value that may contain [`JsonText`].
pub fn to_string(value: &impl Serialize) -> serde_json::Result<String> {
    // Fits most records.
    let mut text = Vec::with_capacity(1_024);
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut text, Verbatim))?;
    String::from_utf8(text).map_err(serde::ser::Error::custom)
}

/// Fails unless the text is JSON that every client can decode. The error continues a sentence such as "the result".
pub fn check(text: &str, max_bytes: usize) -> Result<(), String> {
    if text.len() > max_bytes {
        return Err(format!(
            "has {} bytes of JSON; the maximum is {max_bytes}",
            text.len()
        ));
    }
    if depth(text) > MAX_DEPTH {
        return Err(format!("has more than {MAX_DEPTH} levels of nesting"));
    }
    // Unlike `IgnoredAny`, this refuses half surrogate pairs, and numbers that are too large for a float.
    match serde_json::from_str::<Value>(text) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("is not JSON: {error}")),
    }
}

/// Counts in the text, because a parsed object lacks the earlier values of a repeated key.
fn depth(text: &str) -> usize {
    let (mut level, mut deepest) = (0_usize, 0);
    let mut is_in_string = false;
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'[' | b'{' if !is_in_string => {
                level += 1;
                deepest = deepest.max(level);
            }
            b']' | b'}' if !is_in_string => level = level.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

/// Returns the keys of an object, each with the position of its value. Ends at the first thing that is not such a pair.
pub fn members(object: &str) -> impl Iterator<Item = (String, Range<usize>)> {
    let mut position = 0;
    let mut separator = '{';
    std::iter::from_fn(move || {
        let (key, after_key) = value_after::<String>(object, position, separator)?;
        let (IgnoredAny, value) = value_after(object, after_key.end, ':')?;
        position = value.end;
        separator = ',';
        Some((key, value))
    })
}

/// Returns the text of each element of an array. Stops at invalid JSON.
pub fn elements(array: &str) -> impl Iterator<Item = &str> {
    let mut position = 0;
    let mut separator = '[';
    std::iter::from_fn(move || {
        let (IgnoredAny, value) = value_after(array, position, separator)?;
        position = value.end;
        separator = ',';
        Some(&array[value])
    })
}

/// Parses the value that follows `separator` at `position`, and returns it with its position.
fn value_after<T: serde::de::DeserializeOwned>(
    text: &str,
    position: usize,
    separator: char,
) -> Option<(T, Range<usize>)> {
    let rest = text[position..]
        .trim_ascii_start()
        .strip_prefix(separator)?
        .trim_ascii_start();
    let mut values = serde_json::Deserializer::from_str(rest).into_iter();
    let value = values.next()?.ok()?;
    let start = text.len() - rest.len();
    Some((value, start..start + values.byte_offset()))
}

/// Returns the text of a member of an object. Of repeated keys, the last one counts, as in `serde_json`.
pub fn member<'a>(object: &'a str, key: &str) -> Option<&'a str> {
    let (_, value) = members(object).filter(|(found, _)| found == key).last()?;
    Some(&object[value])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_keep_their_text() {
        let object = " {\n\"a\" : [ 1.50, \"}\\\"\" ] ,\"\\u0062\":1e2,\"c\":null, \"c\":{}}";
        let found: Vec<_> = members(object)
            .map(|(key, value)| (key, &object[value]))
            .collect();
        let expected = [
            ("a", "[ 1.50, \"}\\\"\" ]"),
            ("b", "1e2"),
            ("c", "null"),
            ("c", "{}"),
        ];
        assert_eq!(found, expected.map(|(key, text)| (key.to_owned(), text)));
        assert_eq!(member(object, "c"), Some("{}"));
        for other in ["", "[1]", "{}", "{\"a\"", "{\"a\":", "\"a\":1"] {
            assert_eq!(members(other).count(), 0, "{other}");
        }
    }

    #[test]
    fn elements_keep_their_text() {
        let found: Vec<_> = elements(r#" [ 1.50 ,{"a": "]"},[]]"#).collect();
        assert_eq!(found, ["1.50", r#"{"a": "]"}"#, "[]"]);
        assert_eq!(elements("[ ]").count(), 0);
    }

    #[test]
    fn text_is_written_as_it_is() {
        let text = r#"{"z": 12345678901234567890123, "a": "\u00e4"}"#;
        let written = to_string(&(JsonText::of(text), JsonText::default(), text.len())).unwrap();
        assert_eq!(written, format!("[{text},null,{}]", text.len()));
    }

    /// One such payload would make the lists of all commands unreadable.
    #[test]
    fn text_that_clients_cannot_decode_is_refused() {
        let nested = |levels: usize| "[".repeat(levels) + &"]".repeat(levels);
        assert_eq!(check(&nested(MAX_DEPTH), 1_000), Ok(()));
        assert_eq!(check(&format!(r#""\"{}""#, nested(200)), 1_000), Ok(()));
        let hidden = format!(r#"{{"a":{},"a":1}}"#, nested(MAX_DEPTH));
        for bad in [
            &nested(MAX_DEPTH + 1),
            &hidden,
            "1e999",
            r#""\ud800""#,
            "1 2",
            &"1".repeat(1_001),
        ] {
            assert!(check(bad, 1_000).is_err(), "{bad}");
        }
    }
}
