//! A key with an override or a margin commits its grants as deltas. Every copy must still end up with
//! both those and the counts.

use std::time::Duration;

use proptest::prelude::*;
use ratelimit_algorithm::Quarantine;
use ratelimit_algorithm::reservation::Purpose;
use ratelimit_core::policy::KeyOverride;
use ratelimit_core::types::{GrantedPermits, NodeId, Position, ReservationId, Slot};

use super::harness::{
    SLOTS, TestNode, capacity, epoch, is_granted, limits, ms, slot_set, start_of, state_id,
};
use crate::table::codec::commit_record::{self, EntryKind};
use crate::table::codec::{decode_row, quarantine_row};
use crate::table::{
    GroupOutcome, KeyUnavailable, KeyUpdate, LayerChange, NoVerdict, ReplicaApplier,
    ReservationRequest, Tenure, key,
};

const KEY: u8 = 2;
const SLOT: Slot = SLOTS[0];

const PLANS: [&str; 5] = [
    "90/s",
    "90/3s, 40/200ms",
    "10/s burst 90",
    "90/calendar-minute",
    "90/s, 10/s burst 90, 900/calendar-day",
];

fn new_node() -> TestNode {
    TestNode::standalone(limits("50/s"), capacity(100))
}

fn plan(text: &str) -> KeyOverride {
    KeyOverride::limits(limits(text))
}

fn change(node: &mut TestNode, change: LayerChange<'_>) {
    node.command(KEY, |key| key::change_override(key, change))
        .unwrap();
}

fn node_with(value: &KeyOverride) -> TestNode {
    let mut node = new_node();
    change(&mut node, LayerChange::Set(value));
    node.commit();
    node
}

/// Grants one permit, and returns the kind of the entry that commits it.
fn commit_grant(node: &mut TestNode) -> EntryKind {
    assert!(is_granted(node.check(KEY, 1)));
    node.commit();
    let mut kind = None;
    commit_record::for_each_entry(last_record(node), |entry| kind = Some(entry.kind)).unwrap();
    kind.unwrap()
}

fn last_record(node: &TestNode) -> &[u8] {
    node.history.values().last().unwrap()
}

/// The key's overrides, and the usage of each limit.
fn read(node: &mut TestNode) -> (Vec<KeyOverride>, Vec<u64>) {
    let read = node.command(KEY, |key| {
        Ok((key::overrides_in_force(key)?, key::usage(key)?))
    });
    let (overrides, usage) = read.unwrap();
    let used = usage.limits.iter().map(|limit| limit.used);
    (overrides, used.collect())
}

/// Writes the key's row, as a checkpoint does that has not truncated the WAL yet.
fn save_row(node: &mut TestNode) {
    let wal = node.disk.wal.clone();
    node.checkpoint();
    node.disk.wal = wal;
}

/// A replica with a snapshot of `owner` that began at `position`.
fn replica_of(owner: &TestNode, position: Position) -> TestNode {
    let (rows, clock) = owner.snapshot(SLOT);
    let mut replica = TestNode::new(NodeId(2), owner.limits.clone(), capacity(100));
    let installed = replica
        .table
        .slots()
        .manifest(position, position, clock, ms(0));
    replica.install(SLOT, &rows, installed);
    replica.table.slots().follow(SLOT, position.epoch).unwrap();
    replica
}

/// Applies the commits that `replica` lacks, and evicts the key after each. Returns a node that
/// serves the result.
fn fail_over(owner: &TestNode, mut replica: TestNode) -> TestNode {
    for record in owner.history.values() {
        let (_, groups) = commit_record::parse(record).unwrap();
        let mut groups = commit_record::collect_groups(groups).unwrap();
        groups.retain(|group| group.position > replica.table.slots().position(SLOT));
        ReplicaApplier::new(&replica.table, &replica.disk).apply_groups(&groups, |_, outcome| {
            assert_eq!(outcome, Ok(GroupOutcome::Applied));
        });
        replica.checkpoint();
        replica.table.evictor().evict_all(replica.now);
    }

    let (rows, _) = replica.snapshot(SLOT);
    let mut successor = new_node();
    successor.now = owner.now;
    successor.set_wall_time(Some(owner.now.as_ms()));
    successor.disk.rows.extend(rows);
    successor.restart();
    successor
}

