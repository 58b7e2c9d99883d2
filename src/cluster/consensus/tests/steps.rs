//! Whole effect lists of single steps, and single rules.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test picks the effects that it is about"
)]

use std::time::Duration;

use super::super::event::{CaughtUpSlot, ConsensusEffect, ConsensusEvent, DataSource};
use super::super::message::ConsensusMessage;
use super::super::{Consensus, ConsensusConfig, IgnoreReason, MoveStage, SlotRole};
use super::world::{World, epoch, node, slot, slots};
use crate::cluster::consensus::state::{AcceptorState, Completeness};
use crate::types::{
    MonoTime, NodeId, Position, Replicas, SLOT_COUNT, Slot, SlotConfig, SlotPosition, SlotTime,
};

/// What kind of effects a node wanted since `from`, without the digests and alarms.
fn kinds(world: &World, n: u128, from: usize) -> Vec<String> {
    let kind = |effect: &ConsensusEffect| match effect {
        ConsensusEffect::Send { to, message } => {
            let text = format!("{message:?}");
            let name = text.split(' ').next().unwrap_or_default().to_owned();
            (name != "Digest").then(|| format!("{name} to {}", { to.0 }))
        }
        ConsensusEffect::WakeAt(_) => None,
        other => {
            let text = format!("{other:?}");
            text.split(' ').next().map(str::to_owned)
        }
    };
    world.at(n).log[from..].iter().filter_map(kind).collect()
}

fn settled(count: u128) -> (World, Vec<usize>) {
    let mut world = World::new(count);
    world.run_for(Duration::from_millis(400));
    let from = (1..=count).map(|n| world.at(n).log.len()).collect();
    (world, from)
}

#[test]
fn a_move_is_these_effects_on_both_sides() {
    let (mut world, from) = settled(3);
    world.target(&[0, 1, 2], 2);
    world.run_for(Duration::from_millis(500));
    #[rustfmt::skip]
    assert_eq!(kinds(&world, 2, from[1]), [
        "PreCopy",
        "Freeze", "Persist", "Seal to 1",
        "Fetch",
        "Install",
        "Accept to 1",
        "Persist", "Serve", "Announce", "Chosen to 1", "Chosen to 3",
    ]);
    #[rustfmt::skip]
    assert_eq!(kinds(&world, 1, from[0]), [
        "Freeze", "Persist", "Sealed to 2",
        "Persist", "Accepted to 2",
        "Persist", "Announce",
        "Drop",
    ]);
    assert_eq!(kinds(&world, 3, from[2]), ["Persist", "Announce"]);
}

/// A slot in which nothing was ever counted.
fn empty(slot: Slot) -> SlotPosition {
    let (at, clock) = Default::default();
    SlotPosition {
        slot,
        position: at,
        clock,
    }
}

