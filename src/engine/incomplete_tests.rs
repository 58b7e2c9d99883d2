use super::*;
use crate::cluster::consensus::state::Completeness;
use crate::engine::follow::tests::{ReplicaPair, open};
use crate::engine::startup::NodeRole;
use crate::storage::recovery::CommitLoss;
use crate::types::{Epoch, NodeId, Replicas, SlotConfig};

fn register(nodes: &[NodeId]) -> Vec<u8> {
    let epoch = Epoch {
        counter: 1,
        node: nodes[0],
    };
    let chosen = SlotConfig {
        version: 1,
        epoch,
        owner: nodes[0],
        replicas: Replicas::from_nodes(nodes),
    };
    let register = AcceptorState {
        promised: epoch,
        chosen: Some(chosen),
        accepted: None,
        completeness: Completeness::Complete,
    };
    register.encode()
}

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

/// How many slots and keys are denied.
fn quarantined(engine: &Engine) -> u64 {
    engine.table.quarantined_count(engine.now(), 60_000)
}

const fn whole() -> RecoveryReport {
    RecoveryReport {
        next_commit: 1,
        rows: 0,
        records: 0,
        bad_rows: Vec::new(),
        unreadable: None,
        lost_commits: None,
        unclean: false,
        rebooted: false,
        journal_is_broken: false,
    }
}

#[test]
fn what_is_stored_has_a_bit_for_each_slot() {
    let set = |n| std::iter::once(slot(n)).collect();
    let (slots, cut_short) = (set(9), set(4095));
    let incomplete = IncompleteSlots {
        slots,
        truncated: cut_short,
    };
    let mut stored = vec![0; 1024];
    (stored[1], stored[1023]) = (0b10, 0b1000_0000);
    assert_eq!(incomplete.encode(), stored);
    assert_eq!(IncompleteSlots::decode(&stored), incomplete);
}

#[tokio::test]
async fn what_may_be_missing_is_told_by_slot_until_it_is_stored() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), NodeRole::Bootstrap);
    let [one, two] = [1, 2].map(NodeId);
    let mut registers = [5, 6, 7, 8].map(|n| (slot(n), register(&[one, two])));
    // The last was damaged before, and is not copied anew yet: it has nothing left to lose.
    let mut damaged = AcceptorState::decode(&registers[3].1).unwrap();
    damaged.mark_data_loss(true);
    registers[3].1 = damaged.encode();
    let held = HeldSlots::by(one, &registers, &engine.table);
    let id = |n| StateId::first_in_slot(slot(n));
    let lost_power = RecoveryReport {
        unclean: true,
        rebooted: true,
        ..whole()
    };
    let (accept, quarantine) = (AfterPowerLoss::Accept, AfterPowerLoss::Quarantine);
    // What was found, how the operator takes a loss of power, whose states may lack something, and which of
    // these are cut short.
    #[rustfmt::skip]
    let cases: [(RecoveryReport, AfterPowerLoss, &[u16], &[u16]); 9] = [
        (whole(), accept, &[], &[]),
        (RecoveryReport { unclean: true, ..whole() }, accept, &[], &[]),
        (lost_power.clone(), accept, &[5, 6, 7], &[5, 6, 7]),
        (lost_power.clone(), quarantine, &[5, 6, 7], &[]),
        (RecoveryReport { lost_commits: Some(CommitLoss::LogDamaged), ..whole() }, accept, &[5, 6, 7], &[]),
        (RecoveryReport { bad_rows: vec![id(6), id(9)], ..whole() }, accept, &[6], &[]),
        (RecoveryReport { bad_rows: vec![id(6)], ..lost_power }, accept, &[5, 6, 7], &[5, 7]),
        (RecoveryReport { unreadable: Some((Some(id(6)), Some(id(6)))), ..whole() }, accept, &[6], &[]),
        (RecoveryReport { unreadable: Some((None, Some(id(6)))), ..whole() }, accept, &[5, 6], &[]),
    ];
    for (recovery, after_power_loss, slots, cut_short) in cases {
        let set = |numbers: &[u16]| numbers.iter().map(|n| slot(*n)).collect();
        let expected = IncompleteSlots {
            slots: set(slots),
            truncated: set(cut_short),
        };
        let found = |recovery: &RecoveryReport| {
            let found = held.incomplete(&*engine.store, recovery, after_power_loss);
            found.unwrap()
        };
        assert_eq!(found(&recovery), expected, "{recovery:?}");
        // The next start finds nothing by itself any more.
        assert_eq!(found(&whole()), expected, "{recovery:?}");
        engine.clear_incomplete_slots().unwrap();
        assert!(found(&whole()).slots.is_empty());
    }
}

#[tokio::test]
async fn a_state_that_follows_another_node_is_held_with_it_whatever_the_register_says() {
    let pair = ReplicaPair::new();
    for (engine, follows) in [(&pair.owner, false), (&pair.replica, true)] {
        let me = engine.info.node;
        let held = HeldSlots::by(me, &[(slot(5), register(&[me]))], &engine.table);
        assert_eq!(held.replicated.contains(slot(5)), follows);
        assert_eq!(held.unreplicated.contains(slot(5)), !follows);
    }
}

#[tokio::test]
async fn only_what_nobody_else_holds_is_denied_and_over_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), NodeRole::Bootstrap);
    let [one, two] = [1, 2].map(NodeId);
    let alone = HeldSlots::by(one, &[(slot(5), register(&[one]))], &engine.table);
    let now = engine.now();
    assert!(
        !alone
            .quarantine_alone(&*engine.store, &engine.table, now)
            .unwrap()
    );
    let shared = HeldSlots::by(one, &[(slot(5), register(&[one, two]))], &engine.table);
    assert!(
        shared
            .quarantine_alone(&*engine.store, &engine.table, now)
            .unwrap()
    );
    let denied = u64::from(SLOT_COUNT) - 1;
    assert_eq!(quarantined(&engine), denied);
    // Slot 6 has got a second replica since: the counts that are missing here are missing there too.
    let registers = [5, 6].map(|n| (slot(n), register(&[one, two])));
    engine.store.put_acceptor_states(&registers).unwrap();
    engine.close().await.unwrap();
    drop(engine);
    let engine = open(dir.path(), NodeRole::Bootstrap);
    assert_eq!(quarantined(&engine), denied);
    assert!(engine.incomplete_slots.slots.is_empty());
}
