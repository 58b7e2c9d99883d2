//! Group commit: assigns changes to commits, and collects each commit's changes into one record.
//!
//! A writer, under its stripe's lock, first sets the stripe's bit in the dirty bitmap and then
//! reads the sequence number of the open commit. The committer first increments that number and
//! then reads the bitmap. So a change that read number `n` is included in commit `n` or an earlier
//! one, and its response can be sent once commit `n` is durable. The storage tests check this under
//! `shuttle`.
//!
//! Several threads can encode one commit, each a range of stripes. The committer goes through the
//! ranges in ascending order, and threads that wait for it help in descending order. They start
//! only after the sequence number was incremented, so the argument above holds for them too.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use crossbeam::utils::CachePadded;
use ratelimit_core::types::{AtomicSlotSet, Epoch, NodeId, Slot, SlotTime};

use super::codec::commit_record::{CommitHeader, GroupWriter, write_record};
use super::query::KeyUnavailable;
use super::stripe::slot_states::STRIPE_COUNT;
use super::stripe::{DirtyKey, Stripe};
use super::stripes::Stripes;
use super::sync::{AtomicU64, Mutex};

/// More ranges let more threads help, but every commit locks each one.
const RANGE_COUNT: usize = 8;
const STRIPES_PER_RANGE: usize = STRIPE_COUNT / RANGE_COUNT;
const _: () = assert!(STRIPES_PER_RANGE <= u64::BITS as usize);

/// A range's buffer shrinks back to this capacity after a large commit.
const MAX_RETAINED_BUFFER_BYTES: usize = 128 << 10;

/// The result of closing a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TakenCommit {
    pub seq: u64,
    /// Nothing had changed, so the record does not need to be written.
    pub empty: bool,
    /// A change in it has asked for a sync in the background.
    pub needs_sync: bool,
}

/// Numbers the commits, and encodes their records.
#[derive(Debug)]
pub struct CommitSequencer {
    stripes: Stripes,
    node: NodeId,
    /// The sequence number of the commit that will include changes made now.
    open_seq: CachePadded<AtomicU64>,
    /// The sequence number of the commit that is being encoded, or 0.
    encoding_seq: CachePadded<AtomicU64>,
    /// The last commit that [needs a sync](Self::request_sync), and the last one that was closed.
    sync_requested: AtomicU64,
    last_taken: AtomicU64,
    ranges: [StripeRange; RANGE_COUNT],
    replicated_slots: Arc<AtomicSlotSet>,
}

impl CommitSequencer {
    pub(super) fn new(
        stripes: Stripes,
        node: NodeId,
        first_seq: u64,
        replicated_slots: Arc<AtomicSlotSet>,
    ) -> Self {
        Self {
            stripes,
            node,
            open_seq: AtomicU64::new(first_seq).into(),
            encoding_seq: CachePadded::default(),
            sync_requested: AtomicU64::new(0),
            last_taken: AtomicU64::new(0),
            ranges: std::array::from_fn(StripeRange::new),
            replicated_slots,
        }
    }

    /// Sets the sequence number of the first commit. Call this before any change is made.
    pub(crate) fn set_open_seq(&self, seq: u64) {
        self.open_seq.store(seq, SeqCst);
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
        let word = &self.ranges[stripe / STRIPES_PER_RANGE].dirty_stripes;
        let bit = 1 << (stripe % STRIPES_PER_RANGE);
        // The bit is usually set already, and a load does not take the cache line from other cores.
        if word.load(SeqCst) & bit == 0 {
            word.fetch_or(bit, SeqCst);
        }
        self.open_seq.load(SeqCst)
    }

    /// Asks for a sync as soon as `commit` is written. The caller must still hold the lock under which
    /// it has registered its change.
    pub(super) fn request_sync(&self, commit: u64) {
        self.sync_requested.fetch_max(commit, SeqCst);
    }

    /// Returns a commit that reaches a quorum only if this node still owns `slot`, which it serves.
    /// `None` if the slot has no other replica to ask.
    ///
    /// A replica that has promised a higher ballot rejects the slot's group, even an empty one. So
    /// this does the job of the heartbeat in Raft's read-only queries (Ongaro, 2014, section 6.4).
    pub(super) fn confirm(&self, stripe: &mut Stripe, slot: Slot) -> Option<u64> {
        self.is_replicated(slot).then(|| {
            stripe.add_heartbeat(slot);
            self.register_change(stripe.index())
        })
    }

    /// Returns the commit that confirms what was read from `slot` since it was at `epoch`, or
    /// `None` if the slot has no other replica. Fails if that epoch is no longer served.
    pub(crate) fn confirm_epoch(
        &self,
        slot: Slot,
        epoch: Epoch,
    ) -> Result<Option<u64>, KeyUnavailable> {
        let mut stripe = self.stripes.lock(slot);
        if !stripe.slots().is_served(slot) || stripe.slots().position(slot).epoch != epoch {
            return Err(KeyUnavailable::NotServed);
        }
        Ok(self.confirm(&mut stripe, slot))
    }