#[test]
fn a_delta_commits_a_grant_in_about_as_many_bytes_as_without_an_override() {
    let record_bytes = |mut node: TestNode| {
        node.limits = limits("1000/min");
        // Fill every bucket of the window.
        for _ in 0..200 {
            node.now = node.now.plus_ms(500);
            commit_grant(&mut node);
        }
        last_record(&node).len()
    };

    assert_eq!(record_bytes(new_node()), 76);
    assert_eq!(record_bytes(node_with(&plan("5000/min"))), 81);
}

#[test]
fn charges_in_more_buckets_than_a_window_holds_are_counted_once_by_a_replica() {
    // So small a limit has a bucket for each millisecond.
    let mut compact = new_node();
    compact.limits = limits("9/min");
    for mut owner in [compact, node_with(&plan("9/min"))] {
        let replica = replica_of(&owner, owner.table.slots().position(SLOT));
        for _ in 0..300 {
            owner.now = owner.now.plus_ms(1);
            owner.charge(KEY, 2).unwrap().unwrap();
            owner.commit();
        }
        let mut successor = fail_over(&owner, replica);
        successor.limits = owner.limits.clone();
        assert_eq!(read(&mut owner).1, [600]);
        assert_eq!(read(&mut successor).1, [600]);
    }
}

#[test]
fn a_new_epoch_overwrites_an_override_that_was_never_committed() {
    let mut owner = node_with(&plan("90/s"));
    assert_eq!(commit_grant(&mut owner), EntryKind::ExtendedDelta);
    owner.table.slots().freeze(&slot_set(&[SLOT]), owner.now);

    let interim_owner = node_with(&plan("999/min"));
    let replica = replica_of(&interim_owner, start_of(epoch(3)));

    owner
        .table
        .slots()
        .serve_standalone(SLOT, epoch(3), Tenure(0));
    commit_grant(&mut owner);
    let mut successor = fail_over(&owner, replica);
    assert_eq!(read(&mut successor), (vec![plan("90/s")], vec![2]));
}

#[test]
fn a_grant_that_outlasts_the_override_commits_the_whole_state() {
    let mut node = node_with(&plan("90/s").expires_in(Duration::from_secs(10)));
    assert_eq!(commit_grant(&mut node), EntryKind::ExtendedDelta);
    node.now = ms(9500);
    assert_eq!(commit_grant(&mut node), EntryKind::Full);
}

#[test]
fn a_plan_commits_deltas_and_its_whole_state_twice_a_minute() {
    let plan = limits("100/s burst 200, 6000/min, 1000000/calendar-month");
    let mut owner = TestNode::standalone(plan, capacity(100));
    owner.enable_margins();
    let replica = replica_of(&owner, owner.table.slots().position(SLOT));
    let mut whole_states = 0;
    for _ in 0..120 {
        owner.now = owner.now.plus_ms(500);
        whole_states += u32::from(commit_grant(&mut owner) != EntryKind::ExtendedDelta);
    }
    assert_eq!(whole_states, 2);

    let mut successor = fail_over(&owner, replica);
    successor.limits = owner.limits.clone();
    assert_eq!(read(&mut successor).1, [1, 120, 120]);
    let (rows, _) = successor.snapshot(SLOT);
    let (id, row) = &rows[0];
    assert_eq!(decode_row(*id, row).unwrap().key.margin(), 1000);
}

#[test]
fn a_delta_does_not_uncount_a_reservation_in_a_newer_row() {
    for text in PLANS {
        let mut node = node_with(&plan(text));
        node.checkpoint();
        assert_eq!(commit_grant(&mut node), EntryKind::ExtendedDelta);
        let request = ReservationRequest {
            id: ReservationId(1),
            idempotency_key: None,
            ttl_ms: 1000,
            purpose: Purpose::Estimate,
        };
        assert!(is_granted(node.reserve(KEY, 5, request)));
        save_row(&mut node);

        node.restart();
        node.update(KEY, KeyUpdate::Rollback(request.id)).unwrap();
        let (_, used) = read(&mut node);
        assert!(used.iter().all(|&used| used == 1), "{text}: {used:?}");
    }
}

