//! A set of slots that can be read and updated without a lock.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{SLOT_COUNT, Slot, SlotSet};

/// A bitmap of slots. Each update is atomic on its own; [`len`](Self::len) is not a snapshot.
#[derive(Debug)]
pub struct AtomicSlotSet([AtomicU64; SLOT_COUNT as usize / 64]);

impl Default for AtomicSlotSet {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl AtomicSlotSet {
    #[inline]
    pub fn contains(&self, slot: Slot) -> bool {
        self.0[slot.index() / 64].load(Ordering::Acquire) & bit(slot) != 0
    }

    #[expect(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> u64 {
        self.0
            .iter()
            .map(|word| u64::from(word.load(Ordering::Acquire).count_ones()))
            .sum()
    }

    /// Replaces the contents with `slots`.
    pub fn store(&self, slots: &SlotSet) {
        for (word, bits) in self.0.iter().zip(slots.words().iter()) {
            word.store(*bits, Ordering::Release);
        }
    }

    /// Inserts `slot` if `present` is true, and removes it otherwise.
    pub fn set(&self, slot: Slot, present: bool) {
        let word = &self.0[slot.index() / 64];
        if present {
            word.fetch_or(bit(slot), Ordering::AcqRel);
        } else {
            word.fetch_and(!bit(slot), Ordering::AcqRel);
        }
    }
}

const fn bit(slot: Slot) -> u64 {
    1 << (slot.index() % 64)
}