    /// Opens the next commit, and returns the sequence number of the one that was open.
    ///
    /// A local change may already be waiting for that number. A caller that uses it for a record of
    /// replicated groups must also call [`Self::take`] before it reports either record as appended.
    pub(crate) fn allocate_seq(&self) -> u64 {
        self.open_seq.fetch_add(1, SeqCst)
    }

    /// Closes the open commit and appends its record to `out`. Calls must not overlap.
    pub fn take(&self, stamp: SlotTime, out: &mut Vec<u8>) -> TakenCommit {
        let seq = self.allocate_seq();
        let owner = self.node;
        let mut empty = true;
        let other = self.encoding_seq.swap(seq, SeqCst);
        assert_eq!(other, 0, "commit {seq} overlaps another");

        write_record(out, CommitHeader { seq, stamp, owner }, |out| {
            for range in &self.ranges {
                let mut buffer = range.buffer.lock();
                range.encode(&mut buffer, &self.stripes, seq);
                assert!(!buffer.is_encoding, "a thread panicked in commit {seq}");
                empty &= buffer.groups.is_empty();
                out.append(&mut buffer.groups);
                buffer.groups.shrink_to(MAX_RETAINED_BUFFER_BYTES);
            }
            self.encoding_seq.store(0, SeqCst);
        });
        // Replicated records take sequence numbers too, so the change that has asked for a sync may be in
        // a later commit than it has named.
        let previous = self.last_taken.swap(seq, SeqCst);
        let needs_sync = self.sync_requested.load(SeqCst) > previous;
        TakenCommit {
            seq,
            empty,
            needs_sync,
        }
    }

    /// Encodes ranges for a call of [`Self::take`] on another thread, if there is one.
    pub(crate) fn assist(&self) {
        let seq = self.encoding_seq.load(SeqCst);
        if seq == 0 {
            return;
        }
        for range in self.ranges.iter().rev() {
            if let Some(mut buffer) = range.buffer.try_lock() {
                range.encode(&mut buffer, &self.stripes, seq);
            }
        }
    }
}

/// [`STRIPES_PER_RANGE`] consecutive stripes.
#[derive(Debug)]
struct StripeRange {
    first_stripe: usize,
    /// One bit per stripe, set if its dirty list may be non-empty.
    dirty_stripes: CachePadded<AtomicU64>,
    /// Lock order: this, then a stripe.
    buffer: CachePadded<Mutex<RangeBuffer>>,
}

#[derive(Debug, Default)]
struct RangeBuffer {
    /// The last commit for which the range was encoded.
    seq: u64,
    /// That commit's groups, until the committer moves them into its record.
    groups: Vec<u8>,
    /// A spare dirty list.
    scratch: Vec<DirtyKey>,
    /// Still set after a panic during encoding, which may have lost changes.
    is_encoding: bool,
}

impl StripeRange {
    fn new(index: usize) -> Self {
        Self {
            first_stripe: index * STRIPES_PER_RANGE,
            dirty_stripes: CachePadded::default(),
            buffer: CachePadded::default(),
        }
    }

    /// Encodes the range's changes for commit `seq`, unless another thread has done so. That
    /// includes a helper that arrives after its commit has finished.
    fn encode(&self, buffer: &mut RangeBuffer, stripes: &Stripes, seq: u64) {
        if buffer.seq >= seq {
            return;
        }
        buffer.seq = seq;
        buffer.is_encoding = true;

        let mut writer = GroupWriter::new(&mut buffer.groups);
        let mut bits = self.dirty_stripes.swap(0, SeqCst);
        while bits != 0 {
            let mut stripe = stripes.lock_index(self.first_stripe + bits.trailing_zeros() as usize);
            stripe.write_dirty(seq, &mut writer, &mut buffer.scratch, |id| {
                stripes.prefetch_slot(id.slot());
                stripes.prefetch_record(id);
            });
            stripe.write_heartbeats(seq, &mut writer);
            // Clear the lowest set bit.
            bits &= bits - 1;
        }
        writer.finish();
        buffer.is_encoding = false;
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use ratelimit_algorithm::reservation::Reservations;
    use ratelimit_core::types::StateId;

    use super::*;
    use crate::table::stripe::memory::TableMemory;
    use crate::table::stripe::record_map::StateRecord;

    #[test]
    #[should_panic(expected = "a thread panicked in commit 1")]
    fn a_commit_fails_if_a_helper_has_panicked() {
        let memory = Arc::new(TableMemory::new(STRIPE_COUNT));
        let stripes = Stripes::new(memory, &Arc::default(), true);
        let commits = CommitSequencer::new(stripes.clone(), NodeId(1), 1, Arc::default());
        // A dirty key in an absent slot cannot be encoded.
        let mut stripe = stripes.lock_index(0);
        let record = StateRecord {
            id: StateId(7),
            state: ratelimit_algorithm::KeyState::new(),
        };
        let index = stripe.insert(record, Reservations::new());
        stripe.mark_dirty(index, SlotTime::ZERO);
        let seq = commits.register_change(0);
        drop(stripe);

        let range = &commits.ranges[0];
        let help = || {
            let mut buffer = range.buffer.lock();
            range.encode(&mut buffer, &stripes, seq);
        };
        catch_unwind(AssertUnwindSafe(help)).unwrap_err();
        commits.take(SlotTime::ZERO, &mut Vec::new());
    }
}
