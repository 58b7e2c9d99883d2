//! Slots that move between two engines with real directories, and what a start makes of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use crate::cluster::consensus::state::AcceptorState;
use crate::config::AfterPowerLoss;
use crate::engine::Engine;
use crate::engine::slots::{Installation, SlotSource};
use crate::engine::test_util::{
    KEYS, check, check_all, lose_power, open_after, open_with, policies,
};
use crate::policy::Durability;
use crate::protocol::error::WireError;
use crate::table::staging::{Row, StagedSnapshot};
use crate::types::{Epoch, NodeId, Slot, SlotSet, SlotTime, StateId};

fn open(dir: &Path, durability: Durability) -> Arc<Engine> {
    open_with(dir, &policies(durability))
}

fn all() -> SlotSet {
    Slot::all().collect()
}

/// A slot as another node takes it.
struct Taken {
    rows: Vec<Row>,
    /// See [`StagedSnapshot::since_stored`].
    since_stored: Option<BTreeSet<StateId>>,
    clock: SlotTime,
}

/// Copies and freezes all slots, each key of which is granted once more; of half of them after the copy,
/// with which `copied` may do something.
async fn take_from(
    engine: &Engine,
    copied: impl FnOnce(&mut BTreeMap<Slot, StagedSnapshot>),
) -> BTreeMap<Slot, Taken> {
    let stored = engine.slots().stored_rows();
    let staging = Slot::all().map(|slot| (slot, StagedSnapshot::new(slot, 1 << 20)));
    let mut staging: BTreeMap<_, _> = staging.collect();
    let stage = |staging: &mut BTreeMap<Slot, StagedSnapshot>, rows: &mut Vec<Row>| {
        for (id, row) in rows.drain(..) {
            staging
                .get_mut(&id.slot())
                .unwrap()
                .insert(id, row)
                .unwrap();
        }
    };
    let mut export = engine.table().begin_export(all());
    let mut rows = Vec::new();
    let half = KEYS / 2;
    assert!(check(engine, 0..half).iter().all(|it| *it == Ok(true)));
    while engine
        .table()
        .export_snapshot(&mut export, stored, &mut rows)
        .unwrap()
    {}
    stage(&mut staging, &mut rows);
    copied(&mut staging);
    assert!(check(engine, half..KEYS).iter().all(|it| *it == Ok(true)));
    let frozen = engine.slots().freeze(&all()).await.unwrap();
    assert_eq!(frozen.len(), Slot::all().len());
    while engine
        .table()
        .export_delta(&mut export, stored, &mut rows)
        .unwrap()
    {}
    stage(&mut staging, &mut rows);
    let digests = export.digests().unwrap().into_iter();
    let taken = digests.zip(frozen).map(|((slot, digest, clock), frozen)| {
        assert_eq!((frozen.slot, frozen.clock), (slot, clock));
        let staging = staging.remove(&slot).unwrap();
        let taken = Taken {
            since_stored: staging.changed_since_stored(),
            rows: staging.finish(clock, digest).unwrap(),
            clock,
        };
        (slot, taken)
    });
    taken.collect()
}

fn epoch_of(engine: &Engine, counter: u64) -> Epoch {
    Epoch {
        counter,
        node: engine.info().node,
    }
}

fn install_and_serve(
    engine: &Engine,
    counter: u64,
    state: impl Fn(Slot) -> (SlotSource, SlotTime),
) {
    let installations = Slot::all().map(|slot| {
        let (state, clock) = state(slot);
        Installation {
            slot,
            n: 0,
            acceptor_state: b"register".to_vec(),
            clock,
            state,
        }
    });
    let epoch = epoch_of(engine, counter);
    engine
        .slots()
        .install(epoch, installations.collect())
        .unwrap();
    let slots: Vec<_> = Slot::all().map(|slot| (slot, epoch)).collect();
    engine.slots().serve(&slots).unwrap();
}

/// Two directories of one cluster: the keys have the same hashes in both.
async fn twins() -> [tempfile::TempDir; 2] {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let engine = open(dirs[0].path(), Durability::Process);
    engine.close().await.unwrap();
    std::fs::create_dir(dirs[1].path().join("db")).unwrap();
    for place in ["", "db"] {
        for file in std::fs::read_dir(dirs[0].path().join(place)).unwrap() {
            let path = file.unwrap().path();
            if path.is_file() {
                let to = dirs[1].path().join(place).join(path.file_name().unwrap());
                std::fs::copy(&path, to).unwrap();
            }
        }
    }
    dirs
}

