//! Slots move between two nodes, interleaved with all other operations. No decision may change, and
//! no slot clock may outrun real time.

use proptest::prelude::*;
use ratelimit_core::policy::Limits;
use ratelimit_core::types::{Epoch, NodeId, Slot, SlotTime};

use super::harness::{
    KEY_COUNT, SLOTS, Step, TestNode, any_step, capacity, limits, ms, one_or_two_limits, slot_set,
    start_of, state_id,
};
use super::model::Model;
use crate::table::Tenure;
use crate::table::codec::manifest::SlotManifest;

#[derive(Debug, Clone, Copy)]
enum Action {
    Step(Step),
    HandOff {
        slot: usize,
        /// The owner re-elects itself after the freeze.
        abort: bool,
    },
    Restart {
        node: usize,
    },
    StepCheckpoints,
    AbandonCheckpoints,
    SaveNear {
        key: u8,
    },
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        20 => any_step().prop_map(Action::Step),
        3 => (0..2usize, prop::bool::weighted(0.3)).prop_map(|(slot, abort)| Action::HandOff { slot, abort }),
        1 => (0..2usize).prop_map(|node| Action::Restart { node }),
    ]
}

/// Mixes the single steps of checkpoints, and more crashes, into [`any_action`].
fn any_action_during_checkpoints() -> impl Strategy<Value = Action> {
    prop_oneof![
        24 => any_action(),
        14 => Just(Action::StepCheckpoints),
        1 => Just(Action::AbandonCheckpoints),
        1 => (0..KEY_COUNT).prop_map(|key| Action::SaveNear { key }),
        1 => (0..2usize).prop_map(|node| Action::Restart { node }),
    ]
}

/// What the nodes' clocks show at real time zero.
const CLOCK_OFFSETS_US: [u64; 2] = [5_000_700, 300];

struct TwoNodes {
    nodes: [TestNode; 2],
    /// How slow each node's clock is, in thousandths.
    slowness: [u64; 2],
    real_us: u64,
    /// The owner of each of [`SLOTS`].
    owners: [usize; 2],
    epoch_counter: u64,
    /// The real time and the slot time at which each slot's clock was first read.
    first_readings: [Option<(u64, SlotTime)>; 2],
    model: Model,
}

impl TwoNodes {
    fn new(limits: &Limits, max_keys: u64, slowness: [u64; 2]) -> Self {
        let mut cluster = Self {
            nodes: [1, 2].map(|id| TestNode::new(NodeId(id), limits.clone(), capacity(max_keys))),
            slowness,
            real_us: 0,
            owners: [0, 0],
            epoch_counter: 0,
            first_readings: [None; 2],
            model: Model::default(),
        };
        cluster.advance(0);
        for slot in SLOTS {
            let epoch = cluster.next_epoch(0);
            cluster.nodes[0].take_over(slot, epoch, &[], SlotTime::ZERO);
        }
        cluster
    }

