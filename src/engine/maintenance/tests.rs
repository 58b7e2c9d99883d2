//! The work of a steady tick has the same bounds in a small table and in a large one.

use std::ops::Range;

use ratelimit_core::policy::Durability;
use ratelimit_core::types::{Epoch, SplitMix64, StateId};

use super::pace::STEADY_VISITS;
use super::*;
use crate::NodeRole;
use crate::storage::store::DiskUsage;
use crate::table::visits::{self, Visits};
use crate::table::{KeyUnavailable, NoVerdict};
use crate::test_util::{open_engine, options, policies};

/// The keys are put into four stripes, which are then as large as with 0.3 and 6 million keys.
const SIZES: [u64; 2] = [5000, 100_000];

const MAX_VISITS_PER_LOCK: u64 = 400;

const HOUR_MS: u64 = 3_600_000;

/// An engine whose policy allows 3 per hour.
struct Node {
    engine: Arc<Engine>,
    _dir: tempfile::TempDir,
}

impl Node {
    fn open(keys_in_memory: u64, policy_max_keys: Option<u64>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options(Some(dir.path()), NodeRole::Standalone);
        options.max_keys = keys_in_memory;
        let mut policies = policies(Durability::None);
        policies.policies.get_mut("api").unwrap().max_keys = policy_max_keys;
        let engine = open_engine(&options, &policies).unwrap();
        Self { engine, _dir: dir }
    }

    fn maintenance(&self) -> Maintenance<'_> {
        let mut config = StorageConfig::default();
        config.min_free_space = 0;
        Maintenance::new(&self.engine, &config)
    }

    /// Grants one permit to each key. None of them may have been evicted.
    fn grant(&self, keys: Range<u64>, now: SlotTime) {
        let table = self.engine.table();
        let policies = self.engine.policies().current();
        let policy = policies.named("api").unwrap();
        let mut query = self.engine.resolver().key_query(policy, "key", 1).unwrap();
        let tag_bits = u128::from(query.id.policy_tag()) << 64;
        for key in keys {
            let slot_bits = u128::from(key % 64) << 116;
            query.id = StateId(slot_bits | tag_bits | u128::from(SplitMix64::new(key).next()));
            let mut outcome = table.check(now, &query);
            if let Err(NoVerdict::Unavailable(KeyUnavailable::NotLoaded { generation })) = outcome {
                query.absent_at = Some(generation);
                outcome = table.check(now, &query);
            }
            assert!(outcome.unwrap().verdict.granted);
        }
    }

    fn fill(&self, keys: u64) {
        self.grant(0..keys, self.engine.now());
        let visits = visits::count(|| self.engine.states().checkpoint().unwrap());
        assert_within(visits, 2 * keys);
    }

    fn estimated_keys(&self) -> u64 {
        let policies = self.engine.policies().current();
        policies.named("api").unwrap().bounds.key_budget.keys()
    }
}

