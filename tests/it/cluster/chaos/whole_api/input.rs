//! The policies of the cluster, and random arguments for calls.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// Every type of limit, in policies that fail closed, fail open or are in shadow mode.
pub(super) const POLICY_FILE: &str = r#"
allow_inline_limits = true

[policy.closed]
limits = ["4/s", "1000/calendar-day"]
store_keys = true
max_pause = "1s"
[policy.open]
limit = "20/s"
on_failure = "allow"
max_pause = "1s"
[policy.bucket]
limit = "5/s burst 3"
on_failure = "allow"
durability = "fsync"
[policy.shadow]
limit = "3/s"
shadow = true
[policy.strict]
limit = "3/s"
block_for = "1s"
[policy.jobs]
limits = ["3 concurrent", "50/s"]
on_failure = "allow"

[[envoy]]
domain = "edge"
[[envoy.rule]]
match = [{ key = "closed" }]
policy = "closed"
allow_refunds = true
[[envoy.rule]]
match = [{ key = "open" }]
policy = "open"
allow_refunds = true
[[envoy.rule]]
match = [{ key = "bucket" }]
policy = "bucket"
[[envoy.rule]]
match = [{ key = "shadow" }]
policy = "shadow"
"#;

/// How often each policy is chosen. A single key that fails closed ends a call, and `jobs` accepts
/// only reservations.
const POLICIES: [(&str, u32); 6] = [
    ("open", 12),
    ("bucket", 5),
    ("shadow", 3),
    ("closed", 2),
    ("strict", 1),
    ("jobs", 1),
];

/// Enough that each node owns several, and few enough that calls compete for them.
const KEYS: u32 = 32;

/// One key of a call.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) policy: &'static str,
    pub(super) key: String,
    pub(super) cost: u64,
}

#[derive(Debug)]
pub(super) struct Input {
    pub(super) random: StdRng,
}

impl Input {
    pub(super) const fn new(random: StdRng) -> Self {
        Self { random }
    }

    pub(super) fn weighted<T: Copy>(&mut self, items: &[T], weight: fn(T) -> u32) -> T {
        let chosen = items.choose_weighted(&mut self.random, |&item| weight(item));
        *chosen.unwrap()
    }

    pub(super) fn target(&mut self) -> Target {
        let (policy, _) = self.weighted(&POLICIES, |(_, weight)| weight);
        Target {
            policy,
            key: format!("key-{}", self.random.random_range(0..KEYS)),
            cost: self.cost(),
        }
    }

    /// One to four targets, which may repeat.
    pub(super) fn targets(&mut self) -> Vec<Target> {
        let count = self.random.random_range(1..=4);
        (0..count).map(|_| self.target()).collect()
    }

    /// Usually small, but sometimes zero or above every limit.
    pub(super) fn cost(&mut self) -> u64 {
        let costs = [(1, 30), (2, 6), (3, 2), (0, 2), (u64::MAX, 1)];
        let (cost, _) = self.weighted(&costs, |(_, weight)| weight);
        cost
    }

    pub(super) fn millis(&mut self, max: u64) -> u64 {
        self.random.random_range(1..=max)
    }

    pub(super) fn duration(&mut self, max_ms: u64) -> Duration {
        Duration::from_millis(self.millis(max_ms))
    }
}
