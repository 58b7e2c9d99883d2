//! Reservations across commits, checkpoints, evictions and crashes.

use std::collections::BTreeMap;

use proptest::prelude::*;
use ratelimit_algorithm::reservation::{MAX_RESERVATIONS, Purpose, ReservationEntry};
use ratelimit_core::policy::Limits;
use ratelimit_core::protocol::replication::MAX_GROUPS_BYTES;
use ratelimit_core::types::{GrantedPermits, ReservationId, SlotTime};

use super::harness::{TestNode, capacity, is_granted, limits, ms, query, state_id};
use crate::table::codec::{MAX_ROW_BYTES, decode_row};
use crate::table::persistence::staging::StagedSnapshot;
use crate::table::{
    KeyQuery, KeyUpdate, NoVerdict, ReservationRequest, StampedVerdict, Table, key,
};

const KEY: u8 = 0;
const LIMIT: u64 = 1_000_000;
const TTL_MS: u64 = 500;

/// A node on which nothing is denied, and nothing leaves the window.
fn new_node() -> TestNode {
    TestNode::standalone(limits(&format!("{LIMIT}/hour")), capacity(9))
}

const fn request(id: u64, idempotency_key: Option<u64>) -> ReservationRequest {
    ReservationRequest {
        id: ReservationId(id),
        idempotency_key,
        ttl_ms: TTL_MS,
        purpose: Purpose::Estimate,
    }
}

/// Opens reservations of one permit each, and lets a millisecond pass.
fn reserve_each(node: &mut TestNode, ids: std::ops::Range<u64>) {
    for id in ids {
        assert!(is_granted(node.reserve(KEY, 1, request(id, Some(id)))));
    }
    node.now = node.now.plus_ms(1);
}

fn cancel(node: &mut TestNode, id: u64) -> bool {
    node.update(KEY, KeyUpdate::Settle(ReservationId(id), 0))
        .is_ok()
}

/// A plain model of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Ledger {
    used: u64,
    open: BTreeMap<u64, ReservationEntry>,
}

impl Ledger {
    fn read(node: &mut TestNode) -> Self {
        let Ok(StampedVerdict { verdict, .. }) = node.peek(KEY) else {
            panic!("the key is not served")
        };
        let stripe = node.table.stripes().lock(state_id(KEY).slot());
        let open = stripe.reservations(state_id(KEY)).open_at(node.now);
        Self {
            used: LIMIT - verdict.remaining,
            open: open.map(|entry| (entry.id.0, *entry)).collect(),
        }
    }

    /// The permits that no cancellation may refund.
    fn spent(&self) -> u64 {
        let reserved: u64 = self.open.values().map(|entry| entry.grant.cost).sum();
        self.used
            .checked_sub(reserved)
            .expect("every open reservation is counted")
    }

    fn reserve(&mut self, request: ReservationRequest, cost: u64, now: SlotTime) {
        let key = request.idempotency_key;
        let same_key = self
            .open
            .values()
            .find(|e| key.is_some() && e.idempotency_key == key);
        let repeated = self.open.get(&request.id.0).or(same_key).copied();
        let mut entry = repeated.unwrap_or_else(|| {
            self.used += cost;
            ReservationEntry {
                id: request.id,
                idempotency_key: key,
                shared: false,
                grant: GrantedPermits::new(now, cost),
                ttl_ms: TTL_MS,
                expires_at: now,
                purpose: Purpose::Estimate,
            }
        });
        entry.shared |= entry.id != request.id;
        entry.expires_at = now.plus_ms(TTL_MS);
        self.open.insert(entry.id.0, entry);
    }

    /// Returns whether the reservation was open.
    fn update(&mut self, id: u64, update: KeyUpdate, now: SlotTime) -> bool {
        let Some(entry) = self.open.get_mut(&id) else {
            return false;
        };
        let actual = match update {
            KeyUpdate::Settle(_, actual) => actual,
            KeyUpdate::Rollback(_) if entry.shared => return true,
            KeyUpdate::Rollback(_) => 0,
            _renew => {
                entry.expires_at = now.plus_ms(TTL_MS);
                return true;
            }
        };
        self.used = self.used + actual - entry.grant.cost;
        self.open.remove(&id);
        true
    }
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Reserve(ReservationRequest, u64),
    Update(u64, KeyUpdate),
    Wait(u64),
    Commit,
    /// Without `truncate`, as if a crash were to come between writing the rows and truncating.
    Checkpoint {
        truncate: bool,
    },
    Evict,
    /// Loses the open commit, although a checkpoint may have saved its changes.
    Crash,
}

