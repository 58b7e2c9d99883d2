//! A lock-free view of which slots are served and what their clocks show.
//!
//! Routing uses it to find out whether a slot is served, and the store's compaction filter to drop
//! expired rows. Decisions never rely on it: it may lag behind the state under the stripe locks,
//! although it never shows a time that a slot has not reached.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use ratelimit_core::types::{Slot, SlotArray, SlotTime};

/// The offset of a slot that is not served.
const NOT_SERVED: i64 = i64::MIN;

#[derive(Debug)]
pub(crate) struct SlotClocks {
    /// The node's clock as last published, or 0 until recovery is complete.
    node_ms: AtomicU64,
    /// Each served slot's clock minus the node's.
    offsets: SlotArray<AtomicI64>,
    /// The time last reported by the owner of each followed slot, or 0.
    replica_ms: SlotArray<AtomicU64>,
}

impl Default for SlotClocks {
    fn default() -> Self {
        Self {
            node_ms: AtomicU64::new(0),
            offsets: SlotArray::from_fn(|_| AtomicI64::new(NOT_SERVED)),
            replica_ms: SlotArray::default(),
        }
    }
}

impl SlotClocks {
    /// Publishes the node's current time.
    pub(crate) fn publish(&self, node_now: SlotTime) {
        self.node_ms.store(node_now.as_ms(), Ordering::Release);
    }

    pub(crate) fn is_served(&self, slot: Slot) -> bool {
        self.offsets[slot].load(Ordering::Acquire) != NOT_SERVED
    }

    /// Returns a time that the slot's clock has reached, or `None` if the slot is neither served
    /// nor followed, or no time has been published yet.
    pub(crate) fn lower_bound(&self, slot: Slot) -> Option<SlotTime> {
        // Read the node's time first. If the slot is reinstalled in between, an old time plus the
        // new offset is still a lower bound.
        let node_ms = self.node_ms.load(Ordering::Acquire);
        let offset = self.offsets[slot].load(Ordering::Acquire);
        if offset == NOT_SERVED {
            let replica_ms = self.replica_ms[slot].load(Ordering::Acquire);
            return (replica_ms > 0).then(|| SlotTime::from_ms(replica_ms));
        }
        (node_ms > 0).then(|| SlotTime::from_ms(node_ms).shifted(offset))
    }

    /// Publishes the time reported by the owner of a followed slot.
    pub(crate) fn set_replica_time(&self, slot: Slot, time: SlotTime) {
        self.replica_ms[slot].store(time.as_ms(), Ordering::Release);
    }

    /// Marks the slot as served.
    pub(crate) fn open(&self, slot: Slot, offset_ms: i64) {
        self.set_replica_time(slot, SlotTime::ZERO);
        self.offsets[slot].store(offset_ms.max(NOT_SERVED + 1), Ordering::Release);
    }

    /// Marks the slot as neither served nor followed.
    pub(crate) fn close(&self, slot: Slot) {
        self.set_replica_time(slot, SlotTime::ZERO);
        self.offsets[slot].store(NOT_SERVED, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_known_while_its_slot_is_served_and_a_time_was_published() {
        let clocks = SlotClocks::default();
        let slot = Slot::new(7).unwrap();
        clocks.open(slot, -30);
        assert_eq!(
            (clocks.is_served(slot), clocks.lower_bound(slot)),
            (true, None)
        );
        clocks.publish(SlotTime::from_ms(100));
        assert_eq!(clocks.lower_bound(slot), Some(SlotTime::from_ms(70)));
        assert_eq!(clocks.lower_bound(Slot::new(8).unwrap()), None);
        clocks.close(slot);
        assert_eq!(
            (clocks.is_served(slot), clocks.lower_bound(slot)),
            (false, None)
        );
    }

    #[test]
    fn a_followed_slot_shows_the_time_reported_by_its_owner() {
        let clocks = SlotClocks::default();
        let slot = Slot::new(7).unwrap();
        clocks.set_replica_time(slot, SlotTime::from_ms(50));
        clocks.publish(SlotTime::from_ms(100));
        let reported = Some(SlotTime::from_ms(50));
        assert_eq!(
            (clocks.is_served(slot), clocks.lower_bound(slot)),
            (false, reported)
        );
        clocks.close(slot);
        assert_eq!(clocks.lower_bound(slot), None);
        clocks.set_replica_time(slot, SlotTime::from_ms(60));
        clocks.open(slot, -30);
        assert_eq!(clocks.lower_bound(slot), Some(SlotTime::from_ms(70)));
        clocks.close(slot);
        assert_eq!(clocks.lower_bound(slot), None);
    }
}
