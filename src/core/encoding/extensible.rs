//! Lets client and admin messages gain optional fields without a new protocol version.
//!
//! `postcard` writes the fields of a struct one after another, with nothing to mark their end. An
//! *extensible* value is preceded by its length, so that a reader knows where it ends:
//!
//! | the writer is | the reader finds | and |
//! |---|---|---|
//! | newer | bytes after the last field that it knows | skips them |
//! | older | no bytes left for a field | uses the field's default |
//!
//! The outermost value of a frame needs no length, because the frame has one. It is read with
//! [`decode_extensible`](crate::protocol::frame::decode_extensible). JSON is not affected.
//!
//! # Adding a field
//!
//! Append it to the struct or to the enum's variant, and mark it with `#[serde(default)]`. A field
//! that a reader must not ignore, such as one that makes a limit stricter, needs a new protocol
//! version instead.
//!
//! ```ignore
//! #[derive(Serialize, Deserialize)]
//! #[serde(remote = "Self")]
//! struct Greeting {
//!     name: String,
//!     #[serde(default)]
//!     language: Option<String>,
//! }
//! extensible!(Greeting);
//! ```
//!
//! # Adding a variant to an enum in a status
//!
//! Each enum in a `NodeStatus` or a `RingStatus` ends with `#[serde(other)] Unknown`, which stands
//! for any variant that the reader does not know. No node sends it, so its number may change.
//!
//! Insert the new variant just before `Unknown`. It must have no fields, because an older reader
//! could not skip them. Put any details into a new field of the status.

use std::convert::Infallible;
use std::marker::PhantomData;

use postcard::{DeserializerError, UnexpectedEnd};
use serde::de::value::U32Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer, ser};

/// Why `postcard` cannot decode a slice of bytes.
pub type DecodeError = DeserializerError<UnexpectedEnd, Infallible>;

/// A value up to this size, such as a decision, is encoded without allocating.
const STACK_BUFFER_BYTES: usize = 128;

/// Implements `Serialize` and `Deserialize` for a struct or an enum, with a length prefix.
///
/// The type must derive both with `#[serde(remote = "Self")]`. That turns the derived code into
/// inherent functions, which these implementations wrap.
///
/// With `extensible!(Type, otherwise VALUE)`, a value that cannot be read is replaced with `VALUE`.
/// That happens, for example, if it or one of its fields has an unknown variant.
macro_rules! extensible {
    ($name:ident $(<$lifetime:lifetime>)? $(, otherwise $unreadable:expr)?) => {
        const _: () = {
            use ::serde::de::Error as _;
            use ::serde::{Deserialize, Deserializer, Serialize, Serializer};
            use $crate::encoding::extensible::{Reader, serialize_with_length};

            struct Fields<'value, $($lifetime)?>(&'value $name<$($lifetime)?>);

            impl<$($lifetime)?> Serialize for Fields<'_, $($lifetime)?> {
                #[inline]
                fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                    // This is the inherent function, and no recursion.
                    $name::serialize(self.0, serializer)
                }
            }

            impl<$($lifetime)?> Serialize for $name<$($lifetime)?> {
                #[inline]
                fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                    serialize_with_length(&Fields(self), serializer)
                }
            }

            impl<'de $(: $lifetime, $lifetime)?> Deserialize<'de> for $name<$($lifetime)?> {
                #[inline]
                fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                    // `Self::deserialize` is the inherent function, and no recursion.
                    if deserializer.is_human_readable() {
                        return Self::deserialize(deserializer);
                    }
                    let bytes = <&[u8]>::deserialize(deserializer)?;
                    Self::deserialize(Reader::new(bytes))
                        $(.or(Ok::<_, $crate::encoding::extensible::DecodeError>($unreadable)))?
                        .map_err(D::Error::custom)
                }
            }
        };
    };
}
pub(crate) use extensible;

/// Writes the encoding of `fields` as a byte string, which begins with its length.
#[inline]
pub(crate) fn serialize_with_length<S: Serializer>(
    fields: &impl Serialize,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        return fields.serialize(serializer);
    }
    if let Ok(bytes) = postcard::to_slice(fields, &mut [0; STACK_BUFFER_BYTES]) {
        return serializer.serialize_bytes(bytes);
    }
    let bytes = postcard::to_vec(fields).map_err(ser::Error::custom)?;
    serializer.serialize_bytes(&bytes)
}

/// Reads one struct or enum from bytes whose end is known. `postcard` decodes each of its fields.
#[derive(Debug)]
pub(crate) struct Reader<'de> {
    rest: &'de [u8],
}

impl<'de> Reader<'de> {
    #[inline]
    pub(crate) const fn new(bytes: &'de [u8]) -> Self {
        Self { rest: bytes }
    }

    #[inline]
    fn read<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, DecodeError> {
        let mut deserializer = postcard::Deserializer::from_bytes(self.rest);
        let value = seed.deserialize(&mut deserializer)?;
        self.rest = deserializer.finalize()?;
        Ok(value)
    }
}

