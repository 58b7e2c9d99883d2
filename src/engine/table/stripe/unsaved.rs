//! The keys that a checkpoint has to write, so that it need not search the table for them.

use std::collections::VecDeque;

use ratelimit_core::types::StateId;

/// An emptied queue keeps room for this many ids.
const RETAINED_CAPACITY: usize = 256;

/// One stripe's unsaved keys, in the order of their first unsaved change.
///
/// **Invariant**: if the table has a store, every record that is flagged
/// [`UNSAVED`](super::record_map::StateFlags::UNSAVED) is in the queue. A missing one would lose its
/// counts when the WAL is truncated. The reverse does not hold: an id stays queued if its record is
/// removed, or is saved out of turn.
#[derive(Debug)]
pub(crate) struct UnsavedKeys {
    queue: VecDeque<StateId>,
    /// The number of flagged records.
    count: u64,
    /// Without a store, no checkpoint would ever empty the queue, so nothing is put in.
    has_store: bool,
}

impl UnsavedKeys {
    pub(super) const fn new(has_store: bool) -> Self {
        Self {
            queue: VecDeque::new(),
            count: 0,
            has_store,
        }
    }

    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn queue_len(&self) -> usize {
        self.queue.len()
    }

    /// Call this when a record gets the flag.
    #[inline]
    pub(super) fn on_flagged(&mut self, id: StateId) {
        self.count += 1;
        if self.has_store {
            self.queue.push_back(id);
        }
    }

    /// Call this when a record loses the flag, or is removed with it.
    pub(super) const fn on_unflagged(&mut self) {
        self.count -= 1;
    }

    /// Removes up to `max_ids` of the oldest ids. The caller must save their records.
    pub(super) fn take_oldest(&mut self, max_ids: usize) -> Vec<StateId> {
        let taken = max_ids.min(self.queue.len());
        let ids = self.queue.drain(..taken).collect();
        if self.queue.len() <= RETAINED_CAPACITY {
            self.queue.shrink_to(RETAINED_CAPACITY);
        }
        ids
    }
}
