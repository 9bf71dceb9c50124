//! Tags of a session, packed into one text.
//!
//! A vector of strings would need an allocation for each tag, and more memory for these than for the tags themselves.

use std::fmt;

use arcstr::ArcStr;
use serde::de::{DeserializeSeed, SeqAccess, Visitor};
use serde::ser::SerializeSeq as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bits of a length in one character. The next bit says whether more characters follow, so all characters are ASCII.
const LENGTH_BITS: u32 = 6;
const MORE: u8 = 1 << LENGTH_BITS;
/// Initial size of the buffer in which tags are packed. Most tags fit without a reallocation.
const INITIAL_BYTES: usize = 512;

/// Tags of a session, in order. Encoded like a vector of strings. Cheap to clone.
///
/// Each tag follows its length in bytes. The length is in ASCII characters of six bits each, lowest bits first.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Tags(ArcStr);

impl Tags {
    /// Returns the tags.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let mut rest: &str = &self.0;
        std::iter::from_fn(move || {
            let mut length = 0;
            for (digit, byte) in (0..).zip(rest.bytes()) {
                length |= usize::from(byte & (MORE - 1)) << (digit * LENGTH_BITS);
                if byte & MORE == 0 {
                    let (tag, after) = rest[digit as usize + 1..].split_at(length);
                    rest = after;
                    return Some(tag);
                }
            }
            None
        })
    }

    /// Returns their size in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Returns true if `tag` is one of the tags.
    pub fn contains(&self, tag: &str) -> bool {
        self.iter().any(|own| own == tag)
    }

    /// Returns the tags as strings.
    pub fn to_vec(&self) -> Vec<String> {
        self.iter().map(str::to_owned).collect()
    }
}

/// Appends a tag to the packed text.
fn push(packed: &mut String, tag: &str) {
    let mut length = tag.len();
    loop {
        #[allow(clippy::cast_possible_truncation)] // masked
        let digit = length as u8 & (MORE - 1);
        length >>= LENGTH_BITS;
        if length == 0 {
            packed.push(char::from(digit));
            break;
        }
        packed.push(char::from(digit | MORE));
    }
    packed.push_str(tag);
}

impl<T: AsRef<str>> FromIterator<T> for Tags {
    fn from_iter<I: IntoIterator<Item = T>>(tags: I) -> Self {
        let mut packed = String::with_capacity(INITIAL_BYTES);
        for tag in tags {
            push(&mut packed, tag.as_ref());
        }
        Self(packed.into())
    }
}

impl<const N: usize> From<[String; N]> for Tags {
    fn from(tags: [String; N]) -> Self {
        tags.iter().collect()
    }
}

impl From<Vec<String>> for Tags {
    fn from(tags: Vec<String>) -> Self {
        tags.iter().collect()
    }
}

impl fmt::Debug for Tags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl Serialize for Tags {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut tags = serializer.serialize_seq(Some(self.iter().count()))?;
        for tag in self.iter() {
            tags.serialize_element(tag)?;
        }
        tags.end()
    }
}

impl<'de> Deserialize<'de> for Tags {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(TagsVisitor)
    }
}

struct TagsVisitor;

impl<'de> Visitor<'de> for TagsVisitor {
    type Value = Tags;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence of tags")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut tags: A) -> Result<Tags, A::Error> {
        let mut packed = String::with_capacity(INITIAL_BYTES);
        while tags.next_element_seed(Push(&mut packed))?.is_some() {}
        Ok(Tags(packed.into()))
    }
}

/// Decodes one tag into the packed text, without a string of its own.
struct Push<'a>(&'a mut String);

impl<'de> DeserializeSeed<'de> for Push<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Push<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a tag")
    }

    fn visit_str<E: serde::de::Error>(self, tag: &str) -> Result<(), E> {
        push(self.0, tag);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::codec;

    #[test]
    fn tags_are_encoded_like_a_vector_of_strings() {
        for lengths in [&[][..], &[0], &[1, 63, 64], &[4_095, 4_096, 300_000, 0, 2]] {
            let strings: Vec<String> = lengths.iter().map(|length| "ä".repeat(*length)).collect();
            let tags = Tags::from(strings.clone());
            assert_eq!(tags.to_vec(), strings);
            let (mut packed, mut plain) = (Vec::new(), Vec::new());
            codec::append(&mut packed, 1, &tags).unwrap();
            codec::append(&mut plain, 1, &strings).unwrap();
            assert_eq!(packed, plain);
            assert_eq!(codec::read::<Tags>(1, &plain).unwrap(), tags);
        }
    }

    #[test]
    fn contains_compares_whole_tags() {
        let tags: Tags = ["ab", "c"].into_iter().collect();
        assert!(tags.contains("ab") && tags.contains("c"));
        assert!(!tags.contains("a") && !tags.contains("") && !tags.contains("abc"));
    }
}
