//! However the owner's commits arrive, a replica either reaches the owner's state or rejects them.

use std::collections::BTreeMap;

use proptest::prelude::*;
use ratelimit_algorithm::reservation::{Purpose, ReservationEntry, ResetMarker};
use ratelimit_algorithm::window::Bucket;
use ratelimit_core::types::{
    GrantedPermits, NodeId, Position, ReservationId, Slot, SlotPosition, SlotTime, StateId,
};

use super::harness::{
    KEY_COUNT, OWNER, SLOTS, Step, TestNode, any_step, capacity, epoch, limits, ms, slot_set,
    start_of, state_id,
};
use crate::table::codec::commit_record::{SlotGroup, split_groups};
use crate::table::codec::{Row, commit_record, decode_row, quarantine_row};
use crate::table::{
    FuzzySnapshot, GroupOutcome, KeyUpdate, ReplicaApplier, ReservationRequest, RowStore,
    StampedVerdict, Table, TableLoadError, Tenure,
};

const SLOT: Slot = SLOTS[0];

/// The owner of both test slots.
struct TestOwner {
    node: TestNode,
    last_grants: BTreeMap<u8, GrantedPermits>,
    last_reservations: BTreeMap<u8, u64>,
}

impl TestOwner {
    fn new(max_keys: u64) -> Self {
        let mut node = TestNode::new(OWNER, limits("100/s"), capacity(max_keys));
        for slot in SLOTS {
            node.take_over(slot, epoch(1), &[], SlotTime::ZERO);
        }
        node.now = ms(5000);
        Self {
            node,
            last_grants: BTreeMap::new(),
            last_reservations: BTreeMap::new(),
        }
    }

    fn apply(&mut self, step: Step) {
        let node = &mut self.node;
        match step {
            Step::Wait(ms) => node.now = node.now.plus_ms(ms),
            Step::Commit | Step::Restart => node.commit(),
            Step::Checkpoint => node.checkpoint(),
            Step::Sweep => node.sweep_and_evict(),
            Step::Check { key, cost } => {
                if let Ok(StampedVerdict {
                    at,
                    commit_seq: Some(_),
                    ..
                }) = node.check(key, cost)
                {
                    self.last_grants.insert(key, GrantedPermits::new(at, cost));
                }
            }
            Step::Refund { key, cost } => {
                if let Some(mut grant) = self.last_grants.remove(&key) {
                    grant.cost = grant.cost.min(cost);
                    node.refund(key, grant).unwrap();
                }
            }
            Step::Reserve { key, cost } => {
                let id = self.last_reservations.entry(key).or_default();
                *id += 1;
                let request = ReservationRequest {
                    id: ReservationId(*id),
                    idempotency_key: None,
                    ttl_ms: 700,
                    purpose: Purpose::Estimate,
                };
                let outcome = node.reserve(key, cost, request);
                assert!(outcome.is_ok(), "{outcome:?}");
            }
            Step::Settle { key, actual } => {
                let last = self.last_reservations.get(&key).copied().unwrap_or(0);
                let id = ReservationId(last.saturating_sub(actual % 3));
                node.update(key, KeyUpdate::Settle(id, actual)).ok();
            }
            Step::Charge { key, cost } => {
                node.charge(key, cost).unwrap().unwrap();
            }
            Step::Reset { key } => {
                node.update(key, KeyUpdate::Reset).unwrap();
            }
        }
    }

    /// Commits, and returns the encoded groups of all commits since the last call.
    fn take_groups(&mut self) -> Vec<Vec<u8>> {
        self.node.commit();
        let mut groups = Vec::new();
        for record in std::mem::take(&mut self.node.history).values() {
            let (_, parsed) = commit_record::parse(record).unwrap();
            groups.extend(parsed.map(|group| group.unwrap().raw().to_vec()));
        }
        groups
    }

    /// Grants a check and returns the group that replicates it.
    fn grant(&mut self, key: u8, cost: u64) -> Vec<u8> {
        self.apply(Step::Check { key, cost });
        self.take_groups().pop().unwrap()
    }

    fn position(&self, slot: Slot) -> Position {
        self.node.table.slots().position(slot)
    }

    /// An empty replica that follows both slots from their current positions.
    fn new_replica(&self, max_keys: u64) -> TestNode {
        let mut replica = TestNode::new(NodeId(2), self.node.limits.clone(), capacity(max_keys));
        for slot in SLOTS {
            follow_from(&mut replica, slot, self.position(slot), &[], self.node.now);
        }
        replica
    }