#[track_caller]
fn assert_within(visits: Visits, max_total: u64) {
    assert!(visits.total <= max_total, "{visits:?}");
    assert!(
        visits.most_under_one_lock <= MAX_VISITS_PER_LOCK,
        "{visits:?}"
    );
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_quiet_tick_sweeps_counts_and_saves_within_the_same_bound_at_any_size() {
    for size in SIZES {
        let node = Node::open(u64::MAX, Some(10 * size));
        node.fill(size);
        let mut maintenance = node.maintenance();
        // The first census hurries.
        for _ in 0..5 {
            assert_within(visits::count(|| maintenance.tick(false)), u64::MAX);
        }

        // The first of these ticks makes a checkpoint, and so does the last.
        for tick in 0..=60 {
            node.grant(10 * tick..10 * (tick + 1), node.engine.now());
            assert_within(visits::count(|| maintenance.tick(false)), 3 * STEADY_VISITS);
        }
        assert_eq!(node.engine.table().unsaved_count(), 0);
        assert_eq!(node.estimated_keys(), size);
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_full_table_makes_room_within_the_same_bound_at_any_size() {
    for size in SIZES {
        let node = Node::open(size, None);
        node.fill(size);
        let mut maintenance = node.maintenance();
        for tick in 0..20 {
            let first = size + 100 * tick;
            node.grant(first..first + 100, node.engine.now());
            assert_within(visits::count(|| maintenance.tick(false)), 4 * STEADY_VISITS);

            let free = size - node.engine.table().key_count();
            assert!((300..600).contains(&free), "{free} of {size}");
        }
    }
}

#[tokio::test]
async fn the_census_hurries_when_slots_move_or_a_policy_is_near_its_maximum() {
    const KEYS: u64 = 64_000;
    let estimate_after_some_ticks = |node: &Node, maintenance: &mut Maintenance<'_>| {
        for _ in 0..8 {
            maintenance.budgets.tick(&node.engine, None);
        }
        node.estimated_keys()
    };

    let node = Node::open(u64::MAX, Some(3 * KEYS));
    let now = node.engine.now();
    node.grant(0..KEYS, now);
    let mut maintenance = node.maintenance();
    assert_eq!(estimate_after_some_ticks(&node, &mut maintenance), KEYS);

    // The first keys expire, but the estimate does not know that.
    node.grant(KEYS..2 * KEYS, now.plus_ms(2 * HOUR_MS));
    assert_eq!(node.estimated_keys(), 2 * KEYS);
    assert_eq!(estimate_after_some_ticks(&node, &mut maintenance), KEYS);
    assert_eq!(
        node.engine.table().key_count(),
        KEYS,
        "uncounted keys must go"
    );

    let half = Slot::all().take(32).collect();
    node.engine.slots().freeze(&half).await.unwrap();
    assert_eq!(estimate_after_some_ticks(&node, &mut maintenance), KEYS / 2);
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn the_census_hurries_while_the_disk_is_about_to_refuse_keys() {
    const KEYS: u64 = 64_000;
    let disk = DiskUsage {
        free_bytes: 100 << 20,
        total_bytes: 1 << 30,
    };
    let node = Node::open(u64::MAX, None);
    let mut budgets = BudgetUpdater::new(1);
    for round in 0..2 {
        let now = node.engine.now().plus_ms(round * 2 * HOUR_MS);
        node.grant(round * KEYS..(round + 1) * KEYS, now);
        for _ in 0..12 {
            budgets.tick(&node.engine, Some(disk));
        }
        assert_eq!(node.estimated_keys(), KEYS, "round {round}");
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn keys_that_expire_together_are_dropped_over_several_ticks() {
    for size in SIZES {
        let node = Node::open(u64::MAX, None);
        node.fill(size);
        let later = node.engine.now().plus_ms(2 * HOUR_MS);
        let mut maintenance = node.maintenance();
        for number in 1..=10 {
            let tick = Tick {
                number,
                ..Tick::default()
            };
            let visits = visits::count(|| maintenance.drop_expired(tick, later));
            assert_within(visits, 3 * DROPS_PER_TICK);
        }
        assert_eq!(node.engine.table().key_count(), 0);
    }
}

#[tokio::test]
async fn a_few_expired_keys_are_worth_a_whole_lap_only_in_a_nearly_full_table() {
    for (capacity, expected_keys) in [(100_000, 49_500..50_000), (51_000, 48_500..48_501)] {
        let node = Node::open(capacity, None);
        let now = node.engine.now();
        node.grant(0..1500, now);
        node.grant(1500..50_000, now.plus_ms(2 * HOUR_MS));
        let tick = Tick {
            number: TICKS_PER_SWEEP,
            ..Tick::default()
        };
        node.maintenance().drop_expired(tick, now);

        let keys = node.engine.table().key_count();
        assert!(expected_keys.contains(&keys), "{keys} of {capacity}");
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_flood_of_short_lived_keys_levels_off() {
    const KEYS_PER_TICK: u64 = 3 * DROPS_PER_TICK / 2;
    let node = Node::open(u64::MAX, None);
    let mut maintenance = node.maintenance();
    let mut now = node.engine.now();
    for tick in 0..20 {
        // A stripe's clock never goes back, so the sweep sees this time too.
        now = now.plus_ms(2 * HOUR_MS);
        node.grant(tick * KEYS_PER_TICK..(tick + 1) * KEYS_PER_TICK, now);
        maintenance.tick(false);

        let keys = node.engine.table().key_count();
        assert!(
            keys <= TICKS_PER_SWEEP * KEYS_PER_TICK,
            "{keys} in tick {tick}"
        );
    }
}

#[tokio::test]
async fn sending_or_receiving_all_clocks_locks_each_stripe_once() {
    let node = Node::open(u64::MAX, None);
    let slots = node.engine.table().slots();
    let with_epoch = |slot| (slot, slots.position(slot).epoch);
    let served: Vec<(Slot, Epoch)> = Slot::all().map(with_epoch).collect();

    let mut clocks = Vec::new();
    let sending = visits::count(|| clocks = slots.clocks(&served, node.engine.now()));
    assert_eq!((clocks.len(), sending.locks), (4096, 256));

    let receiving = visits::count(|| {
        slots.advance_replica_clocks(node.engine.info().node, &clocks, node.engine.now());
    });
    assert_eq!(receiving.locks, 256);
}
