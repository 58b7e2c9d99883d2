//! The table against a map of plain states, with a toy store behind it: commits, checkpoints,
//! evictions, sweeps and crashes may come at any time and change no answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use proptest::prelude::*;

use super::{commit_record, *};
use crate::algorithm::KeyState;
use crate::algorithm::layout::{LayoutId, WindowLayout};
use crate::algorithm::reservation::Reservations;
use crate::policy::{Limit, Limits};
use crate::types::{Epoch, Grant, NodeId, Position, ReservationId, Slot, SlotTime, StateId};

mod cluster;
mod follow;
mod following;
mod hand_off;
mod large;
mod replayed;
pub(super) mod scheduled;
mod served;
mod shapes;
mod slots;

#[derive(Debug, Clone)]
enum Step {
    Wait(u64),
    Check {
        key: u8,
        cost: u64,
    },
    Refund {
        key: u8,
        cost: u64,
    },
    Reserve {
        key: u8,
        cost: u64,
    },
    Settle {
        key: u8,
        actual: u64,
    },
    Reset {
        key: u8,
    },
    Commit,
    Checkpoint,
    Sweep,
    /// Commit, then start anew from the store.
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || 0..12u8;
    prop_oneof![
        2 => (0..300u64).prop_map(Step::Wait),
        10 => (key(), 0..12u64).prop_map(|(key, cost)| Step::Check { key, cost }),
        2 => (key(), 1..9u64).prop_map(|(key, cost)| Step::Refund { key, cost }),
        1 => (key(), 1..9u64).prop_map(|(key, cost)| Step::Reserve { key, cost }),
        1 => (key(), 0..12u64).prop_map(|(key, actual)| Step::Settle { key, actual }),
        1 => key().prop_map(|key| Step::Reset { key }),
        2 => Just(Step::Commit),
        1 => Just(Step::Checkpoint),
        1 => Just(Step::Sweep),
        1 => Just(Step::Restart),
    ]
}

/// What a crash leaves.
#[derive(Default)]
struct Disk {
    rows: BTreeMap<StateId, Vec<u8>>,
    journal: BTreeMap<u64, Vec<u8>>,
    /// All records that were ever in the journal.
    log: BTreeMap<u64, Vec<u8>>,
}

struct World {
    table: Table,
    disk: Disk,
    limits: Limits,
    shape: LayoutId,
    now: SlotTime,
    capacity: TableCapacity,
}

impl World {
    fn new(limits: Limits, keys_max: u64) -> Self {
        let capacity = TableCapacity {
            max_keys: keys_max,
            max_bytes: u64::MAX,
            can_evict: true,
        };
        let table = open_table(capacity, 1, 1);
        let shape = table
            .layouts
            .intern(WindowLayout::from_limits(&limits))
            .unwrap();
        Self {
            table,
            disk: Disk::default(),
            limits,
            shape,
            now: SlotTime::ZERO,
            capacity,
        }
    }

    fn commit(&mut self) {
        let mut record = Vec::new();
        let taken = self.table.take_commit(self.now, &mut record);
        if !taken.empty {
            self.disk.log.insert(taken.seq, record.clone());
            self.disk.journal.insert(taken.seq, record);
        }
    }

    fn checkpoint(&mut self) {
        let committed = self.table.open_commit.load(Ordering::SeqCst) - 1;
        let (mut cursor, mut rows) = (CheckpointCursor::default(), Vec::new());
        while self.table.collect_unsaved(&mut cursor, &mut rows) {
            assert!(rows.is_sorted_by_key(|(id, _)| *id));
            self.disk.rows.extend(rows.iter().cloned());
            self.table.mark_saved(&rows);
            rows.clear();
        }
        self.disk.journal.retain(|number, _| *number > committed);
    }

    fn restart(&mut self) {
        let next = self.table.open_commit.load(Ordering::SeqCst) + 1;
        self.table = open_table(self.capacity, next, 2);
        self.shape = self
            .table
            .layouts
            .intern(WindowLayout::from_limits(&self.limits))
            .unwrap();
        for (id, row) in &self.disk.rows {
            self.table.load_row(*id, row, self.now).unwrap();
        }
        for record in self.disk.journal.values() {
            let (_, groups) = commit_record::parse(record).unwrap();
            let fetch = |id| self.disk.rows.get(&id).cloned();
            self.table.replay(groups, |_| true, fetch).unwrap();
        }
    }