impl<'de> Deserializer<'de> for Reader<'de> {
    type Error = DecodeError;

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(self)
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_enum(self)
    }

    /// Called if a frame's outermost type uses `extensible!`, and so is encoded as a byte string.
    fn deserialize_bytes<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_borrowed_bytes(self.read(PhantomData)?)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, DecodeError> {
        Err(DecodeError::UnsupportedDeserAny)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

impl<'de> SeqAccess<'de> for Reader<'de> {
    type Error = DecodeError;

    /// After `None`, the derived code uses the field's default, or fails if it has none.
    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        self.read(seed).map(Some)
    }
}

impl<'de> EnumAccess<'de> for Reader<'de> {
    type Error = DecodeError;
    type Variant = Self;

    #[inline]
    fn variant_seed<V: DeserializeSeed<'de>>(
        mut self,
        seed: V,
    ) -> Result<(V::Value, Self), DecodeError> {
        let index: u32 = self.read(PhantomData)?;
        let variant = seed.deserialize(U32Deserializer::<DecodeError>::new(index))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for Reader<'de> {
    type Error = DecodeError;

    fn unit_variant(self) -> Result<(), DecodeError> {
        Ok(())
    }

    #[inline]
    fn newtype_variant_seed<T: DeserializeSeed<'de>>(
        mut self,
        seed: T,
    ) -> Result<T::Value, DecodeError> {
        self.read(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        _len: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(self)
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use crate::protocol::frame::{decode, decode_extensible};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self")]
    struct OlderItem<'a> {
        name: &'a str,
    }
    extensible!(OlderItem<'a>);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self")]
    struct NewerItem<'a> {
        name: &'a str,
        #[serde(default)]
        count: Option<u64>,
    }
    extensible!(NewerItem<'a>);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum OlderEvent {
        Started,
        Stopped(u8),
        #[serde(other)]
        Unknown,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self")]
    enum NewerEvent {
        Started {
            #[serde(default)]
            attempt: u8,
        },
        Stopped {
            code: u8,
            #[serde(default)]
            signal: u8,
        },
        Unknown,
        Paused(u8),
    }
    extensible!(NewerEvent);

    fn encode(value: &impl Serialize) -> Vec<u8> {
        postcard::to_vec(value).unwrap()
    }

    proptest! {
        /// Long names do not fit the buffer on the stack, and need a length of two bytes.
        #[test]
        fn older_and_newer_structs_read_each_other(
            items in prop::collection::vec(("[a-z]{0,200}", any::<Option<u64>>()), 0..4),
        ) {
            let older: Vec<_> = items.iter().map(|(name, _)| OlderItem { name }).collect();
            let newer: Vec<_> = items
                .iter()
                .map(|(name, count)| NewerItem { name, count: *count })
                .collect();
            let with_defaults: Vec<_> = items
                .iter()
                .map(|(name, _)| NewerItem { name, count: None })
                .collect();
            let older_bytes = encode(&older);
            let newer_bytes = encode(&newer);

            prop_assert_eq!(decode::<Vec<NewerItem<'_>>>(&newer_bytes), Ok(newer));
            prop_assert_eq!(decode::<Vec<OlderItem<'_>>>(&newer_bytes), Ok(older));
            prop_assert_eq!(decode::<Vec<NewerItem<'_>>>(&older_bytes), Ok(with_defaults));
        }
    }

    #[test]
    fn a_variant_can_gain_fields_and_an_enum_can_gain_variants() {
        let as_older = |event: NewerEvent| {
            let without_length = &encode(&event)[1..];
            decode_extensible::<OlderEvent>(without_length).unwrap()
        };
        let stopped = |signal| NewerEvent::Stopped { code: 3, signal };
        assert_eq!(
            as_older(NewerEvent::Started { attempt: 2 }),
            OlderEvent::Started
        );
        assert_eq!(as_older(stopped(9)), OlderEvent::Stopped(3));
        assert_eq!(as_older(NewerEvent::Paused(1)), OlderEvent::Unknown);

        let as_newer = |event: OlderEvent| {
            let with_length = encode(&encode(&event));
            decode::<NewerEvent>(&with_length).unwrap()
        };
        assert_eq!(
            as_newer(OlderEvent::Started),
            NewerEvent::Started { attempt: 0 }
        );
        assert_eq!(as_newer(OlderEvent::Stopped(3)), stopped(0));
    }

    #[test]
    fn a_missing_required_field_and_half_an_optional_one_are_errors() {
        let whole = [4, 1, b'a', 1, 7];
        assert_eq!(decode::<NewerItem<'_>>(&whole).unwrap().count, Some(7));

        let without_name = [0];
        let some_without_value = [3, 1, b'a', 1];
        let shorter_than_its_length = [9, 1, b'a'];
        assert!(decode::<NewerItem<'_>>(&without_name).is_err());
        assert!(decode::<NewerItem<'_>>(&some_without_value).is_err());
        assert!(decode::<NewerItem<'_>>(&shorter_than_its_length).is_err());
    }

    #[test]
    fn json_has_no_length() {
        let item = OlderItem { name: "a" };
        let json = serde_json::to_string(&item).unwrap();
        assert_eq!(json, r#"{"name":"a"}"#);
        assert_eq!(serde_json::from_str::<OlderItem<'_>>(&json).unwrap(), item);
    }
}
