//! Serde implementations for the slot types that have invariants.
//!
//! Deserialization validates, so a value received from a peer is as sound as a local one.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::NodeId;
use super::slot::{MAX_REPLICAS, Replicas, Slot, SlotConfig, SlotSet};

impl Serialize for Slot {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.number().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Slot {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(u16::deserialize(deserializer)?)
            .ok_or_else(|| D::Error::custom("slot number out of range"))
    }
}

/// Encoded as the words of the bitmap, without trailing zero words.
impl Serialize for SlotSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let words = self.words();
        let last_used = words.iter().rposition(|&word| word != 0);
        words[..last_used.map_or(0, |last| last + 1)].serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SlotSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (words, _len) = deserializer.deserialize_seq(PaddedArray(PhantomData))?;
        Ok(Self::from_words(words))
    }
}

impl Serialize for Replicas {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_slice().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Replicas {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let visitor = PaddedArray::<NodeId, MAX_REPLICAS>(PhantomData);
        let (nodes, len) = deserializer.deserialize_seq(visitor)?;
        let replicas = Self::from_nodes(&nodes[..len]);
        if replicas.as_slice().len() != len {
            return Err(D::Error::custom("duplicate replica"));
        }
        Ok(replicas)
    }
}

impl Serialize for SlotConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.version, self.epoch, self.owner, self.replicas).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SlotConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (version, epoch, owner, replicas) = Deserialize::deserialize(deserializer)?;
        let config = Self {
            version,
            epoch,
            owner,
            replicas,
        };
        if !config.replicas.contains(config.owner) {
            return Err(D::Error::custom("the owner is not a replica"));
        }
        Ok(config)
    }
}

/// Reads a sequence of at most `N` items into a default-padded array, and returns it with its
/// length.
struct PaddedArray<T, const N: usize>(PhantomData<T>);

impl<'de, T, const N: usize> Visitor<'de> for PaddedArray<T, N>
where
    T: Deserialize<'de> + Default + Copy,
{
    type Value = ([T; N], usize);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {N} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let mut items = [T::default(); N];
        let mut len = 0;
        while let Some(item) = seq.next_element()? {
            if len == N {
                return Err(A::Error::invalid_length(N + 1, &self));
            }
            items[len] = item;
            len += 1;
        }
        Ok((items, len))
    }
}
