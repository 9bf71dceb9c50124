//! Quantities of CPU and memory in the notation of Kubernetes. Also reads the formats of StreamSpace agents (`64
//! cores`, `128GB`).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::problem::quoted;

/// Amount of CPU in cores, such as `2` or `1.5`, or in thousandths of a core, such as `500m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, example = "500m", pattern = "^[0-9]{1,20}([.][0-9]{0,9})? *(m|cores?)?$"))]
pub struct Cpu(
    /// Thousandths of a core.
    pub u64,
);

/// Amount of memory or disk space in bytes with an optional unit, such as `512Mi`, `2Gi` or `1500M`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, example = "512Mi", pattern = "^[0-9]{1,20}([.][0-9]{0,9})? *(B|k|[KMGT][Bi]?|[KMG]iB)?$"))]
pub struct Memory(
    /// Bytes.
    pub u64,
);

impl Memory {
    /// Returns a measured size, rounded up to whole mebibytes for people.
    pub fn rounded(bytes: u64) -> Self {
        Self(bytes.checked_next_multiple_of(1 << 20).unwrap_or(bytes))
    }
}

const MEMORY_UNITS: [(&str, u64); 18] = [
    ("", 1),
    ("B", 1),
    ("k", 1_000),
    ("K", 1_000),
    ("KB", 1_000),
    ("M", 1_000_000),
    ("MB", 1_000_000),
    ("G", 1_000_000_000),
    ("GB", 1_000_000_000),
    ("T", 1_000_000_000_000),
    ("TB", 1_000_000_000_000),
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
    ("Ti", 1 << 40),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
];

/// Parses a decimal number without rounding errors. Returns its value in thousandths, rounded up, and the text after
/// it: `12.5Gi` returns 12500 and `Gi`.
fn thousandths(text: &str) -> Option<(u128, &str)> {
    let end = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, rest) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    // Accepts as many digits as `Display` writes for `u64::MAX`. The product with the largest unit fits into 128 bits.
    if whole.is_empty() || whole.len() > 20 || fraction.len() > 9 || fraction.contains('.') {
        return None;
    }
    let mut value = whole.parse::<u128>().ok()? * 1000;
    let mut digits = format!("{fraction}000");
    let rest_of_fraction = digits.split_off(3);
    value += digits.parse::<u128>().ok()?;
    if rest_of_fraction.bytes().any(|b| b != b'0') {
        value += 1; // rounds up, so that nobody receives less than requested
    }
    Some((value, rest.trim()))
}

impl FromStr for Cpu {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (value, unit) = thousandths(text.trim())?;
            let milli = match unit {
                "" | "core" | "cores" => value,
                "m" => value.div_ceil(1000),
                _ => return None,
            };
            u64::try_from(milli).ok()
        };
        parse().map(Self).ok_or_else(|| {
            format!(
                "{} is not an amount of CPU; use a value such as 500m, 2 or 1.5",
                quoted(text)
            )
        })
    }
}

impl FromStr for Memory {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (value, unit) = thousandths(text.trim())?;
            let size = MEMORY_UNITS.iter().find(|(name, _)| *name == unit)?.1;
            u64::try_from((value * u128::from(size)).div_ceil(1000)).ok()
        };
        parse().map(Self).ok_or_else(|| {
            format!(
                "{} is not an amount of memory; use a value such as 512Mi, 2Gi or 1500M",
                quoted(text)
            )
        })
    }
}

impl fmt::Display for Cpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_multiple_of(1000) {
            write!(f, "{}", self.0 / 1000)
        } else {
            write!(f, "{}m", self.0)
        }
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, size) in [
            ("Ti", 1u64 << 40),
            ("Gi", 1 << 30),
            ("Mi", 1 << 20),
            ("Ki", 1 << 10),
        ] {
            if self.0 >= size && self.0.is_multiple_of(size) {
                return write!(f, "{}{unit}", self.0 / size);
            }
        }
        write!(f, "{}", self.0)
    }
}

macro_rules! quantity_serde {
    ($name:ident, $expecting:literal) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Visitor;
                impl de::Visitor<'_> for Visitor {
                    type Value = $name;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($expecting)
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        text.parse().map_err(E::custom)
                    }
                    fn visit_u64<E: de::Error>(self, n: u64) -> Result<$name, E> {
                        n.to_string().parse().map_err(E::custom)
                    }
                    fn visit_i64<E: de::Error>(self, n: i64) -> Result<$name, E> {
                        n.to_string().parse().map_err(E::custom)
                    }
                    fn visit_f64<E: de::Error>(self, n: f64) -> Result<$name, E> {
                        n.to_string().parse().map_err(E::custom)
                    }
                }
                deserializer.deserialize_any(Visitor)
            }
        }
    };
}

quantity_serde!(Cpu, "an amount of CPU such as 500m, 2 or 1.5");
quantity_serde!(Memory, "an amount of memory such as 512Mi or 2Gi");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kubernetes_and_streamspace_formats() {
        for (text, milli) in [
            ("500m", 500),
            ("2", 2000),
            ("1.5", 1500),
            ("64 cores", 64_000),
            ("64000m", 64_000),
            ("0.0001", 1),
        ] {
            assert_eq!(text.parse::<Cpu>().unwrap(), Cpu(milli), "{text}");
        }
        for (text, bytes) in [
            ("512Mi", 512 << 20),
            ("2Gi", 2 << 30),
            ("128GB", 128_000_000_000),
            ("1.5Gi", 3 << 29),
            ("100", 100),
        ] {
            assert_eq!(text.parse::<Memory>().unwrap(), Memory(bytes), "{text}");
        }
        assert_eq!(serde_json::from_str::<Cpu>("2").unwrap(), Cpu(2000));
        assert_eq!(Memory(3 << 29).to_string(), "1536Mi");
    }

    /// Regression: the largest amounts were written with more digits than the parser accepts. An agent that registered
    /// such a capacity made all lists of agents unreadable.
    #[test]
    fn large_amounts_round_trip() {
        for n in [
            u64::MAX,
            u64::MAX - 1,
            u64::MAX / 1000 * 1000,
            1_767_225_225_600_000_250,
        ] {
            assert_eq!(Cpu(n).to_string().parse(), Ok(Cpu(n)));
            assert_eq!(Memory(n).to_string().parse(), Ok(Memory(n)));
        }
        assert_eq!("1767225225600000.25".parse(), Ok(Cpu(1_767_225_225_600_000_250)));
    }

    /// Regression: errors quoted input of up to a megabyte and filled the logs.
    #[test]
    fn parse_errors_truncate_the_input() {
        let long = "9".repeat(1 << 20);
        assert!(long.parse::<Cpu>().unwrap_err().len() < 200);
        assert!(long.parse::<Memory>().unwrap_err().len() < 200);
        assert!(long.parse::<crate::duration::HumanDuration>().unwrap_err().len() < 200);
        assert!(long.parse::<crate::Time>().unwrap_err().len() < 600);
    }

    #[test]
    fn invalid_amounts_are_rejected() {
        for text in [
            "",
            "-1",
            "1e3",
            "NaN",
            "2 Gi Gi",
            "1.2.3",
            "99999999999999999999Ti",
        ] {
            assert!(text.parse::<Memory>().is_err(), "{text:?}");
            assert!(text.parse::<Cpu>().is_err(), "{text:?}");
        }
    }
}