    /// Asks until the store has been consulted; makes room by a checkpoint, as a node does.
    fn ask<T>(
        &mut self,
        key: u8,
        cost: u64,
        ask: impl Fn(&Table, SlotTime, &KeyQuery<'_>) -> Ask<T>,
    ) -> T {
        let id = state_id(key);
        let mut absent_at = None;
        for _ in 0..4 {
            let limits = self.limits.clone();
            let asked = KeyQuery {
                id,
                limits: &limits,
                layout: self.shape,
                cost,
                journaled: true,
                absent_at,
            };
            match ask(&self.table, self.now, &asked) {
                Ask::Answer(answer) => return answer,
                Ask::Full => {
                    self.commit();
                    self.checkpoint();
                }
                Ask::Cold(evictions) => {
                    let row = self.disk.rows.get(&id).cloned();
                    match self
                        .table
                        .reload_state(id, row.as_deref(), evictions, self.now)
                        .unwrap()
                    {
                        ReloadOutcome::Absent => absent_at = Some(evictions),
                        ReloadOutcome::Retry => {}
                        ReloadOutcome::TableFull => {
                            self.commit();
                            self.checkpoint();
                        }
                    }
                }
            }
        }
        panic!("the question about key {key} was never answered");
    }
}

enum Ask<T> {
    Answer(T),
    Cold(u64),
    Full,
}

fn outcome(outcome: CheckOutcome) -> Ask<CheckOutcome> {
    match outcome {
        CheckOutcome::NotLoaded { evictions } => Ask::Cold(evictions),
        CheckOutcome::Full => Ask::Full,
        CheckOutcome::Decided { .. }
        | CheckOutcome::CostAboveLimit(_)
        | CheckOutcome::Quarantined { .. }
        | CheckOutcome::TooManyReservations
        | CheckOutcome::NotServed => Ask::Answer(outcome),
    }
}

fn open_table(capacity: TableCapacity, first_commit: u64, counter: u64) -> Table {
    let table = Table::new(capacity, first_commit, NodeId(1), Arc::default());
    for slot in Slot::all() {
        table.load_without_manifest(slot);
        table.serve_standalone(slot, epoch(counter));
    }
    table
}

fn epoch(counter: u64) -> Epoch {
    Epoch {
        counter,
        node: NodeId(1),
    }
}

/// Where a reign begins.
fn start_of(epoch: Epoch) -> Position {
    Position { epoch, index: 0 }
}

fn state_id(key: u8) -> StateId {
    // All in one stripe, in two slots, so that they compete for room.
    StateId(u128::from(key % 2) << 116 | u128::from(key) << 60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn no_commit_checkpoint_eviction_or_restart_changes_an_answer(
        steps in prop::collection::vec(step(), 1..150),
        two_limits in any::<bool>(),
        keys_max in 2..14u64,
    ) {
        let mut all = vec![Limit::from_millis(70, 600).unwrap()];
        if two_limits {
            all.push(Limit::from_millis(20, 150).unwrap());
        }
        let limits = Limits::new(all).unwrap();
        let mut world = World::new(limits.clone(), keys_max);
        let mut model: BTreeMap<u8, (KeyState, Reservations, Option<Grant>)> = BTreeMap::new();
        for step in steps {
            prop_assert_eq!(world.table.unsaved_count(), world.table.count_unsaved_by_scan());
            prop_assert_eq!(world.table.counters().bytes, world.table.count_bytes_by_scan());
            match step {
                Step::Wait(ms) => world.now = world.now.plus_ms(ms),
                Step::Commit => world.commit(),
                Step::Checkpoint => world.checkpoint(),
                Step::Sweep => drop(world.table.sweep(world.now)),
                Step::Restart => {
                    world.commit();
                    world.restart();
                }
                Step::Check { key, cost } => {
                    let got = world.ask(key, cost, |t, now, asked| outcome(t.check(now, asked)));
                    let (state, _, last) = model.entry(key).or_default();
                    let expected = state.check(&limits, cost, world.now).unwrap();
                    let CheckOutcome::Decided { verdict, .. } = got else { panic!("{got:?}") };
                    prop_assert_eq!(verdict, expected);
                    if verdict.granted && cost > 0 {
                        *last = Some(Grant { at: world.now, cost });
                    }
                }
                Step::Refund { key, cost } => {
                    let (state, open, last) = model.entry(key).or_default();
                    let Some(grant) = last.take().map(|g| Grant { cost: cost.min(g.cost), ..g }) else { continue };
                    let forgotten = open.was_reset_after(grant.at, world.now);
                    let expected = if forgotten { 0 } else { state.refund(&limits, grant, world.now) };
                    let got = world.ask(key, 0, |t, now, asked| change(t, now, asked, KeyUpdate::Refund(grant)));
                    prop_assert_eq!(got, Ok(expected));
                }
                Step::Reserve { key, cost } => {
                    let reserve = ReservationRequest { id: ReservationId(u64::from(key)), ttl_ms: 300 };
                    let (state, open, _) = model.entry(key).or_default();
                    if open.open_at(world.now).count() > 0 { continue }
                    let expected = state.check(&limits, cost, world.now).unwrap();
                    if expected.granted {
                        let grant = Grant { at: world.now, cost };
                        let expires_at = world.now.plus_ms(300);
                        let entry = crate::algorithm::reservation::ReservationEntry { id: reserve.id, grant, expires_at };
                        open.insert(entry, world.now);
                    }
                    let got = world.ask(key, cost, |t, now, asked| {
                        outcome(t.reserve(now, asked, reserve))
                    });
                    let CheckOutcome::Decided { verdict, .. } = got else { panic!("{got:?}") };
                    prop_assert_eq!(verdict, expected);
                }
                Step::Settle { key, actual } => {
                    let id = ReservationId(u64::from(key));
                    let (state, open, _) = model.entry(key).or_default();
                    let expected = open.settle(state, &limits, id, actual, world.now);
                    let got = world.ask(key, 0, |t, now, asked| change(t, now, asked, KeyUpdate::Settle(id, actual)));
                    prop_assert_eq!(got.is_ok(), expected.is_ok());
                }
                Step::Reset { key } => {
                    let (state, open, _) = model.entry(key).or_default();
                    open.reset(state, &WindowLayout::from_limits(&limits), world.now);
                    let got = world.ask(key, 0, |t, now, asked| change(t, now, asked, KeyUpdate::Reset));
                    prop_assert!(got.is_ok());
                }
            }
        }
        for (key, (state, ..)) in model {
            let got = world.ask(key, 0, |t, now, asked| outcome(t.peek(now, asked)));
            let CheckOutcome::Decided { verdict, .. } = got else { panic!("{got:?}") };
            prop_assert_eq!(verdict, state.peek(&limits, 0, world.now).unwrap());
        }
    }
}

#[test]
fn a_full_table_keeps_a_key_that_only_reservations_use() {
    let mut world = World::new(Limits::from(Limit::from_millis(10, 1000).unwrap()), 2);
    let reserve = ReservationRequest {
        id: ReservationId(1),
        ttl_ms: 300,
    };
    world.ask(0, 1, |t, now, asked| outcome(t.check(now, asked)));
    world.ask(2, 1, |t, now, asked| {
        outcome(t.reserve(now, asked, reserve))
    });
    world.commit();
    world.checkpoint();
    // If both count as used, the first behind the new key's home goes, which is key 0.
    world.ask(4, 1, |t, now, asked| outcome(t.check(now, asked)));
    let stripe = world.table.lock(state_id(0));
    let is_here = |key| stripe.records.find(state_id(key)).is_some();
    assert!(!is_here(0) && is_here(2) && is_here(4));
}

fn change(
    table: &Table,
    now: SlotTime,
    asked: &KeyQuery<'_>,
    change: KeyUpdate,
) -> Ask<Result<u64, UpdateError>> {
    match table.update(now, asked, change) {
        Err(UpdateError::NotLoaded { evictions }) => Ask::Cold(evictions),
        done => Ask::Answer(done.map(|(permits, _)| permits)),
    }
}
