//! Moves slots between two engines with real data directories, and restarts them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use ratelimit_config::AfterPowerLoss;
use ratelimit_core::policy::{Durability, MAX_LEASE_MS};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{Epoch, Slot, SlotSet, SlotTime, StateId};

use crate::slots::{Installation, SlotSource};
use crate::table::codec::Row;
use crate::test_util::{
    check_all, encode_slot_state, lose_power, open_after, open_with, policies, rows_of,
};
use crate::{Engine, StoredSlotState};

fn open(dir: &Path, durability: Durability) -> Arc<Engine> {
    open_with(dir, &policies(durability))
}

fn all() -> SlotSet {
    Slot::all().collect()
}

/// A slot as the new owner receives it.
struct ReceivedSlot {
    rows: Vec<Row>,
    clock: SlotTime,
}

/// Gives every key one more grant, then freezes all slots and takes their snapshots.
async fn hand_off(engine: &Engine) -> BTreeMap<Slot, ReceivedSlot> {
    assert!(check_all(engine).iter().all(|result| *result == Ok(true)));
    let frozen = engine.slots().freeze(&all()).await.unwrap();
    let mut rows = rows_of(engine);
    let received = frozen.into_iter().map(|frozen| {
        let rows = rows.remove(&frozen.slot).unwrap_or_default();
        let clock = frozen.clock;
        (frozen.slot, ReceivedSlot { rows, clock })
    });
    received.collect()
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
            is_truncated: false,
            slot,
            index: 0,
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

/// Two data directories with the same identity, so that keys hash the same in both.
async fn twin_dirs() -> [tempfile::TempDir; 2] {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let engine = open(dirs[0].path(), Durability::Process);
    engine.close().await.unwrap();
    std::fs::create_dir(dirs[1].path().join("database")).unwrap();
    for subdir in ["", "database"] {
        for file in std::fs::read_dir(dirs[0].path().join(subdir)).unwrap() {
            let path = file.unwrap().path();
            if path.is_file() {
                let to = dirs[1].path().join(subdir).join(path.file_name().unwrap());
                std::fs::copy(&path, to).unwrap();
            }
        }
    }
    dirs
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn counts_move_with_their_slots_and_survive_restarts() {
    for durability in [Durability::Process, Durability::None] {
        let [old_dir, new_dir] = twin_dirs().await;
        let old = open(old_dir.path(), durability);
        assert!(check_all(&old).iter().all(|result| *result == Ok(true)));
        let received = hand_off(&old).await;
        assert!(
            check_all(&old)
                .iter()
                .all(|result| *result == Err(WireError::Unavailable))
        );

        let new = open(new_dir.path(), durability);
        new.slots().drop_slots(&all()).unwrap();
        install_and_serve(&new, 10, |slot| {
            let received = &received[&slot];
            (SlotSource::Rows(received.rows.clone()), received.clock)
        });
        old.slots().drop_slots(&all()).unwrap();
        for expected in [true, false] {
            assert!(check_all(&new).iter().all(|result| *result == Ok(expected)));
        }
        new.close().await.unwrap();
        drop(new);

        let new = open(new_dir.path(), durability);
        assert_eq!(new.stored_acceptor_states().len(), Slot::all().len());
        assert!(
            check_all(&new)
                .iter()
                .all(|result| *result == Err(WireError::Unavailable))
        );
        let frozen = new.slots().freeze(&all()).await.unwrap();
        assert!(
            frozen
                .iter()
                .all(|frozen| frozen.position.epoch == epoch_of(&new, 10))
        );
        let clocks: BTreeMap<_, _> = frozen
            .into_iter()
            .map(|frozen| (frozen.slot, frozen.clock))
            .collect();
        install_and_serve(&new, 11, |slot| (SlotSource::Local, clocks[&slot]));
        assert!(check_all(&new).iter().all(|result| *result == Ok(false)));
        // Crash after installing the local state.
        drop(new);
        let new = open(new_dir.path(), durability);
        install_and_serve(&new, 12, |slot| {
            (SlotSource::Local, new.table().slots().time(slot, new.now()))
        });
        assert!(check_all(&new).iter().all(|result| *result == Ok(false)));

        old.close().await.unwrap();
        drop(old);
        let old = open(old_dir.path(), durability);
        assert!(old.table().slots().local().is_empty());
        assert!(
            check_all(&old)
                .iter()
                .all(|result| *result == Err(WireError::Unavailable))
        );
    }
}

#[tokio::test]
async fn a_lost_slot_denies_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Process);
    engine.slots().freeze(&all()).await.unwrap();
    install_and_serve(&engine, 7, |_| (SlotSource::Lost, SlotTime::from_ms(5)));
    assert!(check_all(&engine).iter().all(|result| *result == Ok(false)));
    // The quarantine survives a crash.
    drop(engine);
    let engine = open(dir.path(), Durability::Process);
    install_and_serve(&engine, 8, |slot| {
        (
            SlotSource::Local,
            engine.table().slots().time(slot, engine.now()),
        )
    });
    assert!(check_all(&engine).iter().all(|result| *result == Ok(false)));
}