    fn advance(&mut self, elapsed_us: u64) {
        self.real_us += elapsed_us;
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let local_us = self.real_us - self.real_us * self.slowness[index] / 1000;
            node.now = ms((CLOCK_OFFSETS_US[index] + local_us) / 1000);
        }
    }

    fn next_epoch(&mut self, node: usize) -> Epoch {
        self.epoch_counter += 1;
        Epoch {
            counter: self.epoch_counter,
            node: self.nodes[node].id,
        }
    }

    /// Returns the owner of `key`, after asserting that its slot's clock has not outrun real time.
    fn owner_of(&mut self, key: u8) -> usize {
        let slot = state_id(key).slot();
        let owner = self.owners[slot.index()];
        let now = self.nodes[owner]
            .table
            .slots()
            .time(slot, self.nodes[owner].now);
        let (first_us, first) =
            *self.first_readings[slot.index()].get_or_insert((self.real_us, now));
        assert!(now >= first, "the slot clock went backwards");
        // Readings are truncated to milliseconds.
        assert!(
            now.ms_since(first) * 1000 < self.real_us - first_us + 1000,
            "the slot clock outran real time"
        );
        owner
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::HandOff { slot, abort } => self.hand_off(SLOTS[slot], abort),
            Action::Restart { node } => self.restart(node),
            Action::StepCheckpoints => {
                for node in &mut self.nodes {
                    node.step_checkpoint();
                }
            }
            Action::AbandonCheckpoints => {
                self.nodes.iter_mut().for_each(TestNode::abandon_checkpoint);
            }
            Action::SaveNear { key } => {
                let owner = self.owner_of(key);
                self.nodes[owner].save_near(key);
            }
            Action::Step(Step::Wait(ms)) => self.advance(ms * 997),
            Action::Step(Step::Commit) => self.nodes.iter_mut().for_each(TestNode::commit),
            Action::Step(Step::Checkpoint) => self.nodes.iter_mut().for_each(TestNode::checkpoint),
            Action::Step(Step::Sweep | Step::Restart) => {
                self.nodes.iter().for_each(TestNode::sweep_and_evict);
            }
            Action::Step(
                step @ (Step::Check { key, .. }
                | Step::Refund { key, .. }
                | Step::Reserve { key, .. }
                | Step::Settle { key, .. }
                | Step::Charge { key, .. }
                | Step::Reset { key }),
            ) => {
                let owner = self.owner_of(key);
                self.model.apply(&mut self.nodes[owner], key, step);
            }
        }
    }

    fn hand_off(&mut self, slot: Slot, abort: bool) {
        let from = self.owners[slot.index()];
        let source = &mut self.nodes[from];
        source.table.slots().freeze(&slot_set(&[slot]), source.now);
        source.commit();
        let (rows, clock) = source.snapshot(slot);
        self.advance(333);
        if abort {
            self.reelect(from, slot, clock);
        } else {
            let epoch = self.next_epoch(1 - from);
            self.nodes[1 - from].take_over(slot, epoch, &rows, clock);
            self.nodes[from].drop_slot(slot);
            self.owners[slot.index()] = 1 - from;
        }
    }

    fn restart(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let epochs = SLOTS.map(|slot| node.table.slots().position(slot).epoch);
        node.commit();
        node.restart_from_manifests();
        for (slot, epoch) in SLOTS.into_iter().zip(epochs) {
            let node = &self.nodes[index];
            assert_eq!(
                node.table.slots().contains(slot),
                self.owners[slot.index()] == index
            );
            if node.table.slots().contains(slot) {
                assert_eq!(node.table.slots().position(slot).epoch, epoch);
                assert!(
                    node.table.slots().serve(slot, epoch, Tenure(0)).is_err(),
                    "served an epoch from before the restart"
                );
                let clock = node.table.slots().time(slot, node.now);
                self.reelect(index, slot, clock);
            }
        }
    }

    /// Serves a node's own copy of `slot` in a new epoch.
    fn reelect(&mut self, index: usize, slot: Slot, clock: SlotTime) {
        let epoch = self.next_epoch(index);
        let node = &mut self.nodes[index];
        let installed =
            node.table
                .slots()
                .manifest_for_local_state(slot, start_of(epoch), 0, clock, node.now);
        node.disk
            .manifests
            .insert(slot, SlotManifest::Installed(installed));
        node.table.slots().install_local_state(slot, &installed);
        node.table.slots().serve(slot, epoch, Tenure(0)).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn hand_offs_never_change_a_decision_or_speed_up_a_clock(
        actions in prop::collection::vec(any_action(), 1..200),
        limits in one_or_two_limits(),
        max_keys in 2..14u64,
        slowness in prop::array::uniform2(0..50u64),
    ) {
        let mut cluster = TwoNodes::new(&limits, max_keys, slowness);
        for action in actions {
            cluster.apply(action);
        }
        for key in cluster.model.keys() {
            let owner = cluster.owner_of(key);
            cluster.model.assert_same_peek(&mut cluster.nodes[owner], key);
        }
    }

    #[test]
    fn a_crash_in_the_middle_of_a_checkpoint_loses_no_count(
        actions in prop::collection::vec(any_action_during_checkpoints(), 1..200),
        limits in one_or_two_limits(),
        max_keys in 4..14u64,
    ) {
        let mut cluster = TwoNodes::new(&limits, max_keys, [0, 0]);
        for action in actions {
            cluster.apply(action);
        }
        cluster.restart(0);
        cluster.restart(1);
        for key in cluster.model.keys() {
            let owner = cluster.owner_of(key);
            cluster.model.assert_same_peek(&mut cluster.nodes[owner], key);
        }
    }

    #[test]
    fn repeated_hand_offs_do_not_accumulate_rounding_gains_in_the_clock(
        moves in prop::collection::vec((0..3usize, 0..2500u64), 1..60),
        offsets_us in prop::array::uniform3(0..10_000_000u64),
    ) {
        let node_time = |node: usize, real_us: u64| ms((offsets_us[node] + real_us) / 1000);
        let slot = SLOTS[0];
        let mut nodes = [1, 2, 3].map(|id| TestNode::new(NodeId(id), limits("1/s"), capacity(1)));
        let mut real_us = 0;
        let mut clock = SlotTime::ZERO;
        let mut owner = None::<usize>;
        for (counter, (to, wait_us)) in (0..).zip(moves) {
            if let Some(from) = owner {
                let table = &nodes[from].table;
                let now = node_time(from, real_us);
                table.slots().freeze(&slot_set(&[slot]), now);
                let previous = std::mem::replace(&mut clock, table.slots().time(slot, now));
                prop_assert!(clock >= previous);
                prop_assert!(clock.as_ms() * 1000 <= real_us, "{clock} after {real_us} us");
            }
            let node = &mut nodes[to];
            node.now = node_time(to, real_us);
            node.take_over(slot, Epoch { counter, node: node.id }, &[], clock);
            owner = Some(to);
            real_us += wait_us;
        }
    }
}
