//! The messages on a replication stream from a slot owner to one replica.
//!
//! One QUIC stream carries [`OwnerFrame`]s one way and [`ReplicaFrame`]s the other. A commit's slot
//! groups are sent exactly as they appear in its commit record. A commit that does not fit one
//! frame is split between groups, and is acknowledged only after its last frame.

use serde::{Deserialize, Serialize};

use crate::encoding::bounded;
use crate::types::{Epoch, Position, SLOT_COUNT, Slot, SlotSet, SlotTime};

/// The bound for lists with at most one item per slot.
const MAX_SLOTS: usize = SLOT_COUNT as usize;

/// The maximum size of the slot groups in one frame.
pub const MAX_GROUPS_BYTES: usize = 1024 * 1024;

/// The maximum size of a frame's body: the groups, plus the fields before them.
pub const MAX_REPLICATION_FRAME_BYTES: usize = MAX_GROUPS_BYTES + 64;

/// A message from the owner to the replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "a message is handled and dropped at once, never stored"
)]
pub enum OwnerFrame<'a> {
    /// The changes to those slots that the replica follows.
    Commit {
        /// The commit's sequence number. Commits with nothing for this replica are skipped.
        number: u64,
        /// Whether this is the commit's last frame.
        is_last: bool,
        /// Complete slot groups, encoded as in a commit record.
        #[serde(borrow, serialize_with = "bounded::raw")]
        groups: &'a [u8],
    },
    /// Requests a sync of all commits up to `through`, because a client is waiting for it.
    Sync { through: u64 },
    /// The owner's current slot clocks.
    Clocks {
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<SlotClock>,
    },
    /// The owner does not accept that these slots are in sync on this stream. The replica must
    /// catch up.
    Behind { slots: SlotSet },
    /// The slots of the last [`Clocks`](Self::Clocks) are in the same epochs, and each of their
    /// clocks has advanced by `ms` since it was last sent.
    ClocksAdvanced { ms: u64 },
}

/// The time that a slot has reached on its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotClock {
    pub slot: Slot,
    /// The counter of the slot's epoch. The epoch's node is the sender.
    pub epoch_counter: u64,
    pub time: SlotTime,
}

/// A message from the replica to the owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaFrame {
    /// All commits up to `through` are processed, and their accepted groups are appended to the
    /// journal.
    Applied {
        through: u64,
        /// The slots for which a group was rejected.
        rejected: SlotSet,
    },
    /// The accepted groups of all commits up to `through` are synced. They were reported as applied
    /// before.
    Synced { through: u64 },
    /// The replica has synced these slots up to the given positions, and will apply their next
    /// commits.
    InSync {
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<(Slot, Position)>,
    },
    /// The replica has stopped following these slots.
    OutOfSync { slots: SlotSet },
    /// The replica rejects the owner's epoch for these slots, because it has promised the given
    /// higher ones.
    StaleEpoch {
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<(Slot, Epoch)>,
    },
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::frame::{decode, encode_within};
    use crate::types::NodeId;

    #[test]
    fn the_largest_frames_fit() {
        let groups = vec![7; MAX_GROUPS_BYTES];
        let commit = OwnerFrame::Commit {
            number: u64::MAX,
            is_last: true,
            groups: &groups,
        };
        let largest_position = |slot: Slot| {
            let epoch = Epoch {
                counter: u64::MAX,
                node: NodeId(u128::MAX),
            };
            (
                slot,
                Position {
                    epoch,
                    index: u64::MAX,
                },
            )
        };
        let in_sync = ReplicaFrame::InSync {
            slots: Slot::all().map(largest_position).collect(),
        };
        let largest_clock = |slot| SlotClock {
            slot,
            epoch_counter: u64::MAX,
            time: SlotTime::NEVER,
        };
        let clocks = OwnerFrame::Clocks {
            slots: Slot::all().map(largest_clock).collect(),
        };
        let mut bytes = Vec::new();
        encode_within(MAX_REPLICATION_FRAME_BYTES, &commit, &mut bytes).unwrap();
        encode_within(MAX_REPLICATION_FRAME_BYTES, &in_sync, &mut bytes).unwrap();
        encode_within(MAX_REPLICATION_FRAME_BYTES, &clocks, &mut bytes).unwrap();
    }

    #[test]
    fn a_list_above_its_bound_is_rejected() {
        for (count, fits) in [(SLOT_COUNT, true), (SLOT_COUNT + 1, false)] {
            let frame = ReplicaFrame::StaleEpoch {
                slots: (0..count)
                    .map(|_| (Slot::SYSTEM, Epoch::default()))
                    .collect(),
            };
            let mut bytes = Vec::new();
            encode_within(MAX_REPLICATION_FRAME_BYTES, &frame, &mut bytes).unwrap();
            assert_eq!(decode::<ReplicaFrame>(&bytes[4..]).is_ok(), fits);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..200)) {
            if let Ok(frame) = decode::<OwnerFrame<'_>>(&bytes) {
                let mut encoded = Vec::new();
                encode_within(MAX_REPLICATION_FRAME_BYTES, &frame, &mut encoded).unwrap();
            }
            if let Ok(frame) = decode::<ReplicaFrame>(&bytes) {
                let mut encoded = Vec::new();
                encode_within(MAX_REPLICATION_FRAME_BYTES, &frame, &mut encoded).unwrap();
            }
        }
    }
}
