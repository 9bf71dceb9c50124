//! Gives the scalars of a YAML document the types that a manifest requires. Without a type, YAML reads the argument `1.10` as a
//! number.
//!
//! The document is read twice: with the types of YAML, and with each scalar as its text. The deserializer of its type then walks
//! through the first version, and takes a value from the second wherever it asks for text.
//!
//! Invariant: no key or value is dropped or rejected here, because the node may know more of them than this program.

use std::fmt;

use serde::de::value::{MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, MapAccess, SeqAccess, Visitor,
};
use serde::{Deserialize, Deserializer};
use serde_json::{Error, Map, Value};

use crate::input;

/// Returns a parsed document again, with the scalars of YAML as they are written. Rejects a repeated key.
pub(super) fn texts(text: &str, parsed: &Value) -> anyhow::Result<Value> {
    let seed = AsTexts {
        parsed,
        is_yaml: !input::is_json(text),
    };
    if seed.is_yaml {
        serde_saphyr::with_deserializer_from_str(text, |from| seed.deserialize(from))
            .map_err(|error| input::yaml_error(&error))
    } else {
        Ok(seed.deserialize(&mut serde_json::Deserializer::from_str(text))?)
    }
}

/// Corrects the types in a manifest to those of `T`. `texts` is its part of the result of [`texts`].
pub(super) fn retype<T: DeserializeOwned>(manifest: &mut Value, texts: &Value) {
    // An invalid value ends the walk. The node, or the next deserializer, then reports it.
    let _ = T::deserialize(Retype {
        value: manifest,
        texts,
    });
}

/// Reads a value whose structure is known from an earlier pass.
#[derive(Clone, Copy)]
struct AsTexts<'a> {
    parsed: &'a Value,
    is_yaml: bool,
}

impl<'de> DeserializeSeed<'de> for AsTexts<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        match self.parsed {
            Value::Object(_) => from.deserialize_map(self),
            Value::Array(_) => from.deserialize_seq(self),
            Value::Bool(_) | Value::Number(_) | Value::String(_) if self.is_yaml => {
                String::deserialize(from).map(Value::String)
            }
            _ => Value::deserialize(from),
        }
    }
}

impl<'de> Visitor<'de> for AsTexts<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the same kind of value for each use of a key")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if object.contains_key(&key) {
                return Err(A::Error::custom(format!("duplicate key `{key}`")));
            }
            let parsed = &self.parsed[&key];
            object.insert(key, entries.next_value_seed(Self { parsed, ..self })?);
        }
        Ok(Value::Object(object))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        loop {
            let parsed = &self.parsed[items.len()];
            match entries.next_element_seed(Self { parsed, ..self })? {
                Some(item) => items.push(item),
                None => return Ok(Value::Array(items)),
            }
        }
    }
}

/// A value that takes the type for which it is asked.
struct Retype<'a> {
    value: &'a mut Value,
    texts: &'a Value,
}

impl Retype<'_> {
    /// Removes the quotes around a number or a boolean.
    fn unquoted(self) -> Self {
        let parsed = self.value.as_str().and_then(|text| text.parse::<Value>().ok());
        if let Some(scalar @ (Value::Number(_) | Value::Bool(_))) = parsed {
            *self.value = scalar;
        }
        self
    }
}

impl<'de> Deserializer<'de> for Retype<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Self { value, texts } = self;
        match value {
            Value::Object(object) => {
                let fields = object.iter_mut().filter(|(_, value)| !value.is_null());
                let fields = fields.map(move |(name, value)| {
                    let texts = &texts[name];
                    (name.clone(), Retype { value, texts })
                });
                MapDeserializer::<_, Error>::new(fields).deserialize_any(visitor)
            }
            Value::Array(items) => {
                let items = items.iter_mut().enumerate().map(move |(n, value)| {
                    let texts = &texts[n];
                    Retype { value, texts }
                });
                SeqDeserializer::<_, Error>::new(items).deserialize_any(visitor)
            }
            scalar => scalar.clone().deserialize_any(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.value.clone_from(self.texts);
        self.deserialize_any(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.unquoted().deserialize_any(visitor)
    }

    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.unquoted().deserialize_any(visitor)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.unquoted().deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    /// Pretends to be the first variant, so that the walk continues after a value of a newer version.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.value.clone_from(self.texts);
        let first = variants.first().copied().unwrap_or_default();
        visitor.visit_enum(StrDeserializer::<Error>::new(first))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u64 u128 f32 f64 char bytes byte_buf unit unit_struct seq tuple tuple_struct map struct
        identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Retype<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
