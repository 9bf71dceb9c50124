//! Durations as text, in JSON and on the command line: `30s`, `5m`, `1h30m`, `250ms`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::problem::quoted;

/// A duration as text: numbers with the units `d`, `h`, `m`, `s` and `ms`, such as `1h30m`, `45s` or `250ms`.
/// Responses do not use `d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, example = "30m", pattern = "^(0|([0-9]{1,20}(d|h|m|s|ms))+)$"))]
pub struct HumanDuration(
    /// Length in milliseconds.
    pub u64,
);

const UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

impl HumanDuration {
    /// Returns the length in milliseconds.
    pub fn millis(self) -> u64 {
        self.0
    }

    /// Converts the value to a standard duration.
    pub fn duration(self) -> std::time::Duration {
        std::time::Duration::from_millis(self.0)
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return f.write_str("0s");
        }
        let mut rest = self.0;
        // Skips days, because Go's `time.ParseDuration`, which StreamSpace clients use, does not support them.
        for (unit, size) in &UNITS[1..] {
            if rest >= *size {
                write!(f, "{}{unit}", rest / size)?;
                rest %= size;
            }
        }
        Ok(())
    }
}

impl FromStr for HumanDuration {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "{} is not a duration; use a value such as 30s, 5m, 1h30m or 250ms",
                quoted(text)
            )
        };
        let mut rest = text.trim();
        if rest == "0" {
            return Ok(Self(0));
        }
        if rest.is_empty() {
            return Err(invalid());
        }
        let mut total: u64 = 0;
        while !rest.is_empty() {
            let digits = rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(invalid)?;
            let number: u64 = rest[..digits].parse().map_err(|_| invalid())?;
            rest = &rest[digits..];
            let letters = rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len());
            let size = UNITS
                .iter()
                .find(|(unit, _)| *unit == &rest[..letters])
                .ok_or_else(invalid)?
                .1;
            rest = &rest[letters..];
            total = number
                .checked_mul(size)
                .and_then(|n| total.checked_add(n))
                .ok_or_else(invalid)?;
        }
        Ok(Self(total))
    }
}

impl Serialize for HumanDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for HumanDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl de::Visitor<'_> for Visitor {
            type Value = HumanDuration;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a duration such as 30s, 5m or 1h30m")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<HumanDuration, E> {
                text.parse().map_err(E::custom)
            }
        }
        deserializer.deserialize_str(Visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip() {
        for (text, ms) in [
            ("30s", 30_000),
            ("1h30m", 5_400_000),
            ("250ms", 250),
            ("0s", 0),
            ("2m1s5ms", 121_005),
        ] {
            assert_eq!(text.parse::<HumanDuration>().unwrap(), HumanDuration(ms));
            assert_eq!(HumanDuration(ms).to_string(), text);
        }
        assert_eq!("2d".parse::<HumanDuration>().unwrap().to_string(), "48h");
    }

    #[test]
    fn parse_error_contains_an_example() {
        for text in [
            "",
            "5",
            "m",
            "5x",
            "-5s",
            "99999999999999999999h",
            "18446744073709551615h",
        ] {
            assert!(
                text.parse::<HumanDuration>().unwrap_err().contains("30s"),
                "{text:?}"
            );
        }
    }
}
