//! A deserializer without input: it invents a value for whatever a type asks for.
//!
//! Options are set, collections have one element, and each type of integer has a value of its own. Enums have their first variant,
//! unless the caller has chosen another one for that place.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};

use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

/// Place in a value: the position of each enclosing field or element.
pub(crate) type Path = Vec<usize>;
/// Index of the variant at some places.
pub(crate) type Choices = BTreeMap<Path, usize>;

/// The types that a generated value contains.
#[derive(Default)]
pub(crate) struct Trace {
    pub(crate) enums: Vec<FoundEnum>,
    /// A line with the names of the fields for each struct.
    pub(crate) fields: BTreeSet<String>,
}

pub(crate) struct FoundEnum {
    pub(crate) path: Path,
    pub(crate) name: &'static str,
    /// Distinguishes enums with the same name.
    pub(crate) rust_type: &'static str,
    pub(crate) variants: &'static [&'static str],
}

/// Texts to try in turn, until a type accepts one: a name, a hash, and a file of a repository.
const TEXTS: [&str; 3] = [
    "a",
    "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
    "config",
];

/// Generates a value with the chosen variants.
pub(crate) fn generate<T: DeserializeOwned>(choices: &Choices) -> (T, Trace) {
    let mut texts = Choices::new();
    loop {
        let mut generator = Generator {
            choices,
            texts: &texts,
            path: Path::new(),
            variant: String::new(),
            values: 0,
            trace: Trace::default(),
        };
        match T::deserialize(&mut generator) {
            Ok(value) => return (value, generator.trace),
            Err(error) => {
                // An error leaves the path at its place.
                let path = generator.path;
                let text = texts.entry(path).or_default();
                *text += 1;
                assert!(
                    *text < TEXTS.len(),
                    "cannot generate {}: {error}",
                    type_name::<T>()
                );
            }
        }
    }
}

struct Generator<'a> {
    choices: &'a Choices,
    /// Index in [`TEXTS`] at the places that reject the first one.
    texts: &'a Choices,
    path: Path,
    /// Name of the variant that was chosen last, with that of its enum.
    variant: String,
    /// Counts requests for values. A field of a later feature level makes none.
    values: usize,
    trace: Trace,
}

impl Generator<'_> {
    fn child<'de, S: DeserializeSeed<'de>>(&mut self, position: usize, seed: S) -> Result<S::Value, Error> {
        self.path.push(position);
        let value = seed.deserialize(&mut *self)?;
        self.path.pop();
        Ok(value)
    }

    fn elements<'de, V: Visitor<'de>>(&mut self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.values += 1;
        visitor.visit_seq(&mut Elements::new(self, count))
    }

    fn fields<'de, V: Visitor<'de>>(
        &mut self,
        name: &str,
        fields: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.values += 1;
        let mut elements = Elements::new(self, fields.len());
        let value = visitor.visit_seq(&mut elements)?;
        let encoded: Vec<&str> = elements
            .encoded
            .iter()
            .map(|position| fields[*position])
            .collect();
        self.trace
            .fields
            .insert(format!("fields {name} {}", encoded.join(" ")));
        Ok(value)
    }
}

macro_rules! constants {
    ($($request:ident => $visit:ident($($value:expr)?),)*) => {$(
        fn $request<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.values += 1;
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Generator<'_> {
    type Error = Error;

    constants! {
        deserialize_bool => visit_bool(true),
        deserialize_u8 => visit_u8(8),
        deserialize_u16 => visit_u16(16),
        deserialize_u32 => visit_u32(32),
        deserialize_u64 => visit_u64(64),
        deserialize_u128 => visit_u128(128),
        deserialize_i32 => visit_i32(-32),
        deserialize_i64 => visit_i64(-64),
        deserialize_bytes => visit_bytes(b"b"),
        deserialize_byte_buf => visit_bytes(b"b"),
        deserialize_unit => visit_unit(),
    }

    serde::forward_to_deserialize_any! { i8 i16 f32 f64 char unit_struct identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(format!(
            "no format has {} so far",
            type_name::<V::Value>()
        )))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.values += 1;
        visitor.visit_str(TEXTS[self.texts.get(&self.path).map_or(0, |index| *index)])
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.elements(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.elements(count, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.elements(count, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.values += 1;
        visitor.visit_map(Elements::new(self, 1))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &str,
        fields: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(name, fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.values += 1;
        self.variant = format!(
            "{name}::{}",
            variants[self.choices.get(&self.path).map_or(0, |index| *index)]
        );
        self.trace.enums.push(FoundEnum {
            path: self.path.clone(),
            name,
            rust_type: type_name::<V::Value>(),
            variants,
        });
        visitor.visit_enum(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> EnumAccess<'de> for &mut Generator<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let index = self.choices.get(&self.path).map_or(0, |index| *index);
        let index = u32::try_from(index).map_err(Error::custom)?;
        Ok((seed.deserialize(U32Deserializer::new(index))?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Generator<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.child(0, seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.elements(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        let name = std::mem::take(&mut self.variant);
        self.fields(&name, fields, visitor)
    }
}

/// The fields of a struct, or the elements of a collection.
struct Elements<'a, 'b> {
    generator: &'a mut Generator<'b>,
    positions: std::ops::Range<usize>,
    /// Positions at which a value was requested.
    encoded: Vec<usize>,
}

impl<'a, 'b> Elements<'a, 'b> {
    fn new(generator: &'a mut Generator<'b>, count: usize) -> Self {
        Self {
            generator,
            positions: 0..count,
            encoded: Vec::new(),
        }
    }
}

impl<'de> SeqAccess<'de> for Elements<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(position) = self.positions.next() else {
            return Ok(None);
        };
        let before = self.generator.values;
        let value = self.generator.child(position, seed)?;
        if self.generator.values > before {
            self.encoded.push(position);
        }
        Ok(Some(value))
    }
}

impl<'de> MapAccess<'de> for Elements<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.generator.child(1, seed)
    }
}
