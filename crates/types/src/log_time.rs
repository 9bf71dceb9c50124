//! Times of log lines.

use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::problem::quoted;

/// Time of a log line: RFC 3339 in UTC with nanoseconds, such as `2026-01-31T08:15:00.123456789Z`.
///
/// All times have the same length. They are therefore ordered like their text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{}", self.as_str())]
pub struct LogTime([u8; Self::LENGTH]);

impl LogTime {
    /// Length of the text in bytes.
    pub const LENGTH: usize = 30;

    /// Returns the time for a number of nanoseconds since the Unix epoch. Times outside of the years 0 to 9999 become the
    /// latest time.
    pub fn from_unix_ns(ns: i128) -> Self {
        let timestamp = jiff::Timestamp::from_nanosecond(ns).unwrap_or(jiff::Timestamp::MAX);
        Self::of(timestamp)
    }

    /// Returns the time of this machine's clock.
    pub fn now() -> Self {
        Self::of(jiff::Timestamp::now())
    }

    fn of(timestamp: jiff::Timestamp) -> Self {
        let text = format!("{timestamp:.9}");
        Self(
            text.as_bytes()
                .try_into()
                .unwrap_or(*b"9999-12-30T22:00:00.999999999Z"),
        )
    }

    /// Returns the time at the start of a log line, or `None` if the line has none.
    pub fn of_line(line: &[u8]) -> Option<Self> {
        let time: [u8; Self::LENGTH] = *line.first_chunk()?;
        let is_time =
            time[10] == b'T' && time[19] == b'.' && time[29] == b'Z' && line.get(Self::LENGTH) == Some(&b' ');
        is_time.then_some(Self(time))
    }

    /// Returns the text.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Returns the nanoseconds since the Unix epoch.
    pub fn unix_ns(&self) -> i128 {
        self.as_str().parse().map_or(0, jiff::Timestamp::as_nanosecond)
    }

    /// Returns the seconds since the Unix epoch, rounded down.
    pub fn unix_seconds(&self) -> i64 {
        self.as_str()
            .parse::<jiff::Timestamp>()
            .map_or(0, jiff::Timestamp::as_second)
    }
}

impl FromStr for LogTime {
    type Err = String;

    /// Parses any time in RFC 3339.
    fn from_str(text: &str) -> Result<Self, String> {
        let time = text.parse::<jiff::Timestamp>();
        time.map(Self::of)
            .map_err(|_| format!("{} is not an RFC 3339 time", quoted(text)))
    }
}

impl Serialize for LogTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for LogTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_times_have_nanoseconds_and_are_ordered() {
        let time: LogTime = "2026-01-31T09:15:00.5+01:00".parse().unwrap();
        assert_eq!(time.to_string(), "2026-01-31T08:15:00.500000000Z");
        assert_eq!(
            LogTime::from_unix_ns(i128::from(time.unix_seconds()) * 1_000_000_000 + 500_000_000),
            time
        );
        assert!(LogTime::from_unix_ns(1) > LogTime::from_unix_ns(0));
        assert_eq!(LogTime::of_line(format!("{time} text").as_bytes()), Some(time));
        for line in ["", "text", "2026-01-31T08:15:00.500000000Z"] {
            assert_eq!(LogTime::of_line(line.as_bytes()), None, "{line:?}");
        }
        assert!("yesterday".parse::<LogTime>().is_err());
        assert_eq!(LogTime::from_unix_ns(i128::MAX).as_str().len(), LogTime::LENGTH);
    }
}