fn any_action() -> impl Strategy<Value = Action> {
    let id = || 0..12u64;
    let key = prop::option::weighted(0.3, 0..3u64);
    prop_oneof![
        10 => (id(), key, 1..9u64).prop_map(|(id, key, cost)| Action::Reserve(request(id, key), cost)),
        3 => (id(), 0..12u64).prop_map(|(id, n)| Action::Update(id, KeyUpdate::Settle(ReservationId(id), n))),
        2 => id().prop_map(|id| Action::Update(id, KeyUpdate::Rollback(ReservationId(id)))),
        2 => id().prop_map(|id| Action::Update(id, KeyUpdate::Renew(ReservationId(id)))),
        4 => prop_oneof![3 => 1..3u64, 1 => 0..300u64].prop_map(Action::Wait),
        6 => Just(Action::Commit),
        4 => any::<bool>().prop_map(|truncate| Action::Checkpoint { truncate }),
        1 => Just(Action::Evict),
        1 => Just(Action::Crash),
    ]
}

/// Writes the changed rows, and keeps the WAL.
fn save_rows(node: &mut TestNode) {
    let wal = node.disk.wal.clone();
    node.checkpoint();
    node.disk.wal = wal;
}

/// The state of a replica that has applied all of the owner's commits, and never seen its rows.
fn replicate(owner: &TestNode) -> Ledger {
    let mut replica = new_node();
    (replica.now, replica.disk.wal) = (owner.now, owner.history.clone());
    replica.restart();
    Ledger::read(&mut replica)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn a_crash_undoes_no_committed_change_and_leaves_no_reservation_uncounted(
        actions in prop::collection::vec(any_action(), 1..120),
    ) {
        let mut node = new_node();
        let mut model = Ledger::default();
        // The states since the last commit, starting with the committed one.
        let mut versions = vec![model.clone()];
        for action in actions {
            match action {
                Action::Reserve(request, cost) => {
                    model.reserve(request, cost, node.now);
                    prop_assert!(is_granted(node.reserve(KEY, cost, request)));
                }
                Action::Update(id, update) => {
                    let expected = model.update(id, update, node.now);
                    prop_assert_eq!(node.update(KEY, update).is_ok(), expected);
                }
                Action::Wait(ms) => {
                    node.now = node.now.plus_ms(ms);
                    model.open.retain(|_, entry| entry.expires_at > node.now);
                }
                Action::Commit => {
                    node.commit();
                    versions.clear();
                }
                Action::Checkpoint { truncate: true } => node.checkpoint(),
                Action::Checkpoint { truncate: false } => save_rows(&mut node),
                Action::Evict => drop(node.table.evictor().evict_all(node.now)),
                Action::Crash => {
                    node.restart();
                    model = Ledger::read(&mut node);
                    prop_assert!(model.spent() >= versions[0].spent());
                    for id in 0..12 {
                        let matches = |version: &Ledger| {
                            let entry = version.open.get(&id);
                            entry.filter(|e| e.expires_at > node.now) == model.open.get(&id)
                        };
                        prop_assert!(versions.iter().any(matches), "reservation {}", id);
                    }
                    // As the first commit of the new epoch would.
                    node.reserve(KEY, 0, request(99, None)).ok();
                    cancel(&mut node, 99);
                    node.commit();
                    versions.clear();
                }
            }
            prop_assert_eq!(&Ledger::read(&mut node), &model);
            versions.push(model.clone());
        }
        node.commit();
        prop_assert_eq!(replicate(&node), model);
    }
}

#[test]
fn replaying_a_patch_onto_a_newer_row_drops_the_reservations_whose_counts_it_rewinds() {
    for delay_ms in [0, 1] {
        let mut node = new_node();
        reserve_each(&mut node, 0..5);
        node.commit();
        node.checkpoint();
        node.reserve(KEY, 1, request(5, None)).unwrap();
        node.commit();
        let committed = Ledger::read(&mut node);
        node.now = node.now.plus_ms(delay_ms);
        node.reserve(KEY, 3, request(6, None)).unwrap();
        save_rows(&mut node);
        node.restart();
        assert_eq!(Ledger::read(&mut node), committed);
    }
}

