//! Finds the parts of a type that no vector contains.
//!
//! An enum tells its deserializer the names of all of its variants. So a deserializer can note
//! which variants exist and which it has read, without any help from the types.
//!
//! An enum could hide in an option that is always `None`, or in a list that is always empty. Those
//! count as missing too.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeMap;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Map, Value};

/// The known cases of all types, and whether a vector has contained each.
#[derive(Debug, Default)]
pub(crate) struct Coverage(RefCell<BTreeMap<String, bool>>);

impl Coverage {
    /// Returns a deserializer for `json` that records its cases.
    pub(crate) const fn track(&self, json: &'static Value) -> Tracked<'_> {
        Tracked {
            json,
            coverage: self,
        }
    }

    pub(crate) fn missing(&self) -> Vec<String> {
        let cases = self.0.borrow();
        let missing = cases.iter().filter(|(_, is_covered)| !**is_covered);
        missing.map(|(case, _)| case.clone()).collect()
    }

    fn record<T>(&self, case: &str, is_covered: bool) {
        let name = format!("{}: {case}", type_name::<T>());
        *self.0.borrow_mut().entry(name).or_default() |= is_covered;
    }

    fn track_fields<'de>(
        &self,
        fields: &'static Map<String, Value>,
    ) -> MapDeserializer<'de, impl Iterator<Item = (&'static str, Tracked<'_>)>, Error> {
        let tracked = fields
            .iter()
            .map(|(name, value)| (name.as_str(), self.track(value)));
        MapDeserializer::new(tracked)
    }
}

pub(crate) struct Tracked<'a> {
    json: &'static Value,
    coverage: &'a Coverage,
}

impl IntoDeserializer<'_, Error> for Tracked<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Tracked<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.json {
            Value::Array(items) => {
                let tracked = items.iter().map(|item| self.coverage.track(item));
                SeqDeserializer::new(tracked).deserialize_any(visitor)
            }
            Value::Object(fields) => visitor.visit_map(self.coverage.track_fields(fields)),
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // This stands for the variants of newer releases. It is never sent, and its number changes.
        let sent = variants.strip_suffix(&["unknown"]).unwrap_or(variants);

        // A variant is either `"Name"` or `{"Name": fields}`.
        for &variant in sent {
            let is_covered = self.json == variant || self.json.get(variant).is_some();
            self.coverage.record::<V::Value>(variant, is_covered);
        }
        match self.json {
            Value::Object(variant) => {
                let tracked = self.coverage.track_fields(variant);
                visitor.visit_enum(MapAccessDeserializer::new(tracked))
            }
            unit => unit.deserialize_enum(name, variants, visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_some = !self.json.is_null();
        self.coverage.record::<V::Value>("Some", is_some);
        if is_some {
            visitor.visit_some(self)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let has_items = self.json.get(0).is_some();
        self.coverage.record::<V::Value>("an item", has_items);
        self.deserialize_any(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(Vec::deserialize(self.json)?.leak())
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string byte_buf
        unit unit_struct tuple tuple_struct map struct identifier ignored_any
    }
}
