//! What a commit takes: every state that changed since the last one, packed into one record.

use std::sync::atomic::Ordering;

use super::commit_record::CommitWriter;
use super::stripe::Dirty;
use super::striped::{STRIPES, Table};
use crate::algorithm::StateFlags;
use crate::algorithm::layout::WindowLayout;
use crate::algorithm::reservation::Reservations;
use crate::types::SlotTime;

/// What only the committing task touches.
#[derive(Debug, Default)]
pub(super) struct CommitSide {
    /// A dirty list to swap for a stripe's.
    dirty: Vec<Dirty>,
}

/// A commit that was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TakenCommit {
    /// Its number.
    pub(crate) seq: u64,
    /// Nothing had changed: there is no record to write.
    pub(crate) empty: bool,
}

impl Table {
    /// Marks the `n`th stripe as having changes, and returns the ticket of a change just made
    /// under its lock. The order matters; see [`super`].
    pub(super) fn ticket(&self, n: usize) -> u64 {
        if let Some(word) = self.dirty_stripes.get(n / 64) {
            let bit = 1 << (n % 64);
            if word.load(Ordering::SeqCst) & bit == 0 {
                word.fetch_or(bit, Ordering::SeqCst);
            }
        }
        self.open_commit.load(Ordering::SeqCst)
    }

    /// Closes the open commit, opens the next, and packs what changed into `record`.
    pub(crate) fn take_commit(&self, stamp: SlotTime, record: &mut Vec<u8>) -> TakenCommit {
        let mut side = self.commit_side.lock();
        let number = self.open_commit.fetch_add(1, Ordering::SeqCst);
        let mut writer = CommitWriter::new(record, number, stamp, self.node);
        for (word_no, word) in self.dirty_stripes.iter().enumerate() {
            let mut marked = word.swap(0, Ordering::SeqCst);
            while marked != 0 {
                let bit = marked.trailing_zeros();
                marked &= marked.wrapping_sub(1);
                let n = word_no.saturating_mul(64).saturating_add(bit as usize);
                self.take_stripe(&mut side, (n, number), &mut writer);
            }
        }
        let empty = writer.is_empty();
        writer.finish();
        TakenCommit { seq: number, empty }
    }

    /// The number of a record that is no commit of the table's own. Whoever takes it takes the open
    /// commit next, before either is told to be there: a change may hold it as its ticket.
    pub(crate) fn allocate_commit_seq(&self) -> u64 {
        self.open_commit.fetch_add(1, Ordering::SeqCst)
    }

    /// Packs what changed in the `n`th stripe as a part of the commit `number`.
    fn take_stripe(
        &self,
        side: &mut CommitSide,
        (n, number): (usize, u64),
        writer: &mut CommitWriter<'_>,
    ) {
        debug_assert!(n < STRIPES);
        let mut stripe = self.lock_nth(n);
        let stripe = &mut *stripe;
        std::mem::swap(&mut stripe.dirty, &mut side.dirty);
        // In order of id, the states of a slot follow each other.
        side.dirty.sort_unstable_by_key(|dirty| dirty.id);
        for dirty in &side.dirty {
            self.prefetch_slot(dirty.id.slot());
            self.prefetch(dirty.id);
        }
        let mut shape_of = (None, WindowLayout::default());
        for dirty in side.dirty.drain(..) {
            let Some(state) = stripe.records.get_mut(dirty.id) else {
                continue;
            };
            let slot = dirty.id.slot();
            if writer.open_slot() != Some(slot) {
                let clock = stripe.slots.time(slot, stripe.latest);
                writer.begin_slot(slot, stripe.slots.next_commit(slot, number), clock);
            }
            if shape_of.0 != Some(state.layout) {
                shape_of = (Some(state.layout), self.layouts.get(state.layout));
            }
            if state.flags.has(StateFlags::WHOLE) {
                let none = Reservations::default();
                let reservations = stripe.reservations.get(&dirty.id).unwrap_or(&none);
                writer.write_full(dirty.id, state, &shape_of.1, reservations);
            } else {
                writer.write_delta(dirty.id, state, &shape_of.1, dirty.since);
            }
            state.flags.clear(StateFlags::DIRTY | StateFlags::WHOLE);
        }
    }
}