    #[track_caller]
    fn assert_replicated(&self, replica: &TestNode) {
        for key in 0..KEY_COUNT {
            let live = |node| live_state(node, state_id(key), self.node.now);
            assert_eq!(live(replica), live(&self.node), "key {key}");
        }
        for slot in SLOTS {
            assert_eq!(replica.table.slots().position(slot), self.position(slot));
        }
    }
}

fn follow_from(
    replica: &mut TestNode,
    slot: Slot,
    position: Position,
    rows: &[Row],
    clock: SlotTime,
) {
    let installed = replica
        .table
        .slots()
        .manifest(position, position, clock, ms(1));
    replica.install(slot, rows, installed);
    replica.table.slots().follow(slot, position.epoch).unwrap();
}

/// A key's unexpired buckets and reservations, and its reset marker.
fn live_state(
    node: &TestNode,
    id: StateId,
    now: SlotTime,
) -> (Vec<Bucket>, Vec<ReservationEntry>, Option<ResetMarker>) {
    let Some(row) = node.current_rows(id.slot()).remove(&id) else {
        return Default::default();
    };
    let decoded = decode_row(id, &row).unwrap();
    let oldest = decoded.key.windows().next().unwrap().oldest_live_start(now);
    let buckets = decoded.key.buckets(0).into_iter();
    let reset_marker = decoded.reservations.reset_marker();
    (
        buckets.filter(|bucket| bucket.start >= oldest).collect(),
        decoded.reservations.open_at(now).copied().collect(),
        reset_marker.filter(|marker| marker.expires_at > now),
    )
}

fn group(raw: &[u8]) -> SlotGroup<'_> {
    split_groups(OWNER, raw).next().unwrap().unwrap()
}

fn apply_once(
    table: &Table,
    group: SlotGroup<'_>,
    store: &impl RowStore,
) -> Result<GroupOutcome, TableLoadError> {
    let mut result = None;
    ReplicaApplier::new(table, store).apply_groups(&[group], |_, outcome| result = Some(outcome));
    result.unwrap()
}

/// Applies a group, freeing capacity when the table is full, as a node does.
fn apply(replica: &mut TestNode, raw: &[u8]) -> GroupOutcome {
    for _ in 0..3 {
        let outcome = apply_once(&replica.table, group(raw), &replica.disk).unwrap();
        if outcome != GroupOutcome::Full {
            return outcome;
        }
        replica.checkpoint();
        replica.table.evictor().evict_to_target(replica.now);
    }
    panic!("the replica's table stayed full")
}