#[tokio::test]
async fn slots_take_their_counts_along_and_over_restarts() {
    for durability in [Durability::Process, Durability::None] {
        let [old_dir, new_dir] = twins().await;
        let old = open(old_dir.path(), durability);
        assert!(check_all(&old).iter().all(|it| *it == Ok(true)));
        let taken = take_from(&old, |_| {}).await;
        assert!(
            check_all(&old)
                .iter()
                .all(|it| *it == Err(WireError::Unavailable))
        );

        let new = open(new_dir.path(), durability);
        new.slots().drop_slots(&all()).unwrap();
        install_and_serve(&new, 10, |slot| {
            let taken = &taken[&slot];
            (SlotSource::Rows(taken.rows.clone()), taken.clock)
        });
        old.slots().drop_slots(&all()).unwrap();
        for expected in [true, false] {
            assert!(check_all(&new).iter().all(|it| *it == Ok(expected)));
        }
        new.close().await.unwrap();
        drop(new);

        let new = open(new_dir.path(), durability);
        assert_eq!(new.stored_acceptor_states.len(), Slot::all().len());
        assert!(
            check_all(&new)
                .iter()
                .all(|it| *it == Err(WireError::Unavailable))
        );
        let frozen = new.slots().freeze(&all()).await.unwrap();
        assert!(
            frozen
                .iter()
                .all(|it| it.position.epoch == epoch_of(&new, 10))
        );
        let clocks: BTreeMap<_, _> = frozen.into_iter().map(|it| (it.slot, it.clock)).collect();
        install_and_serve(&new, 11, |slot| (SlotSource::Local, clocks[&slot]));
        assert!(check_all(&new).iter().all(|it| *it == Ok(false)));
        // A crash, with all that was installed as the node's own.
        drop(new);
        let new = open(new_dir.path(), durability);
        install_and_serve(&new, 12, |slot| {
            (SlotSource::Local, new.table().slot_now(slot, new.now()))
        });
        assert!(check_all(&new).iter().all(|it| *it == Ok(false)));

        old.close().await.unwrap();
        drop(old);
        let old = open(old_dir.path(), durability);
        assert!(old.table().local_slots().is_empty());
        assert!(
            check_all(&old)
                .iter()
                .all(|it| *it == Err(WireError::Unavailable))
        );
    }
}

#[tokio::test]
async fn what_is_stored_ahead_counts_once_it_is_installed_and_not_before() {
    let [old_dir, new_dir] = twins().await;
    let old = open(old_dir.path(), Durability::Process);
    assert!(check_all(&old).iter().all(|it| *it == Ok(true)));
    let store = |staging: &mut BTreeMap<Slot, StagedSnapshot>| {
        // The first is cut short by a crash.
        for _ in 0..2 {
            let new = open(new_dir.path(), Durability::Process);
            let rows = staging.values_mut().flat_map(StagedSnapshot::rows_to_store);
            new.slots().store_ahead(&all(), rows).unwrap();
            drop(new);
            let new = open(new_dir.path(), Durability::Process);
            assert!(new.table().local_slots().is_empty());
            assert_eq!(new.table().counters().keys, 0);
        }
    };
    let taken = take_from(&old, store).await;
    let since = taken.values().map(|it| it.since_stored.as_ref().unwrap());
    assert_eq!(since.map(BTreeSet::len).sum::<usize>(), KEYS / 2);

    let new = open(new_dir.path(), Durability::Process);
    install_and_serve(&new, 10, |slot| {
        let taken = &taken[&slot];
        let since = taken.since_stored.clone().unwrap();
        (
            SlotSource::Prestored(taken.rows.clone(), since),
            taken.clock,
        )
    });
    // Now from what the store has.
    drop(new);
    let new = open(new_dir.path(), Durability::Process);
    install_and_serve(&new, 11, |slot| {
        (SlotSource::Local, new.table().slot_now(slot, new.now()))
    });
    for expected in [true, false] {
        assert!(check_all(&new).iter().all(|it| *it == Ok(expected)));
    }
}