#[tokio::test]
async fn the_alert_about_lost_slots_outlasts_their_quarantine_a_restart_and_a_hand_off() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Process);
    engine.slots().freeze(&all()).await.unwrap();
    install_and_serve(&engine, 7, |_| (SlotSource::Lost, SlotTime::from_ms(5)));
    let later = engine.now().plus_ms(1 + MAX_LEASE_MS);
    engine.quarantine().end_older_than(0, later).await.unwrap();
    engine.table().quarantines().purge_expired(later);
    drop(engine);
    let engine = open(dir.path(), Durability::Process);
    assert_eq!(engine.status().lost_slots, 0, "only owners report a slot");
    let rows = rows_of(&engine);
    install_and_serve(&engine, 8, |slot| {
        (SlotSource::Rows(rows[&slot].clone()), SlotTime::from_ms(5))
    });
    let status = engine.status();
    assert_eq!((status.lost_slots, status.quarantined_keys), (4096, 0));
}

#[tokio::test]
async fn acknowledging_a_loss_durably_clears_the_alert_but_ends_no_quarantine() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Process);
    engine.slots().freeze(&all()).await.unwrap();
    install_and_serve(&engine, 7, |_| (SlotSource::Lost, SlotTime::from_ms(5)));
    engine.quarantine().acknowledge_loss().await.unwrap();
    drop(engine);
    let engine = open(dir.path(), Durability::Process);
    install_and_serve(&engine, 8, |_| (SlotSource::Local, SlotTime::from_ms(5)));
    let status = engine.status();
    assert_eq!((status.lost_slots, status.quarantined_keys), (0, 4096));
    assert_eq!(status.quarantined_slots, 4096);
}

#[tokio::test]
async fn a_quarantine_of_all_slots_moves_with_each_slot() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Process);
    engine.quarantine().begin(engine.now());
    let slot = Slot::new(9).unwrap();
    let rows = rows_of(&engine).remove(&slot).unwrap();
    let ids: Vec<StateId> = rows.iter().map(|(id, _)| *id).collect();
    assert_eq!(ids, [StateId::first_in_slot(slot)]);
}

#[tokio::test]
async fn complete_slots_are_served_by_a_node_that_lost_its_own_counts() {
    let [old_dir, new_dir] = twin_dirs().await;
    let old = open(old_dir.path(), Durability::Process);
    let received = hand_off(&old).await;
    let new = open(new_dir.path(), Durability::Process);
    let is_moved = |slot: Slot| slot.number().is_multiple_of(2);
    let states = Slot::all().map(|slot| {
        let state = StoredSlotState {
            is_replicated: false,
            has_data: !is_moved(slot),
            is_complete: !is_moved(slot),
        };
        (slot, encode_slot_state(state))
    });
    let states: Vec<_> = states.collect();
    new.store().put_acceptor_states(&states).unwrap();
    drop(new);
    lose_power(new_dir.path());
    let policies = policies(Durability::Process);
    let new = open_after(AfterPowerLoss::Quarantine, new_dir.path(), &policies);
    install_and_serve(&new, 10, |slot| {
        let received = &received[&slot];
        let state = if is_moved(slot) {
            SlotSource::Rows(received.rows.clone())
        } else {
            SlotSource::Local
        };
        (state, received.clock)
    });
    for (n, allowed) in check_all(&new).into_iter().enumerate() {
        let slot = new.resolver().slot_of(&format!("key-{n}"));
        assert_eq!(allowed, Ok(is_moved(slot)), "slot {slot}");
    }
    assert_eq!(new.status().lost_slots, 0, "a power loss takes no override");
}

#[tokio::test]
async fn a_standalone_engine_serves_all_slots_under_increasing_epochs() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = 0;
    for start in 0..4 {
        let engine = open(dir.path(), Durability::Process);
        assert!(Slot::all().all(|slot| engine.table().slots().is_served(slot)));
        assert_eq!(engine.stored_acceptor_states(), []);
        let counter = engine
            .table()
            .slots()
            .position(Slot::new(3).unwrap())
            .epoch
            .counter;
        assert!(counter > before);
        before = counter;
        assert_eq!(check_all(&engine)[0], Ok(start < 3));
        engine.committer().flush().await.unwrap();
        // Simulate a damaged log that lost the boot counter.
        engine.store().put_meta("boots", &[0; 8]).unwrap();
    }
}

#[tokio::test]
async fn a_failed_install_trips_the_fail_stop_latch_and_stores_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let slot = Slot::new(9).unwrap();
    let installation = Installation {
        is_truncated: false,
        slot,
        index: 0,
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