proptest! {
    #[test]
    fn groups_in_any_order_are_applied_in_sequence_or_rejected(
        steps in prop::collection::vec(any_step(), 1..150),
        deliveries in prop::collection::vec((any::<prop::sample::Index>(), 0..4u8), 0..60),
        max_keys in prop::sample::select(vec![5u64, 100]),
    ) {
        let mut owner = TestOwner::new(100);
        let mut replica = owner.new_replica(max_keys);
        for step in steps {
            owner.apply(step);
        }
        let groups = owner.take_groups();
        for (index, maintenance) in deliveries.into_iter().filter(|_| !groups.is_empty()) {
            let raw = index.get(&groups);
            let SlotGroup { slot, position, .. } = group(raw);
            let before = replica.table.slots().position(slot);
            let (expected, after) = if position.index <= before.index {
                (GroupOutcome::Duplicate, before)
            } else if position.index == before.index + 1 {
                (GroupOutcome::Applied, position)
            } else {
                (GroupOutcome::Gap { position: before }, before)
            };
            prop_assert_eq!(apply(&mut replica, raw), expected);
            prop_assert_eq!(replica.table.slots().position(slot), after);
            match maintenance {
                0 => replica.checkpoint(),
                1 => drop(replica.table.evictor().evict_to_target(replica.now)),
                2 => drop(replica.table.sweep(replica.now)),
                _ => {}
            }
        }
        for raw in &groups {
            apply(&mut replica, raw);
        }
        owner.assert_replicated(&replica);
    }

    #[test]
    fn catching_up_from_a_fuzzy_snapshot_reaches_the_owners_state(
        before in prop::collection::vec(any_step(), 0..80),
        during in prop::collection::vec((any_step(), any::<bool>()), 0..80),
        max_keys in prop::sample::select(vec![5u64, 100]),
    ) {
        let mut owner = TestOwner::new(max_keys);
        let mut replica = owner.new_replica(100);
        for step in before {
            owner.apply(step);
        }
        // The replica receives the commits from here on.
        owner.take_groups();
        let start_positions = SLOTS.map(|slot| owner.position(slot));

        let mut snapshot = FuzzySnapshot::new(slot_set(&SLOTS));
        let mut rows = Vec::new();
        let mut during = during.into_iter();
        while snapshot.next_chunk(&owner.node.table, &owner.node.disk, &mut rows).unwrap() {
            for (step, export_next_chunk) in during.by_ref() {
                owner.apply(step);
                if export_next_chunk {
                    break;
                }
            }
        }
        let clock = owner.node.now;
        during.for_each(|(step, _)| owner.apply(step));

        let latest_rows = Vec::from_iter(BTreeMap::from_iter(rows));
        for (slot, position) in SLOTS.into_iter().zip(start_positions) {
            follow_from(&mut replica, slot, position, &latest_rows, clock);
        }
        for raw in owner.take_groups() {
            prop_assert_eq!(apply(&mut replica, &raw), GroupOutcome::Applied);
        }
        owner.assert_replicated(&replica);
    }

    #[test]
    fn a_corrupted_group_advances_the_slot_only_if_reported_as_applied(
        garbage in prop::collection::vec(any::<u8>(), 0..200),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut owner = TestOwner::new(100);
        let replica = owner.new_replica(100);
        owner.apply(Step::Check { key: 2, cost: 3 });
        owner.apply(Step::Reserve { key: 4, cost: 3 });
        let mut raw = owner.take_groups().remove(0);
        raw.truncate(cut.index(raw.len()));
        raw.extend(garbage);
        for group in split_groups(OWNER, &raw).flatten() {
            let before = replica.table.slots().position(group.slot);
            let result = apply_once(&replica.table, group, &replica.disk);
            let advanced = replica.table.slots().position(group.slot) != before;
            prop_assert_eq!(advanced, result == Ok(GroupOutcome::Applied));
        }
    }
}

#[test]
fn a_patch_is_applied_to_the_reservations_of_an_evicted_state() {
    let mut owner = TestOwner::new(100);
    let mut replica = owner.new_replica(100);
    for _ in 0..4 {
        owner.apply(Step::Reserve { key: 2, cost: 1 });
        owner.apply(Step::Wait(5));
        assert_eq!(
            apply(&mut replica, &owner.take_groups()[0]),
            GroupOutcome::Applied
        );
        replica.checkpoint();
        assert_eq!(replica.table.evictor().evict_all(replica.now), 1);
    }
    assert_eq!(live_state(&replica, state_id(2), owner.node.now).1.len(), 4);
    owner.assert_replicated(&replica);
}

#[test]
fn a_slot_that_is_served_frozen_or_at_another_epoch_rejects_groups() {
    let mut owner = TestOwner::new(100);
    let mut replica = owner.new_replica(100);
    let position = owner.position(SLOT);
    let raw = owner.grant(2, 3);
    let not_following = |position| GroupOutcome::NotFollowing { position };

    replica
        .table
        .slots()
        .freeze(&slot_set(&[SLOT]), SlotTime::ZERO);
    assert!(!replica.table.slots().is_followed(SLOT));
    assert_eq!(apply(&mut replica, &raw), not_following(position));

    replica.table.slots().follow(SLOT, position.epoch).unwrap();
    assert!(replica.table.slots().is_followed(SLOT));
    let from_other_owner = split_groups(NodeId(7), &raw).next().unwrap().unwrap();
    let result = apply_once(&replica.table, from_other_owner, &replica.disk);
    assert_eq!(result, Ok(not_following(position)));
    assert!(replica.table.slots().follow(SLOT, epoch(2)).is_err());
    assert!(
        replica
            .table
            .slots()
            .serve(SLOT, position.epoch, Tenure(0))
            .is_err()
    );

    replica.table.slots().remove(SLOT);
    assert_eq!(
        apply(&mut replica, &raw),
        not_following(Position::default())
    );
    assert!(replica.table.slots().follow(SLOT, epoch(1)).is_err());

    let position = owner.position(SLOT);
    let follow_self = owner.node.table.slots().follow(SLOT, position.epoch);
    assert!(follow_self.is_err());
    assert_eq!(apply(&mut owner.node, &raw), not_following(position));
    assert!(owner.node.table.slots().is_served(SLOT));
}

