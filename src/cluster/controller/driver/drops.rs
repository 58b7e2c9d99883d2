//! Deletes the data of slots that this node no longer holds, a few thousand keys at a time.
//!
//! Consensus has durably marked that data as invalid (R8), so it may be deleted at any time before
//! the slot is installed again.

use ratelimit_core::types::{Slot, SlotConfig, SlotSet};
use ratelimit_engine::Engine;

use crate::consensus::Consensus;

/// The slots whose data has yet to be deleted. A failure to do so trips the fail-stop latch.
#[derive(Debug, Default)]
pub(super) struct PendingDrops {
    slots: SlotSet,
}

impl PendingDrops {
    /// The slots that were still pending when the previous process ended.
    pub(super) fn recover(engine: &Engine, consensus: &Consensus) -> Self {
        let is_left_over = |&slot: &Slot| {
            let state = consensus.acceptor_state(slot);
            let has_moved_away = |chosen: SlotConfig| {
                !chosen.replicas.contains(engine.info().node) && state.promised <= chosen.epoch
            };
            !state.has_data() && state.chosen.is_some_and(has_moved_away)
        };
        let local = engine.table().slots().local();
        Self {
            slots: local.iter().filter(is_left_over).collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn add(&mut self, slots: &SlotSet) {
        self.slots.extend(slots.iter());
    }

    /// Deletes the next few slots.
    pub(super) fn step(&mut self, engine: &Engine) {
        if self.is_empty() {
            return;
        }
        let keys_per_slot = engine.slots().keys_per_slot().max(1);
        let slot_count = engine.slots().keys_per_step().div_ceil(keys_per_slot);
        let next = self.slots.iter().take(slot_count).collect();
        self.drop_if_pending(engine, &next);
    }

    /// Deletes those of `slots` that are pending. This must precede their installation, or a later
    /// step would delete the new data.
    pub(super) fn drop_if_pending(&mut self, engine: &Engine, slots: &SlotSet) {
        let due = &self.slots & slots;
        if !due.is_empty() {
            self.slots = &self.slots - &due;
            engine.slots().drop_slots(&due).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::policy::Durability;
    use ratelimit_core::types::{Epoch, NodeId};
    use ratelimit_engine::NodeRole;
    use ratelimit_engine::test_util::{check, open_engine, options, policies};

    use super::*;
    use crate::consensus::{AcceptorState, ConsensusConfig};

    fn engine_with(keys: usize) -> std::sync::Arc<Engine> {
        let mut options = options(None, NodeRole::Standalone);
        options.max_keys = u64::MAX;
        let engine = open_engine(&options, &policies(Durability::None)).unwrap();
        check(&engine, 0..keys);
        engine
    }

    #[tokio::test]
    async fn a_step_drops_about_as_many_keys_of_a_large_table_as_of_a_small_one() {
        for keys in [10_000, 80_000] {
            let engine = engine_with(keys);
            let mut drops = PendingDrops::default();
            drops.add(&Slot::all().collect());
            while !drops.is_empty() {
                let before = engine.table().key_count();
                drops.step(&engine);
                let dropped = before - engine.table().key_count();
                assert!(dropped < 6000, "{dropped} of {keys} keys");
            }
            assert_eq!(engine.table().key_count(), 0);
        }
    }

    #[tokio::test]
    async fn a_restart_resumes_only_with_invalid_data_of_slots_that_have_moved_away() {
        let engine = engine_with(0);
        let local = engine.info().node;
        let other = NodeId(!local.0);
        let invalid = |owner| {
            let mut state = AcceptorState::bootstrap(owner);
            state.mark_data_loss(true);
            state
        };
        let mut contested = invalid(other);
        contested.promised = Epoch {
            counter: 9,
            node: other,
        };

        let mut states = vec![None; Slot::count()];
        states[0] = Some(invalid(other));
        states[1] = Some(invalid(local));
        states[2] = Some(AcceptorState::bootstrap(other));
        states[3] = Some(contested);
        let consensus = Consensus::new(local, states, ConsensusConfig::default(), 0);
        let drops = PendingDrops::recover(&engine, &consensus);
        assert_eq!(drops.slots, Slot::all().take(1).collect());
    }
}