#[test]
fn a_cancellation_that_only_the_row_recorded_reaches_the_replicas() {
    let mut node = new_node();
    reserve_each(&mut node, 0..5);
    node.commit();
    assert!(cancel(&mut node, 0));
    node.checkpoint();
    node.restart();
    reserve_each(&mut node, 5..6);
    node.commit();
    let replica = replicate(&node);
    assert_eq!((replica.used, replica.open.len()), (5, 5));
}

#[test]
fn a_key_with_the_most_reservations_has_small_commits_and_a_row_that_fits_a_frame() {
    let mut node = new_node();
    let max = MAX_RESERVATIONS as u64;
    let commit_bytes = |node: &mut TestNode| {
        node.commit();
        node.history.values().last().unwrap().len()
    };
    reserve_each(&mut node, 0..max);
    let outcome = node.reserve(KEY, 1, request(max, None));
    assert_eq!(outcome, Err(NoVerdict::TooManyReservations));
    assert!(commit_bytes(&mut node) <= MAX_ROW_BYTES.min(MAX_GROUPS_BYTES));

    assert!(
        is_granted(node.reserve(KEY, 1, request(max, Some(7)))),
        "a repeat needs no capacity"
    );
    assert!(commit_bytes(&mut node) < 150);
    assert!(cancel(&mut node, 3));
    assert!(commit_bytes(&mut node) < 150);
    reserve_each(&mut node, max..max + 1);
    assert!(commit_bytes(&mut node) < 150);

    save_rows(&mut node);
    let (id, row) = node.disk.rows.first_key_value().unwrap();
    assert_eq!(
        decode_row(*id, row).unwrap().reservations.entries().len(),
        MAX_RESERVATIONS
    );
    StagedSnapshot::new(id.slot(), usize::MAX)
        .insert(*id, row.clone())
        .unwrap();
    node.restart();
    assert_eq!(
        [3, 4, max].map(|id| cancel(&mut node, id)),
        [false, true, true]
    );

    reserve_each(&mut node, max + 1..max + 3);
    node.now = node.now.plus_ms(TTL_MS);
    assert!(
        is_granted(node.reserve(KEY, 1, request(0, None))),
        "expiry frees the capacity"
    );
}

#[test]
fn a_request_that_counts_nothing_does_not_shorten_an_inline_window() {
    fn inline(limits: &Limits, cost: u64) -> KeyQuery<'_> {
        KeyQuery {
            is_inline: true,
            cost,
            ..query(limits, state_id(KEY))
        }
    }
    let requests: [fn(&Table, &Limits); 5] = [
        |table, short| {
            let replay = KeyUpdate::Settle(ReservationId(7), 0);
            assert!(
                table
                    .with_key(ms(1), &inline(short, 0), |key| key::update(key, replay))
                    .is_err()
            );
        },
        |table, short| {
            let renew = KeyUpdate::Renew(ReservationId(1));
            assert!(
                table
                    .with_key(ms(1), &inline(short, 0), |key| key::update(key, renew))
                    .is_ok()
            );
        },
        |table, short| assert!(is_granted(table.check(ms(1), &inline(short, 0)))),
        |table, short| assert!(!is_granted(table.check(ms(1), &inline(short, 6)))),
        |table, short| {
            let reserved = table.with_key(ms(1), &inline(short, 6), |key| {
                key::reserve(key, request(2, None))
            });
            assert!(!reserved.is_ok_and(|(decided, _)| decided.verdict.granted));
        },
    ];
    for (index, send) in requests.into_iter().enumerate() {
        let mut node = new_node();
        let long = limits("3/hour");
        let table = &node.table;
        let reserved = table.with_key(ms(0), &inline(&long, 3), |key| {
            key::reserve(key, request(1, None))
        });
        assert!(reserved.is_ok_and(|(decided, _)| decided.verdict.granted));
        send(table, &limits("5/100ms"));
        node.now = ms(1);
        node.commit();
        node.checkpoint();
        assert_eq!(node.table.sweep(ms(60_000)), 0, "request {index}");
        let usage = node
            .table
            .with_key(ms(60_000), &inline(&long, 0), key::usage);
        assert_eq!(usage.unwrap().limits[0].used, 3, "request {index}");
    }
}