#[tokio::test]
async fn a_slot_that_nobody_has_denies_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Process);
    engine.slots().freeze(&all()).await.unwrap();
    install_and_serve(&engine, 7, |_| (SlotSource::Lost, SlotTime::from_ms(5)));
    assert!(check_all(&engine).iter().all(|it| *it == Ok(false)));
    // A crash: the quarantine goes on.
    drop(engine);
    let engine = open(dir.path(), Durability::Process);
    install_and_serve(&engine, 8, |slot| {
        (
            SlotSource::Local,
            engine.table().slot_now(slot, engine.now()),
        )
    });
    assert!(check_all(&engine).iter().all(|it| *it == Ok(false)));
}

#[tokio::test]
async fn a_nodes_quarantine_goes_with_its_slots() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Process);
    engine.quarantine().begin(engine.now());
    let slot = Slot::new(9).unwrap();
    let mut export = engine.table().begin_export([slot].into_iter().collect());
    engine.slots().freeze(export.slots()).await.unwrap();
    let (mut rows, stored) = (Vec::new(), engine.slots().stored_rows());
    while engine
        .table()
        .export_delta(&mut export, stored, &mut rows)
        .unwrap()
    {}
    let ids: Vec<StateId> = rows.iter().map(|(id, _)| *id).collect();
    assert_eq!(ids, [StateId::first_in_slot(slot)]);
}

#[tokio::test]
async fn slots_that_come_whole_to_a_node_that_has_lost_counts_are_served() {
    let [old_dir, new_dir] = twins().await;
    let old = open(old_dir.path(), Durability::Process);
    let taken = take_from(&old, |_| {}).await;
    let new = open(new_dir.path(), Durability::Process);
    let comes = |slot: Slot| slot.number().is_multiple_of(2);
    let registers = Slot::all().map(|slot| {
        let mut register = AcceptorState::bootstrap(new.info().node);
        if comes(slot) {
            register = AcceptorState::bootstrap(NodeId(2));
            register.mark_data_loss(true);
        }
        (slot, register.encode())
    });
    let registers: Vec<_> = registers.collect();
    new.store().put_acceptor_states(&registers).unwrap();
    drop(new);
    lose_power(new_dir.path());
    let policies = policies(Durability::Process);
    let new = open_after(AfterPowerLoss::Quarantine, new_dir.path(), &policies);
    install_and_serve(&new, 10, |slot| {
        let taken = &taken[&slot];
        let state = if comes(slot) {
            SlotSource::Rows(taken.rows.clone())
        } else {
            SlotSource::Local
        };
        (state, taken.clock)
    });
    for (n, allowed) in check_all(&new).into_iter().enumerate() {
        let slot = new.slot_of(&format!("key-{n}"));
        assert_eq!(allowed, Ok(comes(slot)), "slot {slot}");
    }
}

#[tokio::test]
async fn a_node_alone_serves_all_slots_at_epochs_that_only_rise() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = 0;
    for start in 0..4 {
        let engine = open(dir.path(), Durability::Process);
        assert!(Slot::all().all(|slot| engine.table().is_served(slot)));
        assert_eq!(engine.stored_acceptor_states, []);
        let counter = engine.table().position(Slot::new(3).unwrap()).epoch.counter;
        assert!(counter > before);
        before = counter;
        assert_eq!(check_all(&engine)[0], Ok(start < 3));
        engine.committer().flush().await.unwrap();
        // A log that was damaged may have lost how often the node was started.
        engine.store().put_meta("boots", &[0; 8]).unwrap();
    }
}

#[tokio::test]
async fn a_node_that_cannot_install_a_state_stores_nothing_more() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let slot = Slot::new(9).unwrap();
    let installation = Installation {
        slot,
        n: 0,
        acceptor_state: b"register".to_vec(),
        clock: SlotTime::ZERO,
        state: SlotSource::Rows(vec![(StateId::first_in_slot(slot), b"no row".to_vec())]),
    };
    let epoch = Epoch {
        counter: 10,
        node: engine.info().node,
    };
    engine
        .slots()
        .install(epoch, vec![installation])
        .unwrap_err();
    assert!(engine.fail_stop().is_tripped());
    assert_eq!(engine.store().acceptor_states().unwrap(), []);
}
