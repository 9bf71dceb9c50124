//! Checks that types can grow, and that the bytes of each feature level never change.

use regent_golden::Examples;
use regent_types::level::{FIRST_LEVEL, Since};
use serde::Deserialize;

use super::*;
use crate::level::LATEST_LEVEL;
use crate::store::changes::ChangeSet;
use crate::store::snapshot::Item;
use crate::{Manifest, Request};

#[test]
fn each_level_keeps_its_bytes() {
    fn add<T: Serialize + DeserializeOwned>(examples: &mut Examples, level: u32, name: &str) {
        let decode = |bytes: &[u8]| decode::<T>(bytes).unwrap();
        at_level(level, || {
            examples.add(name, |value| encode(level, value).ok(), decode);
        });
    }

    for level in FIRST_LEVEL..=LATEST_LEVEL {
        let mut examples = Examples::default();
        add::<Item>(&mut examples, level, "item of a snapshot");
        add::<ChangeSet>(&mut examples, level, "change set");
        add::<Manifest>(&mut examples, level, "manifest");
        add::<Request>(&mut examples, level, "request");
        examples.assert_golden(format!(
            "{}/tests/golden/level-{level}.txt",
            env!("CARGO_MANIFEST_DIR")
        ));
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Old {
    Unit,
    Newtype(OldRecord),
    Tuple(u32, u32),
    Struct { first: u32 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OldRecord {
    first: u32,
    last: u32,
}

/// [`Old`] in the next version.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum New {
    Unit(#[serde(with = "Since::<2>")] u32),
    Newtype(NewRecord),
    Tuple(u32, u32, #[serde(with = "Since::<2>")] u32),
    Struct {
        first: u32,
        #[serde(with = "Since::<2>")]
        added: u32,
    },
    #[serde(serialize_with = "Since::<2>::unit_variant")]
    AddedUnit,
    #[serde(serialize_with = "Since::<2>::variant")]
    Added(u32),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct NewRecord {
    first: u32,
    #[serde(with = "Since::<2>")]
    added: u32,
    last: u32,
}

/// Returns each kind of variant in both versions.
fn pairs(added: u32) -> [(Old, New); 4] {
    let (first, last) = (7, 8);
    [
        (Old::Unit, New::Unit(added)),
        (
            Old::Newtype(OldRecord { first, last }),
            New::Newtype(NewRecord { first, added, last }),
        ),
        (Old::Tuple(first, last), New::Tuple(first, last, added)),
        (Old::Struct { first }, New::Struct { first, added }),
    ]
}

#[test]
fn unset_field_takes_no_bytes_below_its_level() {
    for (old, new) in pairs(0) {
        let bytes = encode(1, &old).unwrap();
        let mut body = Vec::new();
        append(&mut body, 1, &new).unwrap();
        assert_eq!(body, bytes[1..]);
        assert_eq!(decode::<New>(&bytes).unwrap(), new);
    }
}

#[test]
fn additions_are_encoded_only_from_their_level_on() {
    let fields = pairs(9).map(|(_, new)| new);
    for new in fields.into_iter().chain([New::AddedUnit, New::Added(0)]) {
        let refused = encode(1, &new);
        assert!(matches!(refused, Err(CodecError::AboveLevel(1))), "{new:?}");
        let mut body = Vec::new();
        append(&mut body, 2, &new).unwrap();
        assert_eq!(read::<New>(2, &body).unwrap(), new);
    }
}

#[test]
fn json_has_all_fields_at_each_level() {
    let (_, new) = &pairs(9)[1];
    let json = serde_json::to_string(new).unwrap();
    assert_eq!(&serde_json::from_str::<New>(&json).unwrap(), new);
}

#[test]
fn damaged_bytes_and_later_levels_are_rejected() {
    let bytes = encode(1, &Old::Tuple(7, 8)).unwrap();
    assert!(matches!(decode::<Old>(&[]), Err(CodecError::Truncated)));
    assert!(decode::<Old>(&bytes[..bytes.len() - 1]).is_err());
    assert!(decode::<Old>(&[&bytes[..], &[0]].concat()).is_err());
    assert!(matches!(decode::<Old>(&[99, 0]), Err(CodecError::Level(_))));
}
