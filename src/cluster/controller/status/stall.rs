//! Measures for how long the slots that have to catch up or move have made no progress.

use std::time::Duration;

use ratelimit_core::types::{MonoTime, SlotSet};

/// There is progress when a slot settles, or when the running transfers have received more bytes
/// than at any time since a slot last settled. So a transfer that keeps failing at the same point
/// makes no progress.
#[derive(Debug, Default)]
pub(in crate::controller) struct StallTimer {
    unsettled: SlotSet,
    most_bytes: u64,
    last_progress: MonoTime,
}

impl StallTimer {
    /// `bytes` is what the running transfers have received.
    pub(in crate::controller) fn update(&mut self, unsettled: SlotSet, bytes: u64, now: MonoTime) {
        let was_idle = self.unsettled.is_empty();
        let has_any_settled = !(&self.unsettled - &unsettled).is_empty();
        if was_idle || has_any_settled || bytes > self.most_bytes {
            self.most_bytes = bytes;
            self.last_progress = now;
        }
        self.unsettled = unsettled;
    }

    /// The time since the last progress, or `None` if all slots are settled.
    pub(in crate::controller) fn elapsed(&self, now: MonoTime) -> Option<Duration> {
        (!self.unsettled.is_empty()).then(|| now.since(self.last_progress))
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::Slot;

    use super::*;

    #[test]
    fn only_a_settled_slot_or_a_longer_transfer_is_progress() {
        let mut timer = StallTimer::default();
        let mut now = MonoTime::default();
        for (step, unsettled, bytes, expected) in [
            ("idle", 0..0, 0, None),
            ("work appears", 0..2, 0, Some(0)),
            ("more work appears", 0..3, 0, Some(1)),
            ("a transfer runs", 0..3, 500, Some(0)),
            ("it starts over", 0..3, 100, Some(1)),
            ("it gets no further", 0..3, 500, Some(2)),
            ("a slot settles", 1..4, 0, Some(0)),
            ("the next transfer runs", 1..4, 100, Some(0)),
            ("all have settled", 0..0, 0, None),
        ] {
            now = now.plus(Duration::from_secs(1));
            timer.update(unsettled.filter_map(Slot::new).collect(), bytes, now);
            assert_eq!(
                timer.elapsed(now),
                expected.map(Duration::from_secs),
                "{step}"
            );
        }
    }
}
