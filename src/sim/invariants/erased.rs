//! What the restore of a disk snapshot has erased, if the node's peers do not notice it.
//!
//! The node forgets the commits that it has acknowledged since the snapshot, and its votes. Only
//! these changes may be lost as a result, and only in the slots of which it was a replica:
//!
//! - Those made between the snapshot and the restore.
//! - Those made later in an epoch that a forgotten promise would have ruled out.
//! - If the forgotten votes had changed the slot's replicas, those made until the cluster is
//!   repaired. The old and the new replicas may each have a quorum until then.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{Epoch, Slot, SlotConfig};

use crate::time::{Millis, now};

/// The votes that a restored node has forgotten about one slot.
#[derive(Debug, Clone)]
pub(crate) struct ForgottenVotes {
    pub(super) promised: Epoch,
    /// The configurations that were chosen after the snapshot.
    pub(super) chosen: Vec<SlotConfig>,
    pub(super) have_changed_replicas: bool,
}

#[derive(Debug)]
pub(crate) struct ErasedWrites {
    hasher: KeyHasher,
    snapshot_at: Millis,
    /// For each slot, the time of the last change that may be lost.
    until: BTreeMap<Slot, Millis>,
    /// Empty once the cluster is repaired.
    votes: BTreeMap<Slot, ForgottenVotes>,
}

impl ErasedWrites {
    pub(crate) fn new(
        hasher: KeyHasher,
        snapshot_at: Millis,
        votes: BTreeMap<Slot, ForgottenVotes>,
    ) -> Self {
        Self {
            hasher,
            snapshot_at,
            until: votes.keys().map(|&slot| (slot, now())).collect(),
            votes,
        }
    }

    pub(crate) fn on_commit(&mut self, slot: Slot, epoch: Epoch) {
        let votes = self.votes.get(&slot);
        if votes.is_some_and(|votes| epoch <= votes.promised || votes.have_changed_replicas) {
            self.until.insert(slot, now());
        }
    }

    pub(crate) fn on_repaired(&mut self) {
        self.votes.clear();
    }

    /// Whether a change of `key` that was made during `made` may be among them.
    pub(super) fn may_include(&self, key: &str, made: &RangeInclusive<Millis>) -> bool {
        let until = self.until.get(&self.hasher.key(key).slot());
        self.snapshot_at <= *made.end() && until.is_some_and(|until| made.start() <= until)
    }
}
