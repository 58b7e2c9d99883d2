//! The exact effects of individual steps, and individual rules.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test matches only the effects that it is about"
)]

use std::time::Duration;

use ratelimit_core::protocol::admin::HandOffStep;
use ratelimit_core::types::{
    Epoch, MonoTime, Position, Replicas, SLOT_COUNT, Slot, SlotConfig, SlotPosition, SlotRecord,
    SlotTime,
};
use ratelimit_engine::slots::SlotSource;

use super::harness::{World, epoch, node, slot, slots};
use crate::consensus::machine::SlotRole;
use crate::consensus::{
    AcceptorState, Completeness, Consensus, ConsensusConfig, ConsensusEffect, ConsensusEvent,
    ConsensusMessage, FetchedSlot, IgnoreReason, Ranking,
};

/// The names of node `n`'s effects from log index `from` on, without digests and timers.
fn kinds(world: &World, n: u128, from: usize) -> Vec<String> {
    let kind = |effect: &ConsensusEffect| match effect {
        ConsensusEffect::Send { to, message } => {
            let text = format!("{message:?}");
            let name = text.split(' ').next().unwrap_or_default().to_owned();
            (!name.starts_with("Digest")).then(|| format!("{name} to {}", { to.0 }))
        }
        ConsensusEffect::WakeAt(_) => None,
        other => {
            let text = format!("{other:?}");
            text.split(' ').next().map(str::to_owned)
        }
    };
    world.node(n).log[from..].iter().filter_map(kind).collect()
}

fn settled(count: u128) -> (World, Vec<usize>) {
    let mut world = World::new(count);
    world.run_for(Duration::from_millis(400));
    let from = (1..=count).map(|n| world.node(n).log.len()).collect();
    (world, from)
}

#[test]
fn a_hand_off_produces_the_expected_effects_on_each_node() {
    let (mut world, from) = settled(3);
    world.target(&[0, 1, 2], 2);
    world.run_for(Duration::from_millis(500));
    #[rustfmt::skip]
    assert_eq!(kinds(&world, 2, from[1]), [
        "CatchUp", "Install", "Follow",
        "Freeze", "Persist", "Prepare to 1",
        "Fetch",
        "Install",
        "Accept to 1",
        "Persist", "Serve", "Announce", "Chosen to 1", "Chosen to 3",
    ]);
    #[rustfmt::skip]
    assert_eq!(kinds(&world, 1, from[0]), [
        "Freeze", "Persist", "Promise to 2",
        "Persist", "Accepted to 2",
        "Persist", "Announce",
        "Drop",
    ]);
    assert_eq!(kinds(&world, 3, from[2]), ["Persist", "Announce"]);
}

/// The position of a slot without commits.
fn empty(slot: Slot) -> SlotPosition {
    SlotPosition {
        slot,
        position: Position::default(),
        clock: SlotTime::default(),
    }
}

