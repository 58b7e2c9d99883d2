//! The slot clocks that an owner sends on one stream.
//!
//! A slot's clock runs at the same pace as its owner's. So unless slots move, all clocks advance by
//! the same time between two frames, and one number can stand for thousands of entries. Both ends
//! keep a [`StreamClocks`], and apply the same frames to it.

use ratelimit_core::protocol::replication::{OwnerFrame, SlotClock};

/// The clocks that the replica has been sent last.
#[derive(Debug, Default)]
pub(super) struct StreamClocks(Vec<SlotClock>);

impl StreamClocks {
    pub(super) fn as_slice(&self) -> &[SlotClock] {
        &self.0
    }

    /// Applies [`OwnerFrame::Clocks`].
    pub(super) fn replace(&mut self, clocks: Vec<SlotClock>) {
        self.0 = clocks;
    }

    /// Applies [`OwnerFrame::ClocksAdvanced`].
    pub(super) fn advance(&mut self, ms: u64) {
        for clock in &mut self.0 {
            clock.time = clock.time.plus_ms(ms);
        }
    }

    /// Returns the shortest frame that gives the replica exactly `clocks`. It must be sent.
    pub(super) fn next_frame(&mut self, clocks: Vec<SlotClock>) -> OwnerFrame<'static> {
        // Assume that all clocks have advanced as much as the first, and check that.
        let ms = match (self.0.first(), clocks.first()) {
            (Some(before), Some(now)) => now.time.ms_since(before.time),
            _ => 0,
        };
        self.advance(ms);
        if self.0 == clocks {
            return OwnerFrame::ClocksAdvanced { ms };
        }

        self.replace(clocks.clone());
        OwnerFrame::Clocks { slots: clocks }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use ratelimit_core::types::{Slot, SlotTime};

    use super::*;

    /// What happens to one slot between two frames.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Change {
        Runs,
        /// It is frozen, so its clock stands still.
        Stands,
        /// It gets a new epoch, whose clock may start earlier.
        Restarts,
        /// It is not replicated on the stream this time.
        IsAbsent,
    }

    fn change() -> impl Strategy<Value = Change> {
        prop_oneof![
            12 => Just(Change::Runs),
            1 => Just(Change::Stands),
            1 => Just(Change::Restarts),
            1 => Just(Change::IsAbsent),
        ]
    }

    proptest! {
        #[test]
        fn the_replica_gets_exactly_the_owners_clocks_and_a_list_only_after_a_change(
            rounds in vec((0..500_u64, vec(change(), 3)), 1..30)
        ) {
            let start = |number: u16| SlotClock {
                slot: Slot::new(number).unwrap(),
                epoch_counter: 1,
                time: SlotTime::from_ms(1000 * u64::from(number)),
            };
            let mut slots = [0, 1, 2].map(start);
            let mut owner = StreamClocks::default();
            let mut replica = StreamClocks::default();
            for (elapsed_ms, changes) in rounds {
                let had_all_slots = replica.as_slice().len() == slots.len();
                let mut clocks = Vec::new();
                for (clock, change) in slots.iter_mut().zip(&changes) {
                    match change {
                        Change::Runs => clock.time = clock.time.plus_ms(elapsed_ms),
                        Change::Stands => {}
                        Change::Restarts => {
                            clock.epoch_counter += 1;
                            clock.time = clock.time.minus_ms(elapsed_ms);
                        }
                        Change::IsAbsent => continue,
                    }
                    clocks.push(*clock);
                }

                let frame = owner.next_frame(clocks.clone());
                if had_all_slots && changes == [Change::Runs; 3] {
                    prop_assert_eq!(&frame, &OwnerFrame::ClocksAdvanced { ms: elapsed_ms });
                }
                if let OwnerFrame::Clocks { slots } = frame {
                    replica.replace(slots);
                } else if let OwnerFrame::ClocksAdvanced { ms } = frame {
                    replica.advance(ms);
                }
                prop_assert_eq!(replica.as_slice(), clocks);
            }
        }
    }
}
