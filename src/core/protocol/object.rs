//! Deserialization that accepts only JSON objects.
//!
//! A derived `Deserialize` also accepts an array of the field values, so `["user-42", 3]` would be
//! read as a key and a cost.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// A `T` that must be given as a JSON object.
#[derive(Debug)]
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor(PhantomData))
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = Object<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(Object)
    }
}

/// Deserializes a list of [`Object`]s. Use it with `#[serde(deserialize_with)]`.
pub fn objects<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    let objects = Vec::<Object<T>>::deserialize(deserializer)?;
    Ok(objects.into_iter().map(|object| object.0).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Pair {
        key: String,
        #[serde(default)]
        cost: u64,
    }

    #[derive(Debug, Deserialize)]
    struct Pairs {
        #[serde(deserialize_with = "objects")]
        pairs: Vec<Pair>,
    }

    #[test]
    fn only_objects_are_accepted() {
        let read = |text| serde_json::from_str::<Object<Pair>>(text);
        let Object(pair) = read(r#"{"key": "a", "cost": 3}"#).unwrap();
        assert_eq!((pair.key.as_str(), pair.cost), ("a", 3));
        assert_eq!(read(r#"{"key": "a"}"#).unwrap().0.cost, 0);
        for invalid in [r#"["a", 3]"#, "[]", "null", "\"a\"", "3", r#"{"kez": "a"}"#] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
        let message = read("[]").unwrap_err().to_string();
        assert!(message.contains("expected an object"), "{message}");
    }

    #[test]
    fn nested_arrays_are_rejected() {
        let read = |text| serde_json::from_str::<Pairs>(text);
        let both = read(r#"{"pairs": [{"key": "a"}, {"key": "b"}]}"#).unwrap();
        assert_eq!(both.pairs.len(), 2);
        assert!(read(r#"{"pairs": [["a", 3]]}"#).is_err());
    }
}
