//! Serde helpers for lists of bounded length, and for byte strings.
//!
//! By default, an announced length alone can make deserialization reserve up to a megabyte.
//! [`at_most`] allocates only as items actually arrive.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

/// The most capacity that is reserved on the strength of an announced length.
const MAX_PREALLOCATED_ITEMS: usize = 16;

/// Deserializes a list of at most `MAX` items. Use it with `#[serde(deserialize_with)]`.
///
/// # Errors
/// Fails if the list is longer, or if an item is malformed.
pub fn at_most<'de, D, T, const MAX: usize>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    deserializer.deserialize_seq(BoundedList {
        max_items: MAX,
        item: PhantomData,
    })
}

/// Serializes a byte slice in one copy instead of byte by byte. The encoding is the same. Use it
/// with `#[serde(serialize_with)]`.
pub(crate) fn raw<S: serde::Serializer>(bytes: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

struct BoundedList<T> {
    max_items: usize,
    item: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {} items", self.max_items)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
        let announced = items.size_hint().unwrap_or(self.max_items);
        if announced > self.max_items {
            return Err(A::Error::invalid_length(announced, &self));
        }
        let mut list = Vec::with_capacity(announced.min(MAX_PREALLOCATED_ITEMS));
        while let Some(item) = items.next_element()? {
            if list.len() == self.max_items {
                return Err(A::Error::invalid_length(self.max_items, &self));
            }
            list.push(item);
        }
        Ok(list)
    }
}