#[test]
fn a_delta_does_not_end_the_quarantine_of_a_key_whose_row_was_lost() {
    let mut node = node_with(&plan("90/s"));
    node.checkpoint();
    node.now = ms(10);
    assert_eq!(commit_grant(&mut node), EntryKind::ExtendedDelta);

    let id = state_id(KEY);
    let row = quarantine_row(id, Quarantine::new(ms(5)));
    node.disk.rows.insert(id, row);
    node.restart();
    let outcome = node.check(KEY, 1);
    assert!(matches!(
        outcome,
        Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
    ));
}

#[derive(Debug, Clone)]
enum Step {
    Wait(u64),
    Check(u64),
    Charge(u64),
    Refund,
    Reset,
    Set(KeyOverride),
    Lift,
    Commit,
    Checkpoint,
    SaveRow,
    Evict,
}

impl Step {
    fn run(self, node: &mut TestNode) {
        match self {
            Self::Wait(ms) => {
                node.now = node.now.plus_ms(ms);
                node.set_wall_time(Some(node.now.as_ms()));
            }
            Self::Check(cost) => {
                node.check(KEY, cost).ok();
            }
            Self::Refund => {
                let grant = GrantedPermits::new(node.now, 1);
                node.refund(KEY, grant).unwrap();
            }
            Self::Charge(cost) => drop(node.charge(KEY, cost).unwrap()),
            Self::Reset => {
                node.update(KEY, KeyUpdate::Reset).unwrap();
            }
            Self::Set(value) => change(node, LayerChange::Set(&value)),
            Self::Lift => {
                let lift = node.lift_top_layer(KEY);
                change(node, lift);
            }
            Self::Commit => node.commit(),
            Self::Checkpoint => node.checkpoint(),
            Self::SaveRow => save_row(node),
            Self::Evict => {
                node.table.evictor().evict_all(node.now);
            }
        }
    }
}

fn any_plan() -> impl Strategy<Value = KeyOverride> {
    prop::sample::select(&PLANS[..]).prop_map(plan)
}

fn any_steps() -> impl Strategy<Value = Vec<Step>> {
    let temporary = any_plan().prop_map(|value| value.expires_in(Duration::from_secs(2)));
    let step = prop_oneof![
        10 => (0..400u64).prop_map(Step::Wait),
        1 => Just(Step::Wait(59_000)),
        30 => (1..5u64).prop_map(Step::Check),
        5 => (1..70u64).prop_map(Step::Charge),
        1 => Just(Step::Refund),
        1 => Just(Step::Reset),
        1 => any_plan().prop_map(Step::Set),
        1 => temporary.prop_map(Step::Set),
        1 => Just(Step::Lift),
        20 => Just(Step::Commit),
        3 => Just(Step::Checkpoint),
        3 => Just(Step::SaveRow),
        3 => Just(Step::Evict),
    ];
    prop::collection::vec(step, 0..30)
}

proptest! {
    #[test]
    fn a_restart_and_a_failover_keep_the_overrides_and_the_usage(
        first_plan in any_plan(),
        before_snapshot in any_steps(),
        during_snapshot in any_steps(),
        after_snapshot in any_steps(),
    ) {
        let run = |node: &mut TestNode, steps: Vec<Step>| {
            for step in steps {
                step.run(node);
            }
        };
        let mut owner = node_with(&first_plan);
        run(&mut owner, before_snapshot);
        let position = owner.table.slots().position(SLOT);
        run(&mut owner, during_snapshot);
        let replica = replica_of(&owner, position);
        run(&mut owner, after_snapshot);
        let expected = read(&mut owner);
        owner.commit();

        let mut successor = fail_over(&owner, replica);
        prop_assert_eq!(&read(&mut successor), &expected, "after a failover");
        owner.restart();
        prop_assert_eq!(&read(&mut owner), &expected, "after a restart");
    }
}

#[test]
fn a_pause_beneath_an_admins_block_survives_a_failover() {
    let mut owner = node_with(&KeyOverride::blocked().expires_in(Duration::from_secs(2)));
    let replica = replica_of(&owner, owner.table.slots().position(SLOT));
    owner
        .command(KEY, |key| key::pause(key, 3_600_000))
        .unwrap();
    owner.commit();

    let mut successor = fail_over(&owner, replica);
    assert!(!read(&mut successor).0[0].automatic);
    successor.now = successor.now.plus_ms(3000);
    assert!(read(&mut successor).0[0].automatic);
}
