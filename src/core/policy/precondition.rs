//! Conditional changes of an override, which keep one admin from undoing the work of another.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::KeyOverride;
use crate::encoding::bounded;
use crate::types::SlotTime;

/// What a layer must hold for a change to be made. The key's owner tests that under the same lock
/// as it makes the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Precondition {
    /// Nothing.
    Empty,
    /// Any override.
    NotEmpty,
    /// An override with one of these [tags](override_tag).
    TagIn(
        #[serde(deserialize_with = "bounded::at_most::<_, _, { Precondition::MAX_TAGS }>")]
        Vec<u64>,
    ),
}

impl Precondition {
    /// The most tags in [`Self::TagIn`].
    pub const MAX_TAGS: usize = 16;

    /// `tag` is that of the layer's override, if it has one.
    pub fn holds(&self, tag: Option<u64>) -> bool {
        match self {
            Self::Empty => tag.is_none(),
            Self::NotEmpty => tag.is_some(),
            Self::TagIn(tags) => tag.is_some_and(|tag| tags.contains(&tag)),
        }
    }
}

/// Identifies the settings, the note and the end of an override that was read at the slot time
/// `now`. The tag stays the same while the override runs out, and when its slot moves.
///
/// All automatic blocks have one tag. Callers start and extend them at will, and must not be able
/// to keep an admin from blocking their key that way.
pub fn override_tag(value: &KeyOverride, now: SlotTime) -> u64 {
    let time_left_ms = value.expires_in_ms.filter(|_| !value.automatic);
    let timeless = KeyOverride {
        expires_in_ms: time_left_ms.map(|ms| now.plus_ms(ms).as_ms()),
        ..value.clone()
    };
    xxh3_64(&postcard::to_vec(&timeless).expect("an override can be encoded"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_tag_changes_with_the_end_and_the_note_but_not_with_time() {
        let block = |left_ms| KeyOverride::blocked().expires_in(Duration::from_millis(left_ms));
        let tag = |value, now_ms| override_tag(&value, SlotTime::from_ms(now_ms));
        let original = tag(block(5000), 0);

        assert_eq!(tag(block(2000), 3000), original);
        assert_ne!(tag(block(5000), 3000), original);
        assert_ne!(tag(block(5000).note("fraud"), 0), original);
        assert_ne!(tag(KeyOverride::blocked(), 0), original);

        let pause = |left_ms| KeyOverride {
            automatic: true,
            ..block(left_ms)
        };
        assert_eq!(tag(pause(1000), 0), tag(pause(9000), 0));
        assert_ne!(tag(pause(5000), 0), original);
    }
}
