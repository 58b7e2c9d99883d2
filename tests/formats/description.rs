//! Describes types as postcard encodes them, by tracing what their values tell a serializer.
//!
//! A *shape* is a name such as `"u64"` or `"Hello"`, or one of `["option", T]`, `["list", T]`,
//! `["array", T, N]` and `["result", T, E]`. What a value does not reveal is `null` until another
//! value does: `None` has the shape `["option", null]`.
//!
//! `serde-reflection` works the same way, but cannot see into a value that is encoded with its
//! length.

use std::cell::Cell;
use std::collections::BTreeMap;

use serde::ser::{
    Error as _, Impossible, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
};
use serde::{Serialize, Serializer};
use serde_json::{Error, Result, Value, json};

/// The definitions of structs and enums, by name.
#[derive(Debug, Default)]
pub(crate) struct Description(BTreeMap<String, Value>);

impl Description {
    /// Returns the shape of `value`, and adds the definitions of the types within it.
    pub(crate) fn trace<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<Value> {
        let shape = value.serialize(Tracer {
            description: self,
            skip_length: Cell::new(false),
        })?;
        if shape != "bytes" {
            return Ok(shape);
        }

        // An extensible value has encoded itself into a byte string.
        let shape = value.serialize(Tracer {
            description: self,
            skip_length: Cell::new(true),
        })?;
        let name = shape.as_str().expect("an extensible type has a name");
        Ok(self.define(name, json!({"has_length": true})))
    }

    /// Adds to the definition of `name`, and returns the shape that refers to it.
    pub(crate) fn define(&mut self, name: &str, part: Value) -> Value {
        merge(self.0.entry(name.to_owned()).or_default(), part);
        name.into()
    }

    /// Returns a JSON object with one definition on each line.
    pub(crate) fn to_json(&self) -> String {
        let line = |(name, definition)| format!("  \"{name}\": {definition}");
        let lines: Vec<String> = self.0.iter().map(line).collect();
        format!("{{\n{}\n}}\n", lines.join(",\n"))
    }
}

/// Fills the gaps in `known` from `new`.
fn merge(known: &mut Value, new: Value) {
    match (known, new) {
        (_, Value::Null) => {}
        (known @ Value::Null, new) => *known = new,
        (Value::Array(known), Value::Array(new)) => {
            // Some values of a type may lack its last fields, which are optional.
            known.resize(known.len().max(new.len()), Value::Null);
            for (known, new) in known.iter_mut().zip(new) {
                merge(known, new);
            }
        }
        (Value::Object(known), Value::Object(new)) => {
            for (key, new) in new {
                merge(known.entry(key).or_insert(Value::Null), new);
            }
        }
        (known, new) => assert_eq!(*known, new, "two values of one type differ in shape"),
    }
}

/// Serializes one value into its shape.
struct Tracer<'a> {
    description: &'a mut Description,
    /// An extensible value leaves out its length if the format is human-readable. The tracer claims
    /// that only once, so that the value itself still takes its binary form.
    skip_length: Cell<bool>,
}

macro_rules! primitives {
    ($($method:ident($type:ty) => $shape:literal,)*) => {$(
        fn $method(self, _: $type) -> Result<Value> {
            Ok($shape.into())
        }
    )*};
}

impl<'a> Serializer for Tracer<'a> {
    type Ok = Value;
    type Error = Error;
    type SerializeSeq = Items<'a>;
    type SerializeTuple = Items<'a>;
    type SerializeStruct = Fields<'a>;
    type SerializeStructVariant = Fields<'a>;
    type SerializeTupleStruct = Impossible<Value, Error>;
    type SerializeTupleVariant = Impossible<Value, Error>;
    type SerializeMap = Impossible<Value, Error>;

    fn is_human_readable(&self) -> bool {
        self.skip_length.take()
    }