#[test]
fn startup_reconfigures_all_slots_in_one_round() {
    let me = node(1);
    let mut consensus = Consensus::new(
        me,
        Consensus::bootstrap_states(me),
        ConsensusConfig::default(),
        1,
    );
    assert_eq!(
        consensus.role(slot(0)),
        SlotRole::Frozen,
        "O5: an old epoch is never resumed"
    );
    let effects = consensus.step(MonoTime::from_ns(1), ConsensusEvent::Start);
    let [
        ConsensusEffect::Freeze {
            task: frozen,
            slots,
        },
        ConsensusEffect::Persist {
            task: persisted,
            states: acceptor_states,
        },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert_eq!((slots.len(), acceptor_states.len()), (4096, 4096));
    assert!(
        acceptor_states
            .iter()
            .all(|(_, state)| state.promised == epoch(2, 1)),
        "T1"
    );
    let frozen = ConsensusEvent::Frozen {
        task: *frozen,
        slots: slots.iter().map(empty).collect(),
    };
    assert_eq!(
        consensus.step(MonoTime::from_ns(2), frozen),
        [],
        "nothing may happen before the promise is synced"
    );
    let effects = consensus.step(
        MonoTime::from_ns(3),
        ConsensusEvent::Persisted { task: *persisted },
    );
    let [
        ConsensusEffect::Install {
            task,
            epoch: installed_epoch,
            slots,
        },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert_eq!((*installed_epoch, slots.len()), (epoch(2, 1), 4096));
    let mut accepted = slots
        .iter()
        .map(|install| install.acceptor_state.accepted.unwrap());
    assert!(accepted.all(|vote| (vote.ballot, vote.config.version) == (epoch(2, 1), 2)));
    assert_eq!(consensus.progress()[0].step, HandOffStep::Install);
    let effects = consensus.step(
        MonoTime::from_ns(4),
        ConsensusEvent::Installed { task: *task },
    );
    let [
        ConsensusEffect::Persist {
            states: acceptor_states,
            ..
        },
        ConsensusEffect::Serve { slots },
        ConsensusEffect::Announce { records },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert_eq!(
        [acceptor_states.len(), slots.len(), records.len()],
        [4096; 3]
    );
    assert!(consensus.is_settled());
    assert_eq!(consensus.owned_count(), usize::from(SLOT_COUNT));
}

#[test]
fn a_node_that_lost_data_starts_its_slots_empty_and_quarantined() {
    let me = node(1);
    let mut acceptor_states = Consensus::bootstrap_states(me);
    acceptor_states[3].as_mut().unwrap().mark_data_loss(true);
    let mut consensus = Consensus::new(me, acceptor_states, ConsensusConfig::default(), 1);
    let effects = consensus.step(MonoTime::from_ns(1), ConsensusEvent::Start);
    let [
        ConsensusEffect::Freeze {
            task: frozen,
            slots,
        },
        ConsensusEffect::Persist {
            task: persisted,
            states: acceptor_states,
        },
    ] = effects.as_slice()
    else {
        panic!("{effects:?}");
    };
    assert!(
        !acceptor_states[3].1.is_complete(),
        "R5: the loss must be persisted first"
    );
    let frozen = ConsensusEvent::Frozen {
        task: *frozen,
        slots: slots.iter().map(empty).collect(),
    };
    consensus.step(MonoTime::from_ns(2), frozen);
    let effects = consensus.step(
        MonoTime::from_ns(3),
        ConsensusEvent::Persisted { task: *persisted },
    );
    let [ConsensusEffect::Install { slots, .. }] = effects.as_slice() else {
        panic!("{effects:?}");
    };
    let lost = slots
        .iter()
        .filter(|install| install.source == SlotSource::Lost);
    assert_eq!(
        lost.map(|install| install.slot).collect::<Vec<_>>(),
        [slot(3)]
    );
}

#[test]
fn a_rejected_slot_does_not_abort_the_rest_of_its_round() {
    let (mut world, from) = settled(3);
    world.target(&[0, 1, 2], 2);
    world.run();
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    // Node 3 prepares slot 1 first and then goes silent.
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
    assert_eq!(world.node(2).serves(), [0, 2]);
    assert!(kinds(&world, 2, from[1]).contains(&"Serve".to_owned()));
    world.run_for(Duration::from_secs(6));
    world.check_settled();
    assert!(
        world.node(2).consensus.chosen(slot(1)).unwrap().epoch > epoch(70, 3),
        "the new epoch must be above the rejecting promise"
    );
}

#[test]
fn an_accepted_configuration_is_completed_unchanged_for_its_owner() {
    let (mut world, from) = settled(2);
    world.target(&[0], 2);
    world.run();
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    let accepted = |world: &World| world.node(1).acceptor_states[0].unwrap().accepted;
    while accepted(&world).is_none() {
        assert!(world.micro_step());
    }
    let vote = accepted(&world).unwrap();
    world.crash(2);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.node(1).consensus.chosen(slot(0)),
        Some(vote.config),
        "T4"
    );
    assert!(world.node(1).consensus.acceptor_state(slot(0)).promised > vote.ballot);
    #[rustfmt::skip]
    assert_eq!(kinds(&world, 1, from[0]), [
        "Freeze", "Persist", "Promise to 2",
        "Persist", "Accepted to 2",
        "Freeze", "Persist",
        "Persist",
        "Persist", "Announce",
        "Drop",
    ]);
    assert_eq!(world.node(1).serves(), [1, 2, 3, 4, 5]);
    world.start(2);
    world.run_for(Duration::from_secs(2));
    world.check_settled();
}

#[test]
fn an_owner_serves_again_after_an_abandoned_prepare() {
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
    assert_eq!(
        world.node(1).serves(),
        [2, 3, 4, 5],
        "O4: it must stop immediately"
    );
    assert_eq!(world.node(1).consensus.role(slot(0)), SlotRole::Frozen);
    world.run_for(Duration::from_millis(900));
    assert_eq!(
        world.node(1).serves(),
        [2, 3, 4, 5],
        "the proposer may still finish"
    );
    world.run_for(Duration::from_millis(600));
    world.check_settled();
    assert!(world.node(1).consensus.chosen(slot(0)).unwrap().epoch > epoch(70, 2));
}

#[test]
fn a_node_that_learns_that_it_is_the_owner_reconfigures() {
    let (mut world, _) = settled(2);
    world.target(&[0], 2);
    world.run();
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    // Disconnect just after node 1 has accepted. Node 1 completes the proposal, and node 2 learns
    // of it later.
    while world.node(1).acceptor_states[0].unwrap().accepted.is_none() {
        assert!(world.micro_step());
    }
    world.isolate(2);
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.node(2).serves(), [0u16; 0]);
    world.connect_all();
    world.run_for(Duration::from_secs(1));
    world.check_settled();
}

#[test]
fn hand_offs_and_snapshot_installs_take_turns_in_limited_batches() {
    let owner = node(1);
    let me = node(2);
    let states = Consensus::bootstrap_states(owner);
    // The learner fetches two batches ahead, which takes two catch-ups.
    let config = ConsensusConfig {
        initial_batch_slots: 100,
        ..ConsensusConfig::default()
    };
    let mut consensus = Consensus::new(me, states, config, 1);
    let mut step = |ms: u64, event| consensus.step(MonoTime::from_ns(ms * 1_000_000), event);
    let targets = vec![Replicas::single(me); usize::from(SLOT_COUNT)];
    let ranking = Ranking::default();
    step(1, ConsensusEvent::Connected { peer: owner });
    let message = ConsensusMessage::DigestAnswered;
    step(
        1,
        ConsensusEvent::Received {
            from: owner,
            message,
        },
    );
    let effects = step(2, ConsensusEvent::TargetsChanged { targets, ranking });
    let effects = step(3, caught_up(&effects));
    let Some(ConsensusEffect::Install { task, slots, .. }) = effects.first() else {
        panic!("{effects:?}");
    };
    assert_eq!(slots.len(), 128);
    step(4, ConsensusEvent::Installed { task: *task });

    let frozen = |effects: Vec<ConsensusEffect>| match effects.first() {
        Some(ConsensusEffect::Freeze { slots, .. }) => slots.len(),
        _ => 0,
    };
    let ticks = [(301, true), (302, false), (302, true), (303, true)].map(|(ms, is_responsive)| {
        let peer = owner;
        step(
            ms,
            ConsensusEvent::Heartbeat {
                peer,
                is_responsive,
            },
        );
        frozen(step(ms, ConsensusEvent::Tick))
    });
    assert_eq!(
        ticks,
        [0, 0, 100, 0],
        "one batch, once the targets have settled and the owner responds"
    );
    assert_eq!(
        step(304, caught_up(&effects)),
        [],
        "the install must wait for the hand-off"
    );
    assert_eq!(consensus.progress().len(), 2);
    assert!(!consensus.is_settled());

    // A replica's catch-up waits neither for the hand-off nor for the deferred install.
    let chosen = SlotConfig {
        version: 2,
        epoch: epoch(50, 1),
        owner,
        replicas: Replicas::from_nodes(&[owner, me, node(3)]),
    };
    let slot = Slot::all().next_back().unwrap();
    let records = vec![SlotRecord { slot, chosen }];
    let from = owner;
    let message = ConsensusMessage::Chosen { records };
    let now = MonoTime::from_ns(305_000_000);
    let effects = consensus.step(now, ConsensusEvent::Received { from, message });
    let effects = consensus.step(now, caught_up(&effects));
    let Some(ConsensusEffect::Install { slots, .. }) = effects.first() else {
        panic!("{effects:?}");
    };
    assert_eq!((slots.len(), slots[0].slot), (1, slot));
}

#[test]
fn slots_that_keep_missing_commits_are_fetched_unpaced_in_smaller_batches() {
    let owner = node(1);
    let me = node(2);
    let mut states = Consensus::bootstrap_states(owner);
    states[16..].fill(None);
    let mut consensus = Consensus::new(me, states, ConsensusConfig::default(), 1);
    let mut now = MonoTime::default();
    let targets = vec![Replicas::single(me); usize::from(SLOT_COUNT)];
    let ranking = Ranking::default();
    consensus.step(now, ConsensusEvent::Connected { peer: owner });
    let digest_answered = ConsensusEvent::Received {
        from: owner,
        message: ConsensusMessage::DigestAnswered,
    };
    consensus.step(now, digest_answered);
    let mut effects = consensus.step(now, ConsensusEvent::TargetsChanged { targets, ranking });
    for expected in [(16, true), (16, true), (8, false), (8, false), (1, false)] {
        let catch_up = effects.iter().find_map(|effect| match effect {
            ConsensusEffect::CatchUp {
                slots, is_paced, ..
            } => Some((slots.len(), *is_paced)),
            _ => None,
        });
        assert_eq!(catch_up, Some(expected));
        let slots = Slot::all().collect();
        consensus.step(now, ConsensusEvent::FellBehind { owner, slots });
        now = now.plus(Duration::from_secs(10));
        effects = consensus.step(now, caught_up(&effects));
    }
}

/// The event that completes the catch-up among `effects`.
fn caught_up(effects: &[ConsensusEffect]) -> ConsensusEvent {
    let fetched = |&(slot, epoch): &(Slot, Epoch)| FetchedSlot {
        slot,
        source: SlotSource::Local,
        position: Position { epoch, index: 0 },
        clock: SlotTime::ZERO,
    };
    let event = effects.iter().find_map(|effect| match effect {
        ConsensusEffect::CatchUp { task, slots, .. } => Some(ConsensusEvent::Fetched {
            task: *task,
            slots: slots.iter().map(fetched).collect(),
        }),
        _ => None,
    });
    event.unwrap()
}

#[test]
fn parts_are_installed_as_they_arrive_and_one_per_tick_after_a_hand_off() {
    let owner = node(1);
    let me = node(2);
    let states = Consensus::bootstrap_states(owner);
    let mut consensus = Consensus::new(me, states, ConsensusConfig::default(), 1);
    let mut step = |ms: u64, event| consensus.step(MonoTime::from_ns(ms * 1_000_000), event);
    let from_owner = |message| ConsensusEvent::Received {
        from: owner,
        message,
    };
    step(1, ConsensusEvent::Connected { peer: owner });
    step(1, from_owner(ConsensusMessage::DigestAnswered));
    let retarget = ConsensusEvent::TargetsChanged {
        targets: vec![Replicas::single(me); usize::from(SLOT_COUNT)],
        ranking: Ranking::default(),
    };
    let ConsensusEvent::Fetched { task, mut slots } = caught_up(&step(2, retarget)) else {
        unreachable!();
    };
    let mut next_part = || ConsensusEvent::PartlyFetched {
        task,
        slots: vec![slots.remove(0)],
    };
    let install_of = |effects: Vec<ConsensusEffect>| {
        effects.into_iter().find_map(|effect| match effect {
            ConsensusEffect::Install { task, slots, .. } => Some((task, slots.len())),
            _ => None,
        })
    };

    // The first slot is handed off while the others are still on their way.
    let (task, _) = install_of(step(3, next_part())).unwrap();
    step(4, ConsensusEvent::Installed { task });
    step(302, ConsensusEvent::Tick);
    for _ in 0..3 {
        assert_eq!(install_of(step(303, next_part())), None);
    }

    // A higher ballot ends the hand-off.
    let prepare = from_owner(ConsensusMessage::Prepare {
        ballot: epoch(50, 1),
        slots: Slot::all().take(1).collect(),
    });
    for event in [prepare, ConsensusEvent::Tick, ConsensusEvent::Tick] {
        let (task, slot_count) = install_of(step(304, event)).unwrap();
        assert_eq!(slot_count, 1);
        assert_eq!(
            install_of(step(304, ConsensusEvent::Installed { task })),
            None
        );
    }
}

#[test]
fn a_replica_waits_longer_for_a_failover_that_has_begun() {
    let [owner, first, me] = [1, 2, 3].map(node);
    let proposes_at_ms = |has_begun: bool| {
        let mut state = AcceptorState::bootstrap(owner);
        state.chosen.as_mut().unwrap().replicas = Replicas::from_nodes(&[owner, first, me]);
        if has_begun {
            state.promised = epoch(9, 2);
        }
        let mut consensus = Consensus::new(me, vec![Some(state)], ConsensusConfig::default(), 1);
        let at = |ms: u64| MonoTime::from_ns(ms * 1_000_000);
        let from_first = |message| ConsensusEvent::Received {
            from: first,
            message,
        };
        consensus.step(at(0), ConsensusEvent::Connected { peer: first });
        consensus.step(at(0), from_first(ConsensusMessage::DigestAnswered));

        let proposes = |&ms: &u64| {
            consensus.step(at(ms), ConsensusEvent::Tick);
            let vote = ConsensusMessage::PreVoteReply {
                owner,
                owner_alive: false,
            };
            consensus.step(at(ms), from_first(vote));
            consensus.acceptor_state(slot(0)).promised.node == me
        };
        (0..10_000).step_by(100).find(proposes).unwrap()
    };
    assert_eq!(proposes_at_ms(true), proposes_at_ms(false) + 2000);
}

#[test]
fn an_abandoned_catch_up_does_not_replace_a_newer_one() {
    let (mut world, _) = settled(2);
    world.target(&[0], 2);
    let abandoned = caught_up(&world.node(2).log);
    world.connect(node(1), node(2));
    world.run();
    let from = world.node(2).log.len();
    world.event(2, abandoned);
    assert_eq!(kinds(&world, 2, from), [""; 0]);
}

#[test]
fn unsolicited_and_invalid_messages_are_ignored_and_counted() {
    let (mut world, _) = settled(2);
    let promise = |ballot| ConsensusMessage::Promise {
        ballot,
        slots: Vec::new(),
        rejected: Vec::new(),
    };
    let prepare = |ballot| ConsensusMessage::Prepare {
        ballot,
        slots: slots(&[0]),
    };
    for (from, message, reason) in [
        (2, promise(epoch(90, 1)), IgnoreReason::Unsolicited),
        (2, promise(epoch(90, 2)), IgnoreReason::ForeignBallot),
        (2, prepare(epoch(90, 3)), IgnoreReason::ForeignBallot),
        (
            2,
            prepare(epoch(u64::MAX, 2)),
            IgnoreReason::ImplausibleCounter,
        ),
        (1, prepare(epoch(90, 1)), IgnoreReason::FromSelf),
    ] {
        let before = world.node(1).consensus.ignored().count(reason);
        let name = format!("{message:?}");
        world.event(
            1,
            ConsensusEvent::Received {
                from: node(from),
                message,
            },
        );
        assert_eq!(
            world.node(1).consensus.ignored().count(reason),
            before + 1,
            "{name}"
        );
    }
    assert_eq!(world.node(1).serves(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_catch_up_from_local_data_is_void_after_the_learner_dropped_it() {
    let replicas =
        |nodes: &[u128]| Replicas::from_nodes(&nodes.iter().copied().map(node).collect::<Vec<_>>());
    let chosen = SlotConfig {
        version: 1,
        epoch: epoch(1, 1),
        owner: node(1),
        replicas: replicas(&[1, 2, 3]),
    };
    let learned = AcceptorState {
        promised: chosen.epoch,
        chosen: Some(chosen),
        completeness: Completeness::Complete,
        ..AcceptorState::default()
    };
    let mut acceptor_states = vec![None; usize::from(SLOT_COUNT)];
    acceptor_states[0] = Some(learned);
    let mut consensus = Consensus::new(node(4), acceptor_states, ConsensusConfig::default(), 1);
    let mut now = MonoTime::default();
    let mut step = |event| {
        now = now.plus(Duration::from_secs(10));
        consensus.step(now, event)
    };
    let targets_changed = |nodes| ConsensusEvent::TargetsChanged {
        targets: vec![replicas(nodes); usize::from(SLOT_COUNT)],
        ranking: Ranking::default(),
    };
    step(ConsensusEvent::Start);
    step(ConsensusEvent::Connected { peer: node(1) });
    let effects = step(targets_changed(&[1, 2, 3, 4]));
    let caught_up = caught_up(&effects);
    let effects = step(targets_changed(&[1, 2, 3]));
    let tombstone = effects.iter().find_map(|effect| match effect {
        ConsensusEffect::Persist { task, .. } => Some(*task),
        _ => None,
    });
    let task = tombstone.unwrap();
    let effects = step(ConsensusEvent::Persisted { task });
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, ConsensusEffect::Drop { .. }))
    );
    step(targets_changed(&[1, 2, 3, 4]));
    let effects = step(caught_up);
    let installs = |effect: &ConsensusEffect| matches!(effect, ConsensusEffect::Install { .. });
    assert!(!effects.iter().any(installs), "{effects:?}");
}
