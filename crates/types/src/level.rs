//! Lets stored types gain fields and variants without breaking the nodes of an older version.
//!
//! Stored data is positional, so an older program cannot skip a field that it does not know. Therefore everything is encoded at
//! a *feature level* that all members of the cluster support, and each addition names the level that introduces it:
//!
//! ```text
//! struct Session {
//!     #[serde(default, with = "Since::<2>")]
//!     priority: u32,
//! }
//!
//! enum Exit {
//!     #[serde(serialize_with = "Since::<2>::unit_variant")]
//!     Evicted,
//!     #[serde(serialize_with = "Since::<2>::variant")]
//!     Preempted(SessionName),
//! }
//! ```
//!
//! Below its level, such a field takes no bytes and decodes as its default. Encoding another value fails, and so does encoding
//! such a variant. So the encoder is the check: no list of new fields exists that could be incomplete. JSON has names, and is not
//! affected.

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

/// Feature level of a new cluster.
pub const FIRST_LEVEL: u32 = 1;

thread_local! {
    /// Level at which this thread encodes and decodes. Serde has no other way to pass it to a field.
    static LEVEL: Cell<u32> = const { Cell::new(FIRST_LEVEL) };
}

/// Runs code that encodes or decodes at a feature level. Other code uses [`FIRST_LEVEL`].
pub fn at_level<T>(level: u32, work: impl FnOnce() -> T) -> T {
    /// Restores the previous level, also after a panic.
    struct Restore(u32);

    impl Drop for Restore {
        fn drop(&mut self) {
            LEVEL.set(self.0);
        }
    }

    let _restore = Restore(LEVEL.replace(level));
    work()
}

/// Marks a field or variant that exists from feature level `N` on.
#[derive(Debug, Clone, Copy)]
pub struct Since<const N: u32>;

impl<const N: u32> Since<N> {
    /// Encodes a field. Fails below the level, unless the field has its default.
    pub fn serialize<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        if !Self::exists(serializer.is_human_readable()) && *value == T::default() {
            return serializer.serialize_unit();
        }
        Self::variant(value, serializer)
    }

    /// Decodes a field. Below the level, reads nothing and returns the default.
    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if Self::exists(deserializer.is_human_readable()) {
            T::deserialize(deserializer)
        } else {
            Ok(T::default())
        }
    }

    /// Encodes a variant with one value. Fails below the level.
    pub fn variant<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        if Self::exists(serializer.is_human_readable()) {
            value.serialize(serializer)
        } else {
            Err(ser::Error::custom(format_args!(
                "a value needs feature level {N}"
            )))
        }
    }

    /// Encodes a variant without a value. Fails below the level.
    pub fn unit_variant<S: Serializer>(serializer: S) -> Result<S::Ok, S::Error> {
        Self::variant(&(), serializer)
    }

    fn exists(is_json: bool) -> bool {
        is_json || LEVEL.get() >= N
    }
}
