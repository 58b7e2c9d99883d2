use ratelimit_config::AfterPowerLoss;
use ratelimit_core::types::StateId;
use ratelimit_golden::assert_golden;

use super::*;
use crate::recovery::repair::Repair;
use crate::storage::recovery::{CommitLoss, IdGap};
use crate::test_util::{ReplicaPair, decode_slot_state, encode_slot_state, open};
use crate::{Engine, NodeRole};

fn acceptor_state(replicas: &[NodeId]) -> Vec<u8> {
    encode_slot_state(StoredSlotState {
        is_replicated: replicas.len() > 1,
        has_data: true,
        is_complete: true,
    })
}

fn classify(engine: &Engine, node: NodeId, states: &[(Slot, Vec<u8>)]) -> HeldSlots {
    HeldSlots::classify(node, states, engine.table(), decode_slot_state)
}

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

/// The number of quarantined slots and keys.
fn quarantined(engine: &Engine) -> u64 {
    engine.table().quarantines().count(engine.now(), 60_000)
}

const fn intact() -> RecoveryReport {
    RecoveryReport {
        next_commit: 1,
        rows: 0,
        records: 0,
        bad_rows: Vec::new(),
        unreadable: None,
        lost_commits: None,
        unclean: false,
        rebooted: false,
        remounted: false,
        journal_is_broken: false,
    }
}

#[test]
fn the_encoding_has_one_bit_per_slot() {
    let set = |n| std::iter::once(slot(n)).collect();
    let incomplete = IncompleteSlots {
        slots: set(9),
        truncated: set(4095),
    };
    let mut stored = vec![0; 1024];
    (stored[1], stored[1023]) = (0b10, 0b1000_0000);
    assert_eq!(incomplete.encode(), stored);
    assert_eq!(IncompleteSlots::decode(&stored), incomplete);
}

#[tokio::test]
async fn incomplete_slots_are_reported_until_they_are_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), NodeRole::Bootstrap);
    let [one, two] = [1, 2].map(NodeId);
    let mut states = [5, 6, 7, 8].map(|n| (slot(n), acceptor_state(&[one, two])));
    // The last slot was invalidated by an earlier start, so it has nothing left to lose.
    states[3].1 = encode_slot_state(StoredSlotState {
        is_replicated: true,
        has_data: false,
        is_complete: false,
    });
    let held = classify(&engine, one, &states);
    let id = |n| StateId::first_in_slot(slot(n));
    let lost_power = RecoveryReport {
        unclean: true,
        rebooted: true,
        ..intact()
    };
    // Recovery report, incomplete slots, truncated slots.
    #[rustfmt::skip]
    let cases: [(RecoveryReport, &[u16], &[u16]); 8] = [
        (intact(), &[], &[]),
        (RecoveryReport { unclean: true, ..intact() }, &[], &[]),
        (lost_power.clone(), &[5, 6, 7], &[5, 6, 7]),
        (RecoveryReport { lost_commits: Some(CommitLoss::LogDamaged), ..intact() }, &[5, 6, 7], &[]),
        (RecoveryReport { bad_rows: vec![id(6), id(9)], ..intact() }, &[6], &[]),
        (RecoveryReport { bad_rows: vec![id(6)], ..lost_power }, &[5, 6, 7], &[5, 7]),
        (RecoveryReport { unreadable: Some(IdGap { after: Some(id(6)), before: Some(id(6)) }), ..intact() }, &[6], &[]),
        (RecoveryReport { unreadable: Some(IdGap { after: None, before: Some(id(6)) }), ..intact() }, &[5, 6], &[]),
    ];
    for (report, slots, truncated) in cases {
        let set = |numbers: &[u16]| numbers.iter().map(|n| slot(*n)).collect();
        let expected = IncompleteSlots {
            slots: set(slots),
            truncated: set(truncated),
        };
        let found = |report: &RecoveryReport| {
            let found = held.find_incomplete(&**engine.store(), report);
            found.unwrap()
        };
        assert_eq!(found(&report), expected, "{report:?}");
        // The next start sees no damage of its own.
        assert_eq!(found(&intact()), expected, "{report:?}");
        engine.clear_incomplete_slots().unwrap();
        assert!(found(&intact()).slots.is_empty());
    }
}

#[tokio::test]
async fn a_slot_is_classified_by_the_epoch_of_its_data() {
    // The cluster's rule: a copy at another node's epoch is replicated, whatever its state says.
    fn decode(_state: &[u8], node: NodeId, data_epoch: Epoch) -> Option<StoredSlotState> {
        let state = StoredSlotState {
            is_replicated: data_epoch.node != node,
            has_data: true,
            is_complete: true,
        };
        (data_epoch != Epoch::ZERO).then_some(state)
    }

    let pair = ReplicaPair::new();
    for (engine, follows) in [(&pair.owner, false), (&pair.replica, true)] {
        let node = engine.info().node;
        let held = HeldSlots::classify(node, &[(slot(5), Vec::new())], engine.table(), decode);
        assert_eq!(held.replicated.contains(slot(5)), follows);
        assert_eq!(held.unreplicated.contains(slot(5)), !follows);
    }
}

#[tokio::test]
async fn only_unreplicated_slots_are_quarantined_and_stay_so_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), NodeRole::Bootstrap);
    let [one, two] = [1, 2].map(NodeId);
    let held = classify(&engine, one, &[(slot(5), acceptor_state(&[one, two]))]);
    let report = RecoveryReport {
        unclean: true,
        rebooted: true,
        ..intact()
    };
    let source = engine.committer().source();
    let repair = Repair::new(
        &**engine.store(),
        source,
        engine.fail_stop(),
        &held,
        engine.versions(),
    );
    repair.run(&report, AfterPowerLoss::Quarantine, 0).unwrap();
    let denied = u64::from(SLOT_COUNT) - 1;
    assert_eq!(quarantined(&engine), denied);
    // Slot 6 has gained a replica since, which lacks the same counts.
    let states = [5, 6].map(|n| (slot(n), acceptor_state(&[one, two])));
    engine.store().put_acceptor_states(&states).unwrap();
    engine.close().await.unwrap();
    drop(engine);
    let engine = open(dir.path(), NodeRole::Bootstrap);
    assert_eq!(quarantined(&engine), denied);
    assert!(engine.incomplete_slots().slots.is_empty());
}

#[test]
fn the_encoding_is_stable() {
    let incomplete = IncompleteSlots {
        slots: Slot::all().step_by(3).collect(),
        truncated: Slot::all().step_by(9).collect(),
    };
    assert_golden("disk/meta", "incomplete slots", &incomplete.encode());
}
