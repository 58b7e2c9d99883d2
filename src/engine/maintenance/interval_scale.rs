//! How much less often a large table is swept and checkpointed.
//!
//! Both scan the whole table. Frequent checkpoints of a large table also write a row for nearly
//! every grant, and compactions rewrite many old rows for each new one. So a node with five million
//! keys does both a fifth as often as a node with one million, which keeps their cost per check
//! about the same. Redis likewise rewrites its append-only file at a size that grows with the data.
//!
//! Waiting takes memory and disk space, so a node that is short of either does not wait.

use ratelimit_config::StorageConfig;
use ratelimit_core::protocol::admin::DiskSpace;
use ratelimit_core::types::SlotTime;

use crate::table::Table;

/// The scale grows by one step for this many keys in memory.
const KEYS_PER_STEP: u64 = 1_000_000;

/// Bounds the replay after a crash, and the last checkpoint before a shutdown.
const MAX_SCALE: u64 = 10;

/// The disk space that a step needs for the rows that it postpones, in addition to its log.
const ROW_BYTES_PER_STEP: u64 = 512 << 20;

/// A long log keeps more commits in memory. They must fit into what the table does not use.
const MIN_SPARE_MEMORY_BYTES: u64 = 128 << 20;

/// Expired states take memory until a sweep, and on a replica until a checkpoint too.
const MAX_EXPIRED_SHARE: f64 = 1.0 / 8.0;

/// Computes the *scale*, which multiplies the sweep interval, `checkpoint_interval` and
/// `checkpoint_bytes`.
#[derive(Debug)]
pub(crate) struct IntervalScale {
    keys_per_step: u64,
    disk_bytes_per_step: u64,
}

impl IntervalScale {
    pub(crate) const fn new(config: &StorageConfig) -> Self {
        // The log keeps growing while a checkpoint is written.
        let log_bytes = config.checkpoint_bytes.saturating_mul(2);
        Self {
            keys_per_step: KEYS_PER_STEP,
            disk_bytes_per_step: log_bytes.saturating_add(ROW_BYTES_PER_STEP),
        }
    }

    /// The scale that applies now, from 1 to [`MAX_SCALE`].
    pub(crate) fn current(&self, table: &Table, disk: Option<DiskSpace>, now: SlotTime) -> u64 {
        let counters = table.counters();
        let headroom_bytes = disk.map_or(u64::MAX, DiskSpace::headroom_bytes);
        let wanted = counters.keys / self.keys_per_step;
        let affordable = headroom_bytes / self.disk_bytes_per_step;
        let scale = wanted.min(affordable).min(MAX_SCALE);
        if scale <= 1 {
            return 1;
        }

        let evictor = table.evictor();
        let spare_bytes = evictor.capacity().max_bytes.saturating_sub(counters.bytes);
        // Only saved states can be evicted. Besides, a replay loads every key in the log, so the
        // log must not hold many keys that have left the table.
        let needs_memory = spare_bytes < MIN_SPARE_MEMORY_BYTES
            || evictor.has_evicted()
            || evictor.expired_share(now) > MAX_EXPIRED_SHARE;
        if needs_memory { 1 } else { scale }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use ratelimit_core::policy::Durability;

    use super::*;
    use crate::test_util::{check, open_engine, options, policies};
    use crate::{Engine, NodeRole};

    const SCALE: IntervalScale = IntervalScale {
        keys_per_step: 50,
        disk_bytes_per_step: 1000,
    };

    fn engine(dir: Option<&Path>, max_bytes: u64) -> Arc<Engine> {
        let mut options = options(dir, NodeRole::Standalone);
        options.max_bytes = max_bytes;
        open_engine(&options, &policies(Durability::Process)).unwrap()
    }

    fn scale_of(engine: &Engine) -> u64 {
        SCALE.current(engine.table(), None, engine.now())
    }

    #[tokio::test]
    async fn the_scale_follows_the_keys_as_far_as_the_disk_allows() {
        let engine = engine(None, u64::MAX);
        for (keys, expected) in [(0, 1), (99, 1), (100, 2), (350, 7), (900, MAX_SCALE)] {
            check(&engine, 0..keys);
            assert_eq!(scale_of(&engine), expected, "{keys} keys");
        }
        for (free_bytes, expected) in [(0, 1), (5000, 3), (50_000, MAX_SCALE)] {
            let disk = DiskSpace {
                free_bytes,
                watermark_bytes: 1000,
            };
            let scale = SCALE.current(engine.table(), Some(disk), engine.now());
            assert_eq!(scale, expected, "{free_bytes} bytes free");
        }
    }

    #[tokio::test]
    async fn a_table_that_needs_memory_does_not_wait() {
        let small = engine(None, MIN_SPARE_MEMORY_BYTES);
        check(&small, 0..200);
        assert_eq!(scale_of(&small), 1);

        let expiring = engine(None, u64::MAX);
        check(&expiring, 0..200);
        assert_eq!(scale_of(&expiring), 4);
        let later = expiring.now().plus_ms(2 * 3_600_000);
        assert_eq!(SCALE.current(expiring.table(), None, later), 1);

        let dir = tempfile::tempdir().unwrap();
        let evicting = engine(Some(dir.path()), u64::MAX);
        check(&evicting, 0..1);
        evicting.committer().flush().await.unwrap();
        evicting.states().checkpoint().unwrap();
        check(&evicting, 1..201);
        assert_eq!(scale_of(&evicting), 4);
        assert_eq!(evicting.table().evictor().evict_all(evicting.now()), 1);
        assert_eq!(scale_of(&evicting), 1);
    }
}