    primitives! {
        serialize_bool(bool) => "bool",
        serialize_i8(i8) => "i8",
        serialize_i16(i16) => "i16",
        serialize_i32(i32) => "i32",
        serialize_i64(i64) => "i64",
        serialize_u8(u8) => "u8",
        serialize_u16(u16) => "u16",
        serialize_u32(u32) => "u32",
        serialize_u64(u64) => "u64",
        serialize_u128(u128) => "u128",
        serialize_f32(f32) => "f32",
        serialize_f64(f64) => "f64",
        serialize_char(char) => "char",
        serialize_str(&str) => "string",
        serialize_bytes(&[u8]) => "bytes",
        serialize_unit_struct(&'static str) => "unit",
    }

    fn serialize_unit(self) -> Result<Value> {
        Ok("unit".into())
    }

    fn serialize_none(self) -> Result<Value> {
        Ok(json!(["option", null]))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Value> {
        Ok(json!(["option", self.description.trace(value)?]))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Items<'a>> {
        Ok(Items {
            description: self.description,
            shape: json!(["list", null]),
        })
    }

    fn serialize_tuple(self, length: usize) -> Result<Items<'a>> {
        Ok(Items {
            description: self.description,
            shape: json!(["array", null, length]),
        })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Value> {
        self.description.trace(value)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Fields<'a>> {
        Ok(Fields::new(self.description, name, None))
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        number: u32,
        variant: &'static str,
    ) -> Result<Value> {
        Ok(Fields::new(self.description, name, Some((number, variant))).finish())
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        number: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Value> {
        match (name, variant) {
            ("Result", "Ok") => Ok(json!(["result", self.description.trace(value)?, null])),
            ("Result", "Err") => Ok(json!(["result", null, self.description.trace(value)?])),
            _ => {
                let mut fields = Fields::new(self.description, name, Some((number, variant)));
                fields.add("", value)?;
                Ok(fields.finish())
            }
        }
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        number: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Fields<'a>> {
        Ok(Fields::new(self.description, name, Some((number, variant))))
    }

    fn serialize_tuple_struct(
        self,
        name: &'static str,
        _: usize,
    ) -> Result<Self::SerializeTupleStruct> {
        Err(Error::custom(format!("the fields of {name} need names")))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self::SerializeTupleVariant> {
        Err(Error::custom(format!("the fields of {variant} need names")))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self::SerializeMap> {
        Err(Error::custom("there is no shape for a map"))
    }
}

/// Traces a list or an array.
struct Items<'a> {
    description: &'a mut Description,
    shape: Value,
}

impl SerializeSeq for Items<'_> {
    type Ok = Value;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<()> {
        merge(&mut self.shape[1], self.description.trace(item)?);
        Ok(())
    }

    fn end(self) -> Result<Value> {
        Ok(self.shape)
    }
}

impl SerializeTuple for Items<'_> {
    type Ok = Value;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<()> {
        SerializeSeq::serialize_element(self, item)
    }

    fn end(self) -> Result<Value> {
        Ok(self.shape)
    }
}

/// Traces a struct, or one variant of an enum.
struct Fields<'a> {
    description: &'a mut Description,
    type_name: &'static str,
    variant: Option<(u32, &'static str)>,
    shapes: Vec<(&'static str, Value)>,
}

impl<'a> Fields<'a> {
    const fn new(
        description: &'a mut Description,
        type_name: &'static str,
        variant: Option<(u32, &'static str)>,
    ) -> Self {
        Self {
            description,
            type_name,
            variant,
            shapes: Vec::new(),
        }
    }

    fn add<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<()> {
        self.shapes.push((name, self.description.trace(value)?));
        Ok(())
    }

    fn finish(self) -> Value {
        let part = match self.variant {
            Some((number, name)) => json!({"variants": {number.to_string(): [name, self.shapes]}}),
            None => json!({"fields": self.shapes}),
        };
        self.description.define(self.type_name, part)
    }
}

impl SerializeStruct for Fields<'_> {
    type Ok = Value;
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<()> {
        self.add(name, value)
    }

    fn end(self) -> Result<Value> {
        Ok(self.finish())
    }
}

impl SerializeStructVariant for Fields<'_> {
    type Ok = Value;
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<()> {
        self.add(name, value)
    }

    fn end(self) -> Result<Value> {
        Ok(self.finish())
    }
}
