//! Optional fields, by which records and operations grow.
//!
//! The encoding is positional, so a stored struct cannot get a field. A struct that ends with optional fields can: they are
//! encoded as a list of those that are set. A field that is not set takes no bytes, so all versions encode the record
//! equally and their digests agree.

/// Declares a struct of optional fields. Each line is `name: Type = FEATURE_LEVEL,`. Fields are only appended.
///
/// A field may be set only once the cluster has reached its level, because older versions cannot decode it. The struct's
/// `level` returns the highest level of the fields that are set.
macro_rules! optional_fields {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty = $level:expr,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: Option<$type>,)*
        }

        #[allow(non_camel_case_types, unused, clippy::all, clippy::pedantic, reason = "there may be no fields")]
        const _: () = {
            use $crate::time::{Correct, Correction};

            #[derive(serde::Serialize, serde::Deserialize)]
            enum Entry {
                $($field($type),)*
            }

            impl $name {
                /// Returns the feature level that the fields need.
                pub fn level(&self) -> u32 {
                    $crate::level::FIRST_LEVEL $(.max(self.$field.as_ref().map_or(0, |_| $level)))*
                }
            }

            impl Correct for $name {
                fn correct(&mut self, correction: Correction) {
                    $(self.$field.correct(correction);)*
                }
            }

            impl serde::Serialize for $name {
                fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                    let mut entries = Vec::<Entry>::new();
                    $(entries.extend(self.$field.clone().map(Entry::$field));)*
                    entries.serialize(serializer)
                }
            }

            impl<'de> serde::Deserialize<'de> for $name {
                fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                    let mut fields = Self::default();
                    for entry in Vec::<Entry>::deserialize(deserializer)? {
                        match entry {
                            $(Entry::$field(value) => fields.$field = Some(value),)*
                        }
                    }
                    Ok(fields)
                }
            }
        };
    };
}

pub(crate) use optional_fields;

#[cfg(test)]
#[allow(unreachable_pub, dead_code)]
mod tests {
    use crate::store::codec;
    use crate::time::{Correct as _, Correction, Deadline, Timestamp};

    optional_fields! {
        Old {
            name: String = 1,
        }
    }

    optional_fields! {
        New {
            name: String = 1,
            retry_at: Deadline = 2,
        }
    }

    fn bytes(value: &impl serde::Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::append(&mut bytes, value);
        bytes
    }

    #[test]
    fn new_field_changes_nothing_until_it_is_set() {
        let name = Some("a".to_owned());
        let old = Old { name: name.clone() };
        let mut new = New { name, retry_at: None };
        assert_eq!((bytes(&new), new.level()), (bytes(&old), 1));
        assert_eq!(codec::read::<New>(&bytes(&old)).unwrap(), new);

        new.retry_at = Some(Deadline(5));
        assert_eq!(new.level(), 2);
        assert_eq!(codec::read::<New>(&bytes(&new)).unwrap(), new);
        assert!(codec::read::<Old>(&bytes(&new)).is_err());
    }

    #[test]
    fn new_field_follows_a_time_correction() {
        let mut new = New {
            name: None,
            retry_at: Some(Deadline(5)),
        };
        new.correct(Correction {
            by_ms: 10,
            now: Timestamp(12),
        });
        assert_eq!(new.retry_at, Some(Deadline(15)));
    }
}
