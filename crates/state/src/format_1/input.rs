//! Reads values of format 1 one after the other.

use std::collections::BTreeMap;
use std::sync::Arc;

use bincode::Options as _;
use regent_types::level::{FIRST_LEVEL, at_level};
use serde::de::{DeserializeOwned, Error as _};

use crate::store::codec::{CodecError, MAX_ENCODED};

/// A type that format 1 encodes differently than level 1.
pub(super) trait Former: Sized {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError>;
}

/// The bytes that are not read yet.
pub(super) struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Reads a value that is encoded as at level 1.
    pub(super) fn same<T: DeserializeOwned>(&mut self) -> Result<T, CodecError> {
        let options = bincode::DefaultOptions::new().with_limit(MAX_ENCODED);
        at_level(FIRST_LEVEL, || options.deserialize_from(&mut self.0)).map_err(CodecError::Decode)
    }

    /// Reads a value that is encoded differently.
    pub(super) fn former<T: Former>(&mut self) -> Result<T, CodecError> {
        T::read(self)
    }

    /// Reads the position of a variant in its enum.
    pub(super) fn variant(&mut self) -> Result<u32, CodecError> {
        self.same()
    }

    /// Reads the list of optional fields that ends most structs, and passes the struct on. No build has defined such a field.
    pub(super) fn end<T>(&mut self, value: T) -> Result<T, CodecError> {
        match self.same::<u32>()? {
            0 => Ok(value),
            count => Err(unknown("number of optional fields", count)),
        }
    }

    /// Fails if bytes are left.
    pub(super) fn finish(self) -> Result<(), CodecError> {
        if self.0.is_empty() {
            return Ok(());
        }
        Err(CodecError::Decode(bincode::Error::custom(
            "bytes follow the value",
        )))
    }
}

/// Returns the error for a number that format 1 does not define.
pub(super) fn unknown(what: &str, number: u32) -> CodecError {
    CodecError::Decode(bincode::Error::custom(format!("unknown {what}: {number}")))
}

impl<T: Former> Former for Option<T> {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let is_some: bool = input.same()?;
        is_some.then(|| input.former()).transpose()
    }
}

impl<T: Former> Former for Arc<T> {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        input.former().map(Self::new)
    }
}

impl<T: Former> Former for Box<T> {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        input.former().map(Self::new)
    }
}

impl<T: Former> Former for Vec<T> {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        (0..input.same::<u64>()?).map(|_| input.former()).collect()
    }
}

impl<K: DeserializeOwned + Ord, V: Former> Former for BTreeMap<K, V> {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        (0..input.same::<u64>()?)
            .map(|_| Ok((input.same()?, input.former()?)))
            .collect()
    }
}
