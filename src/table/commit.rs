//! Group commit: assigns changes to commits, and collects each commit's changes into one record.
//!
//! A writer, under its stripe's lock, first sets the stripe's bit in the dirty bitmap and then
//! reads the sequence number of the open commit. The committer first increments that number and
//! then reads the bitmap. So a change that read number `n` is included in commit `n` or an earlier
//! one, and its response can be sent once commit `n` is durable. The storage tests check this under
//! `shuttle`.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use crossbeam::utils::CachePadded;

use super::commit_record::CommitWriter;
use super::stripe::DirtyKey;
use super::stripes::{STRIPE_COUNT, Stripes};
use super::sync::{AtomicU64, Mutex};
use crate::types::{AtomicSlotSet, NodeId, Slot, SlotTime};

/// The result of closing a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TakenCommit {
    pub(crate) seq: u64,
    /// Nothing had changed, so the record does not need to be written.
    pub(crate) empty: bool,
}

#[derive(Debug)]
pub(super) struct CommitSequencer {
    node: NodeId,
    /// The sequence number of the commit that will include changes made now.
    open_seq: CachePadded<AtomicU64>,
    /// One bit per stripe, set if its dirty list may be non-empty.
    dirty_stripes: [CachePadded<AtomicU64>; STRIPE_COUNT / 64],
    /// A spare dirty list. Its lock also serializes commits.
    scratch: Mutex<Vec<DirtyKey>>,
    replicated_slots: Arc<AtomicSlotSet>,
}

impl CommitSequencer {
    pub(super) fn new(node: NodeId, first_seq: u64, replicated_slots: Arc<AtomicSlotSet>) -> Self {
        Self {
            node,
            open_seq: AtomicU64::new(first_seq).into(),
            dirty_stripes: Default::default(),
            scratch: Mutex::default(),
            replicated_slots,
        }
    }

    pub(super) fn set_open_seq(&mut self, seq: u64) {
        *self.open_seq = AtomicU64::new(seq);
    }

    #[cfg(test)]
    pub(super) fn open_seq(&self) -> u64 {
        self.open_seq.load(SeqCst)
    }

    /// Whether the slot's changes must be committed regardless of the policy's durability.
    #[inline]
    pub(super) fn is_replicated(&self, slot: Slot) -> bool {
        self.replicated_slots.contains(slot)
    }

    /// Registers a change in a stripe whose lock the caller holds. Returns the commit to wait for.
    #[inline]
    pub(super) fn register_change(&self, stripe: usize) -> u64 {
        let (word, bit) = (&self.dirty_stripes[stripe / 64], 1 << (stripe % 64));
        if word.load(SeqCst) & bit == 0 {
            word.fetch_or(bit, SeqCst);
        }
        self.open_seq.load(SeqCst)
    }

    /// Opens the next commit, and returns the sequence number of the one that was open.
    pub(super) fn allocate_seq(&self) -> u64 {
        self.open_seq.fetch_add(1, SeqCst)
    }

    /// Closes the open commit and appends its record to `out`.
    pub(super) fn take(
        &self,
        stripes: &Stripes,
        stamp: SlotTime,
        out: &mut Vec<u8>,
    ) -> TakenCommit {
        let mut scratch = self.scratch.lock();
        let seq = self.allocate_seq();
        let mut writer = CommitWriter::new(out, seq, stamp, self.node);
        for (word_index, word) in self.dirty_stripes.iter().enumerate() {
            let mut bits = word.swap(0, SeqCst);
            while bits != 0 {
                let mut stripe =
                    stripes.lock_index(word_index * 64 + bits.trailing_zeros() as usize);
                stripe.write_dirty(seq, &mut writer, &mut scratch, |id| {
                    stripes.prefetch_slot(id.slot());
                    stripes.prefetch_record(id);
                });
                bits &= bits - 1;
            }
        }
        let empty = writer.is_empty();
        writer.finish();
        TakenCommit { seq, empty }
    }
}