#[test]
fn a_replicas_clock_shows_the_latest_time_reported_in_its_epoch() {
    let mut owner = TestOwner::new(100);
    let replica = owner.new_replica(100);
    let table = &replica.table;
    let start = owner.node.now;
    let much_later = ms(1_000_000);
    let clocks = || {
        (
            table.slots().time(SLOT, much_later),
            table.clocks().lower_bound(SLOT),
        )
    };
    assert_eq!(clocks(), (start, Some(start)), "the clock must not run");

    table
        .slots()
        .advance_replica_clock(SLOT, epoch(2), start.plus_ms(70));
    assert_eq!(clocks().0, start, "another epoch must be ignored");
    table
        .slots()
        .advance_replica_clock(SLOT, epoch(1), start.plus_ms(50));
    table
        .slots()
        .advance_replica_clock(SLOT, epoch(1), start.plus_ms(20));
    assert_eq!(clocks(), (start.plus_ms(50), Some(start.plus_ms(50))));

    owner.apply(Step::Wait(80));
    let result = apply_once(table, group(&owner.grant(2, 3)), &replica.disk);
    assert_eq!(result, Ok(GroupOutcome::Applied));
    let owner_time = start.plus_ms(79);
    assert_eq!(
        owner.node.table.slots().time(SLOT, owner.node.now),
        owner_time
    );
    assert_eq!(clocks(), (owner_time, Some(owner_time)));

    let report = |epoch| {
        owner
            .node
            .table
            .slots()
            .clocks(&[(SLOT, epoch)], owner.node.now)
    };
    assert_eq!(report(epoch(1))[0].time, owner_time);
    assert_eq!(report(epoch(2)), [], "the time is of another epoch");

    table.slots().freeze(&slot_set(&[SLOT]), much_later);
    assert_eq!(clocks(), (owner_time, None));
    table
        .slots()
        .advance_replica_clock(SLOT, epoch(1), start.plus_ms(900));
    assert_eq!(clocks().0, owner_time, "a frozen slot must ignore reports");
}

#[test]
fn a_replica_expires_buckets_and_states_by_the_owners_clock() {
    let mut owner = TestOwner::new(100);
    let mut replica = owner.new_replica(100);
    for _ in 0..400 {
        assert_eq!(
            apply(&mut replica, &owner.grant(2, 1)),
            GroupOutcome::Applied
        );
        owner.apply(Step::Wait(40));
        let stripe = replica.table.stripes().lock(SLOT);
        let record = stripe.records().get(state_id(2)).unwrap();
        assert!(record.state.buckets(0).len() <= 62);
    }
    replica.checkpoint();
    assert_eq!(replica.table.sweep(SlotTime::ZERO), 0);
    let later = owner.node.now.plus_ms(2000);
    replica
        .table
        .slots()
        .advance_replica_clock(SLOT, epoch(1), later);
    assert_eq!(replica.table.sweep(SlotTime::ZERO), 1);
    assert_eq!(replica.table.counters().keys, 0);
}

#[test]
fn adopting_an_epoch_requires_the_exact_position_to_be_durable() {
    let mut owner = TestOwner::new(100);
    let replica = owner.new_replica(100);
    let table = &replica.table;
    let before = table.slots().position(SLOT);
    apply_once(table, group(&owner.grant(2, 3)), &replica.disk).unwrap();
    let current = owner.position(SLOT);
    let next_epoch = epoch(9);
    let clock = ms(123);
    let try_adopt = |position| {
        let expected = SlotPosition {
            slot: SLOT,
            position,
            clock,
        };
        table
            .slots()
            .try_adopt_epoch(expected, next_epoch, ms(77), u64::MAX)
    };

    assert_eq!(try_adopt(before), None);
    assert_eq!(
        try_adopt(current),
        None,
        "the last commit is not in the WAL"
    );
    assert!(table.slots().is_followed(SLOT));
    assert_eq!(
        table.slots().durable_positions(u64::MAX)[0].position,
        before
    );

    table.slots().mark_journaled(SLOT, current);
    assert_eq!(
        table.slots().durable_positions(u64::MAX)[0].position,
        current
    );
    let installed = try_adopt(current).unwrap();
    assert_eq!(
        (installed.position, installed.clock),
        (start_of(next_epoch), clock)
    );
    assert_eq!(installed.replay_after, before, "the rest is in the WAL");
    assert!(!table.slots().is_followed(SLOT), "no commit may slip in");

    table.slots().install_local_state(SLOT, &installed);
    assert_eq!(table.slots().time(SLOT, ms(9999)), clock);
    table.slots().follow(SLOT, next_epoch).unwrap();
    let live = |node| live_state(node, state_id(2), owner.node.now);
    assert_eq!(live(&replica), live(&owner.node));
}