#[test]
fn a_start_seals_installs_and_accepts_in_one_batch() {
    let me = node(1);
    let mut life = Consensus::new(
        me,
        Consensus::bootstrap_states(me),
        ConsensusConfig::default(),
        1,
    );
    assert_eq!(
        life.role(slot(0)),
        SlotRole::Suspended,
        "O5: not from memory"
    );
    let effects = life.step(MonoTime::from_ns(1), ConsensusEvent::Start);
    let [
        ConsensusEffect::Freeze {
            task: frozen,
            slots,
        },
        ConsensusEffect::Persist {
            task: persisted,
            states: registers,
        },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert_eq!((slots.len(), registers.len()), (4096, 4096));
    assert!(
        registers.iter().all(|it| it.1.promised == epoch(2, 1)),
        "T1"
    );
    let frozen = ConsensusEvent::Frozen {
        task: *frozen,
        slots: slots.iter().map(empty).collect(),
    };
    assert_eq!(
        life.step(MonoTime::from_ns(2), frozen),
        [],
        "not before it is synced"
    );
    let effects = life.step(
        MonoTime::from_ns(3),
        ConsensusEvent::Persisted { task: *persisted },
    );
    let [
        ConsensusEffect::Install {
            task,
            epoch: at,
            slots,
        },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert_eq!((*at, slots.len()), (epoch(2, 1), 4096));
    let accepted = slots.iter().map(|it| it.acceptor_state.accepted.unwrap());
    assert!(
        accepted
            .into_iter()
            .all(|it| (it.0, it.1.version) == (epoch(2, 1), 2))
    );
    assert_eq!(life.progress()[0].stage, MoveStage::Install);
    let effects = life.step(
        MonoTime::from_ns(4),
        ConsensusEvent::Installed { task: *task },
    );
    let [
        ConsensusEffect::Persist {
            states: registers, ..
        },
        ConsensusEffect::Serve { slots },
        ConsensusEffect::Announce { records },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert_eq!([registers.len(), slots.len(), records.len()], [4096; 3]);
    assert!(life.is_settled());
    assert_eq!(life.owned_count(), usize::from(SLOT_COUNT));
}

#[test]
fn a_node_that_lost_state_starts_its_slots_empty_in_quarantine() {
    let me = node(1);
    let mut registers = Consensus::bootstrap_states(me);
    registers[3].as_mut().unwrap().mark_data_loss(true);
    let mut life = Consensus::new(me, registers, ConsensusConfig::default(), 1);
    let effects = life.step(MonoTime::from_ns(1), ConsensusEvent::Start);
    let [
        ConsensusEffect::Freeze {
            task: frozen,
            slots,
        },
        ConsensusEffect::Persist {
            task: persisted,
            states: registers,
        },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert!(!registers[3].1.is_complete(), "R5: stored first of all");
    let frozen = ConsensusEvent::Frozen {
        task: *frozen,
        slots: slots.iter().map(empty).collect(),
    };
    life.step(MonoTime::from_ns(2), frozen);
    let effects = life.step(
        MonoTime::from_ns(3),
        ConsensusEvent::Persisted { task: *persisted },
    );
    let [ConsensusEffect::Install { slots, .. }] = effects.as_slice() else {
        panic!("{effects:?}");
    };
    let lost = slots.iter().filter(|it| it.source == DataSource::Lost);
    assert_eq!(lost.map(|it| it.slot).collect::<Vec<_>>(), [slot(3)]);
}

#[test]
fn a_refused_slot_leaves_its_neighbours_alone() {
    let (mut world, from) = settled(3);
    world.target(&[0, 1, 2], 2);
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    // Node 3 seals slot 1 first, and is never heard of again.
    let message = ConsensusMessage::Prepare {
        ballot: epoch(70, 3),
        slots: slots(&[1]),
    };
    world.event(
        1,
        ConsensusEvent::Received {
            from: node(3),
            message,
        },
    );
    world.run();
    assert_eq!(world.at(2).serves(), [0, 2]);
    assert!(kinds(&world, 2, from[1]).contains(&"Serve".to_owned()));
    world.run_for(Duration::from_secs(6));
    world.check_settled();
    assert!(
        world.at(2).life.chosen(slot(1)).unwrap().epoch > epoch(70, 3),
        "the counter is adopted"
    );
}

#[test]
fn a_found_configuration_is_finished_unchanged_and_left_to_its_owner() {
    let (mut world, from) = settled(2);
    world.target(&[0], 2);
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    let accepted = |world: &World| world.at(1).registers[0].unwrap().accepted;
    while accepted(&world).is_none() {
        assert!(world.micro_step());
    }
    let (ballot, proposed) = accepted(&world).unwrap();
    world.crash(2);
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.at(1).life.chosen(slot(0)), Some(proposed), "T4");
    assert!(world.at(1).life.acceptor_state(slot(0)).promised > ballot);
    #[rustfmt::skip]
    assert_eq!(kinds(&world, 1, from[0]), [
        "Freeze", "Persist", "Sealed to 2",
        "Persist", "Accepted to 2",
        "Freeze", "Persist",
        "Persist",
        "Persist", "Announce",
        "Drop",
    ]);
    assert_eq!(world.at(1).serves(), [1, 2, 3, 4, 5]);
    world.start(2);
    world.run_for(Duration::from_secs(2));
    world.check_settled();
}

#[test]
fn an_owner_that_was_sealed_by_a_node_that_went_away_serves_again() {
    let (mut world, _) = settled(2);
    let message = ConsensusMessage::Prepare {
        ballot: epoch(70, 2),
        slots: slots(&[0, 1]),
    };
    world.event(
        1,
        ConsensusEvent::Received {
            from: node(2),
            message,
        },
    );
    assert_eq!(world.at(1).serves(), [2, 3, 4, 5], "O4: at once");
    assert_eq!(world.at(1).life.role(slot(0)), SlotRole::Suspended);
    world.run_for(Duration::from_millis(900));
    assert_eq!(
        world.at(1).serves(),
        [2, 3, 4, 5],
        "the other may be about to finish"
    );
    world.run_for(Duration::from_millis(600));
    world.check_settled();
    assert!(world.at(1).life.chosen(slot(0)).unwrap().epoch > epoch(70, 2));
}

#[test]
fn who_learns_that_it_is_the_owner_runs_the_procedure() {
    let (mut world, _) = settled(2);
    world.target(&[0], 2);
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    // The connection is lost just when node 1 has accepted; node 1 finishes, and node 2 hears of it.
    while world.at(1).registers[0].unwrap().accepted.is_none() {
        assert!(world.micro_step());
    }
    world.cut(2);
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.at(2).serves(), [0u16; 0]);
    world.connect_all();
    world.run_for(Duration::from_secs(1));
    world.check_settled();
}

#[test]
fn at_most_so_many_batches_of_so_many_slots_run_at_a_time() {
    let me = node(1);
    let mut life = Consensus::new(
        node(2),
        Consensus::bootstrap_states(me),
        ConsensusConfig::default(),
        1,
    );
    let targets = vec![Replicas::single(node(2)); usize::from(SLOT_COUNT)];
    let reachable = vec![node(1), node(2)];
    let at = |ms: u64| MonoTime::from_ns(ms * 1_000_000);
    life.step(at(1), ConsensusEvent::Connected { peer: me });
    let effects = life.step(at(2), ConsensusEvent::TargetsChanged { targets, reachable });
    assert_eq!(effects, [ConsensusEffect::WakeAt(at(302))]);
    assert_eq!(
        pre_copies(&life.step(at(301), ConsensusEvent::Tick)),
        [],
        "not settled"
    );
    assert_eq!(
        pre_copies(&life.step(at(302), ConsensusEvent::Tick)),
        [(me, 64)]
    );
    assert_eq!(pre_copies(&life.step(at(303), ConsensusEvent::Tick)), []);
    assert_eq!(life.progress().len(), 1);
    assert!(!life.is_settled());
}

fn pre_copies(effects: &[ConsensusEffect]) -> Vec<(NodeId, usize)> {
    let pre_copy = |it: &ConsensusEffect| match it {
        ConsensusEffect::PreCopy { from, slots, .. } => Some((*from, slots.len())),
        _ => None,
    };
    effects.iter().filter_map(pre_copy).collect()
}

#[test]
fn what_was_not_asked_or_cannot_be_is_refused_and_counted() {
    let (mut world, _) = settled(2);
    let sealed = |ballot| ConsensusMessage::Promise {
        ballot,
        slots: Vec::new(),
        rejected: Vec::new(),
    };
    let seal = |ballot| ConsensusMessage::Prepare {
        ballot,
        slots: slots(&[0]),
    };
    for (from, message, refusal) in [
        (2, sealed(epoch(90, 1)), IgnoreReason::Unsolicited),
        (2, sealed(epoch(90, 2)), IgnoreReason::ForeignBallot),
        (2, seal(epoch(90, 3)), IgnoreReason::ForeignBallot),
        (
            2,
            seal(epoch(u64::MAX, 2)),
            IgnoreReason::ImplausibleCounter,
        ),
        (1, seal(epoch(90, 1)), IgnoreReason::FromSelf),
    ] {
        let before = world.at(1).life.ignored().count(refusal);
        let name = format!("{message:?}");
        world.event(
            1,
            ConsensusEvent::Received {
                from: node(from),
                message,
            },
        );
        assert_eq!(
            world.at(1).life.ignored().count(refusal),
            before + 1,
            "{name}"
        );
    }
    assert_eq!(world.at(1).serves(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn word_that_a_learner_has_all_does_not_count_once_it_has_dropped_that() {
    let of =
        |nodes: &[u128]| Replicas::from_nodes(&nodes.iter().copied().map(node).collect::<Vec<_>>());
    let chosen = SlotConfig {
        version: 1,
        epoch: epoch(1, 1),
        owner: node(1),
        replicas: of(&[1, 2, 3]),
    };
    let learned = AcceptorState {
        promised: chosen.epoch,
        chosen: Some(chosen),
        completeness: Completeness::Complete,
        ..AcceptorState::default()
    };
    let mut registers = vec![None; usize::from(SLOT_COUNT)];
    registers[0] = Some(learned);
    let mut life = Consensus::new(node(4), registers, ConsensusConfig::default(), 1);
    let mut now = MonoTime::default();
    let mut step = |event| {
        now = now.plus(Duration::from_secs(10));
        life.step(now, event)
    };
    let wanted = |nodes| ConsensusEvent::TargetsChanged {
        targets: vec![of(nodes); usize::from(SLOT_COUNT)],
        reachable: vec![node(1), node(4)],
    };
    step(ConsensusEvent::Start);
    step(ConsensusEvent::Connected { peer: node(1) });
    let effects = step(wanted(&[1, 2, 3, 4]));
    let asked = effects.iter().find_map(|effect| match effect {
        ConsensusEffect::CatchUp { task, .. } => Some(*task),
        _ => None,
    });
    let effects = step(wanted(&[1, 2, 3]));
    let tombstone = effects.iter().find_map(|effect| match effect {
        ConsensusEffect::Persist { task, .. } => Some(*task),
        _ => None,
    });
    let task = tombstone.unwrap();
    let effects = step(ConsensusEvent::Persisted { task });
    assert!(
        effects
            .iter()
            .any(|it| matches!(it, ConsensusEffect::Drop { .. }))
    );
    step(wanted(&[1, 2, 3, 4]));
    let epoch = chosen.epoch;
    let told = CaughtUpSlot {
        slot: slot(0),
        source: DataSource::Local,
        position: Position { epoch, index: 0 },
        clock: SlotTime::ZERO,
    };
    let (task, slots) = (asked.unwrap(), vec![told]);
    let effects = step(ConsensusEvent::CaughtUp { task, slots });
    let installs = |it: &ConsensusEffect| matches!(it, ConsensusEffect::Install { .. });
    assert!(!effects.iter().any(installs), "{effects:?}");
}