#[test]
fn replication_overshoots_the_capacity_by_a_bounded_amount() {
    let mut owner = TestOwner::new(1000);
    let replica = owner.new_replica(16);
    let outcomes: Vec<_> = (0..40)
        .map(|key| {
            apply_once(
                &replica.table,
                group(&owner.grant(key * 2, 1)),
                &replica.disk,
            )
            .unwrap()
        })
        .collect();
    assert!(outcomes.contains(&GroupOutcome::Full), "{outcomes:?}");
    assert_eq!(replica.table.counters().keys, 32);
}

#[test]
fn a_full_replica_does_not_evict_busy_keys() {
    let mut owner = TestOwner::new(1000);
    let mut replica = owner.new_replica(6);
    // All keys share a home cell, so eviction without regard to use would pick the oldest.
    assert_eq!(
        apply(&mut replica, &owner.grant(34, 1)),
        GroupOutcome::Applied
    );
    for new_key in (50..=242).step_by(16) {
        let [first_busy, second_busy, new] = [2, 18, new_key].map(|key| owner.grant(key, 1));
        // Within one call, the second group takes the single-bucket path.
        let groups = [group(&first_busy), group(&second_busy)];
        ReplicaApplier::new(&replica.table, &replica.disk).apply_groups(&groups, |_, result| {
            assert_eq!(result, Ok(GroupOutcome::Applied));
        });
        replica.checkpoint();
        assert_eq!(apply(&mut replica, &new), GroupOutcome::Applied);
        replica.checkpoint();
        assert!(replica.is_in_memory(state_id(2)) && replica.is_in_memory(state_id(18)));
    }
    assert!(replica.table.counters().evictions > 0);
}

struct FailingStore;

impl RowStore for FailingStore {
    type Error = ();

    fn row(&self, _: StateId) -> Result<Option<Vec<u8>>, ()> {
        Err(())
    }

    fn rows(&self, _: Slot, _: Option<StateId>) -> Result<Vec<Row>, ()> {
        Err(())
    }

    fn free_capacity_for(&self, _: StateId) {}
}

#[test]
fn an_unreadable_row_is_not_treated_as_an_empty_state() {
    let mut owner = TestOwner::new(100);
    let replica = owner.new_replica(100);
    let raw = owner.grant(2, 3);
    let before = replica.table.slots().position(SLOT);
    let mut stripe = replica.table.stripes().lock(SLOT);
    stripe
        .slots_mut()
        .record_evicted(SLOT, owner.node.now.plus_ms(900));
    drop(stripe);

    let result = apply_once(&replica.table, group(&raw), &FailingStore);
    assert_eq!(result, Err(TableLoadError::Unreadable(state_id(2))));
    assert_eq!(replica.table.slots().position(SLOT), before);
    assert_eq!(replica.table.counters().keys, 0);
}

#[test]
fn a_reset_ends_the_keys_quarantine_on_replicas() {
    let mut owner = TestOwner::new(100);
    let mut replica = owner.new_replica(100);
    let id = state_id(2);
    let now = owner.node.now;
    let row = quarantine_row(id, owner.node.table.quarantines().add_key(id, now));
    follow_from(&mut replica, SLOT, owner.position(SLOT), &[(id, row)], now);
    assert_eq!(replica.table.quarantines().count(now, 1000), 1);

    owner.apply(Step::Reset { key: 2 });
    assert_eq!(
        apply(&mut replica, &owner.take_groups()[0]),
        GroupOutcome::Applied
    );
    assert_eq!(replica.table.quarantines().count(now, 1000), 0);
    owner.assert_replicated(&replica);
}
