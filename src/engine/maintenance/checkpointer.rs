//! Decides when the maintenance thread writes to the store: clock stamps, checkpoints and
//! compactions.
//!
//! A node is *idle* while its last checkpoint holds every change. It then writes nothing, except
//! for one checkpoint every few minutes, and one after a block or a temporary override has ended.
//! Those store the clocks, so that what has ended does not apply again after a reboot.
//!
//! # Spread checkpoints
//!
//! If a heavy load is spread over millions of keys, frequent checkpoints write a row for nearly
//! every grant. So a large checkpoint is spread over many ticks, as in PostgreSQL, and the next one
//! waits for it. That bounds the rows written per second, but lets the WAL grow. The checkpoint
//! runs at full speed once the WAL is about as large as the table's rows, which bounds the replay
//! after a crash. Redis rewrites its append-only file by a similar rule.

use std::sync::Arc;

use ratelimit_algorithm::StartupClocks;
use ratelimit_config::StorageConfig;
use ratelimit_core::protocol::admin::DiskSpace;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::types::SlotTime;
use tokio::task::JoinHandle;

use crate::engine::Engine;
use crate::state::state_store::StateStore;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::row_writer::Checkpoint;
use crate::storage::store::{DiskUsage, StoreOp};
use crate::table::CheckpointCursor;

/// The rows that a spread checkpoint writes per tick. New keys are extra, since each needs a row
/// however long it waits.
const ROWS_PER_TICK: u64 = 200_000;

/// Even at full speed, a checkpoint pauses after this many rows, unless something is waiting for
/// it. The same thread has to watch the wall clock and the disk.
const MAX_ROWS_PER_TICK: u64 = 1_000_000;

/// A checkpoint is spread only while the WAL is smaller than this for each key in memory.
const WAL_BYTES_PER_KEY: u64 = 128;

/// Nor is it spread once the WAL has this many times `checkpoint_bytes`.
const MAX_WAL_FACTOR: u64 = 16;

/// How often an idle node writes a checkpoint, which stores only the clocks. A crash can set a
/// replica's slot clocks back by up to this interval, which prolongs denials. The write also reveals
/// a disk that has failed.
const TICKS_PER_IDLE_CHECKPOINT: u64 = 300;

/// How far the wall clock may move against the monotonic clock before the stamp is renewed.
const MAX_STAMP_DRIFT_MS: u64 = 10;

/// How long most keys must be gone before their space is reclaimed, so that a pause between two
/// bursts does not cause a compaction.
const TICKS_PER_COMPACTION: u64 = 60;

/// What the maintenance thread knows when it wakes up.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tick {
    /// Starts at 1.
    pub(super) number: u64,
    /// By how many keys the table has grown since the previous tick's sweep.
    pub(super) new_keys: u64,
    pub(super) disk_space: Option<DiskSpace>,
    pub(super) eviction_requested: bool,
    /// When a block or a temporary override is last known to have ended, by the node's clock.
    pub(super) last_layer_end: SlotTime,
}

/// How soon a checkpoint is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// Nothing has changed since the last one began.
    Idle,
    Later,
    Due,
    /// An eviction or a compaction needs all rows in the store by the end of this tick.
    Urgent,
}

/// What one tick writes.
struct Plan {
    renews_stamp: bool,
    begins_checkpoint: bool,
    max_rows: u64,
}

/// Runs on the maintenance thread, once per tick of about a second.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    ticks_per_checkpoint: u64,
    bytes_per_checkpoint: u64,
    /// The size of the WAL at which a checkpoint runs at full speed, however many keys there are.
    max_wal_bytes: u64,
    rows_per_tick: u64,
    running: Option<Checkpoint<CheckpointCursor>>,
    /// The tick at which the last checkpoint began, or 0 before the first.
    checkpointed_tick: u64,
    /// The node's clock at that tick.
    checkpointed_at: SlotTime,
    /// The bytes that had been committed when the last checkpoint began.
    checkpointed_bytes: u64,
    /// The bytes that had been committed where the WAL starts, which is where the last finished
    /// checkpoint began. `None` while the WAL may still hold entries of the previous process.
    wal_start_bytes: Option<u64>,
    /// The clocks in the stored stamp, if this process wrote it.
    stamp: Option<StartupClocks>,
    /// The most keys at any time since the last compaction.
    peak_keys: u64,
    /// The most keys since a compaction was last considered.
    recent_keys: u64,
    /// A compaction can take minutes, so it runs on another thread.
    compaction: Option<JoinHandle<()>>,
}

impl Checkpointer {
    pub(crate) fn new(states: &StateStore, config: &StorageConfig) -> Self {
        let disk = states.store().disk_usage();
        let disk_limit = disk.map_or(u64::MAX, DiskUsage::max_log_bytes);
        let max_wal_bytes = config.checkpoint_bytes.saturating_mul(MAX_WAL_FACTOR);
        Self {
            ticks_per_checkpoint: config.checkpoint_interval.as_secs().max(1),
            bytes_per_checkpoint: config.checkpoint_bytes.min(disk_limit),
            max_wal_bytes: max_wal_bytes.min(disk_limit),
            rows_per_tick: ROWS_PER_TICK,
            running: None,
            checkpointed_tick: 0,
            checkpointed_at: SlotTime::ZERO,
            checkpointed_bytes: 0,
            wal_start_bytes: (states.recovered_entries() == 0).then_some(0),
            stamp: None,
            // Keys that expired while the node was down never enter the table.
            peak_keys: states.recovered_entries(),
            recent_keys: 0,
            compaction: None,
        }
    }

    /// Writes whatever is due, and evicts states if the table needs it. Blocks.
    pub(super) fn tick(
        &mut self,
        engine: &Arc<Engine>,
        tick: Tick,
        clocks: StartupClocks,
    ) -> Result<(), StorageFailed> {
        let states = engine.states();
        states.check_dir()?;
        states.publish_clock(clocks.mono);

        let table = states.table();
        let committed_bytes = states.committer().bytes();
        let new_wal_bytes = committed_bytes - self.checkpointed_bytes;
        // A change with the durability `none` adds nothing to the WAL, but it does add to a queue.
        let changed_bytes = new_wal_bytes.max(table.unsaved_queue_bytes());

        // Existing keys grow too, so the table can exceed its limit without any insert failing.
        // Once it has outgrown its memory, it keeps some room free, so that checks need not evict.
        let evictor = table.evictor();
        if evictor.is_over_memory_limit() || evictor.has_evicted() {
            evictor.evict_to_target(states.now());
        }
        // If that was not enough, more states must be saved first.
        let needs_eviction = tick.eviction_requested || evictor.is_over_memory_limit();
        let needs_compaction = self.needs_compaction(states, tick.number);
        let need = if needs_eviction || needs_compaction {
            Need::Urgent
        } else {
            self.scheduled_need(tick, changed_bytes)
        };

        let plan = self.plan(need, tick, self.may_spread(states, tick), &clocks);
        if plan.renews_stamp {
            states.save_clock_stamp(&clocks)?;
            self.stamp = Some(clocks);
        }
        if plan.begins_checkpoint {
            self.checkpointed_tick = tick.number;
            self.checkpointed_at = states.now();
            self.checkpointed_bytes = committed_bytes;
            let committer = states.committer();
            self.running = Some(Checkpoint::begin(committer.source(), committer.committed()));
        }
        self.advance(states, plan.max_rows)?;
        if needs_eviction {
            evictor.evict_to_target(states.now());
        }
        if needs_compaction {
            self.compaction = Some(start_compaction(Arc::clone(engine)));
        }
        Ok(())
    }

    /// Waits until no compaction holds the store open.
    pub(super) async fn finish_compaction(&mut self) {
        if let Some(compaction) = self.compaction.take() {
            compaction.await.ok();
        }
    }

    fn scheduled_need(&self, tick: Tick, changed_bytes: u64) -> Need {
        let ticks_waited = tick.number - self.checkpointed_tick;
        match changed_bytes {
            0 if ticks_waited >= TICKS_PER_IDLE_CHECKPOINT => Need::Due,
            0 if tick.last_layer_end > self.checkpointed_at => Need::Due,
            0 => Need::Idle,
            _ if ticks_waited >= self.ticks_per_checkpoint => Need::Due,
            _ if changed_bytes >= self.bytes_per_checkpoint => Need::Due,
            _ => Need::Later,
        }
    }

    fn plan(&self, need: Need, tick: Tick, may_spread: bool, clocks: &StartupClocks) -> Plan {
        let is_running = self.running.is_some();
        Plan {
            renews_stamp: need != Need::Idle || !self.stamp_predicts(clocks),
            // An urgent checkpoint starts over, even if one is running. That one would miss the
            // keys that have changed since it passed them.
            begins_checkpoint: need == Need::Urgent || (need == Need::Due && !is_running),
            max_rows: match need {
                Need::Urgent => u64::MAX,
                _ if may_spread => self.rows_per_tick + tick.new_keys,
                // The next checkpoint is waiting for this one.
                Need::Due if is_running => u64::MAX,
                _ => MAX_ROWS_PER_TICK,
            },
        }
    }

    /// Whether the WAL may keep growing while a checkpoint is spread over several ticks.
    fn may_spread(&self, states: &StateStore, tick: Tick) -> bool {
        let Some(wal_start_bytes) = self.wal_start_bytes else {
            return false;
        };
        let table = states.table();
        let wal_bytes = states.committer().bytes() - wal_start_bytes;
        let disk_headroom = tick.disk_space.map_or(u64::MAX, DiskSpace::headroom_bytes);
        let wal_limit = (WAL_BYTES_PER_KEY * table.key_count())
            .min(self.max_wal_bytes)
            .min(disk_headroom);
        // A full table cannot wait, because only saved states can be evicted.
        wal_bytes < wal_limit && !table.evictor().may_need_store()
    }

    /// Continues the running checkpoint, if there is one.
    fn advance(&mut self, states: &StateStore, max_rows: u64) -> Result<(), StorageFailed> {
        let Some(checkpoint) = &mut self.running else {
            return Ok(());
        };
        let source = states.committer().source();
        let is_complete = checkpoint.advance(&states.row_writer(), source, max_rows)?;
        if is_complete {
            self.running = None;
            self.wal_start_bytes = Some(self.checkpointed_bytes);
        }
        Ok(())
    }

    /// Whether a restart would resume the same slot time from the stored stamp as from a new one.
    /// After a suspend or a step of the wall clock it would not, and the slot clock could run
    /// ahead.
    fn stamp_predicts(&self, clocks: &StartupClocks) -> bool {
        self.stamp.as_ref().is_some_and(|stamp| {
            let elapsed_ms = clocks.mono.since(stamp.mono).as_millis();
            let predicted_wall_ms = u128::from(stamp.wall_ms) + elapsed_ms;
            let drift_ms = predicted_wall_ms.abs_diff(clocks.wall_ms.into());
            stamp.boot_id == clocks.boot_id && drift_ms <= u128::from(MAX_STAMP_DRIFT_MS)
        })
    }

    /// Whether more than half of the keys have expired or moved away. RocksDB compacts as it is
    /// written to, so it would keep their rows once the traffic has stopped.
    ///
    /// Each compaction rewrites fewer rows than it drops, and without new keys there can be only a
    /// logarithmic number of them.
    fn needs_compaction(&mut self, states: &StateStore, tick: u64) -> bool {
        self.recent_keys = self.recent_keys.max(states.table().key_count());
        self.peak_keys = self.peak_keys.max(self.recent_keys);
        self.compaction.take_if(|task| task.is_finished());
        if !tick.is_multiple_of(TICKS_PER_COMPACTION) || self.compaction.is_some() {
            return false;
        }
        let keys = std::mem::take(&mut self.recent_keys);
        // `keys` excludes evicted keys, so it says nothing about the live rows while any are
        // evicted.
        let is_due = 2 * keys < self.peak_keys && !states.table().evictor().may_need_store();
        if is_due {
            self.peak_keys = keys;
        }
        is_due
    }
}

fn start_compaction(engine: Arc<Engine>) -> JoinHandle<()> {
    spawn_blocking(move || {
        let _guard = engine.fail_stop().trip_on_panic(StoreOp::Compact);
        // The fail-stop latch logs any failure.
        engine.states().compact().ok();
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use ratelimit_core::policy::Durability;
    use ratelimit_core::types::MonoTime;

    use super::*;
    use crate::storage::memory::MemoryStore;
    use crate::test_util::{check, open, open_engine, open_on, options, policies};
    use crate::{NodeRole, clock};

    /// Ticks a checkpointer on simulated clocks.
    struct Driver {
        engine: Arc<Engine>,
        checkpointer: Checkpointer,
        clocks: StartupClocks,
        tick: Tick,
    }

    impl Driver {
        fn new(engine: Arc<Engine>) -> Self {
            Self {
                checkpointer: Checkpointer::new(engine.states(), &StorageConfig::default()),
                engine,
                clocks: clock::start_clocks(),
                tick: Tick::default(),
            }
        }

        fn advance_clocks(&mut self, seconds: u64) {
            let mono_ns = self.clocks.mono.as_ns() + seconds * 1_000_000_000;
            self.clocks.mono = MonoTime::from_ns(mono_ns);
            self.clocks.wall_ms += seconds * 1000;
        }

        fn run(&mut self, ticks: u64) -> Result<(), StorageFailed> {
            (0..ticks).try_for_each(|_| {
                self.tick.number += 1;
                self.advance_clocks(1);
                let clocks = self.clocks.clone();
                self.checkpointer.tick(&self.engine, self.tick, clocks)
            })
        }

        fn in_memory() -> Self {
            let store = Arc::new(MemoryStore::new());
            Self::new(open_on(&store, &policies(Durability::Process)))
        }

        /// Grants and commits one permit for each of the first `keys` keys.
        async fn grant(&self, keys: usize) {
            assert_eq!(check(&self.engine, 0..keys), vec![Ok(true); keys]);
            self.engine.committer().flush().await.unwrap();
        }

        /// Runs until the log is truncated, and returns the number of ticks.
        fn ticks_until_truncation(&mut self) -> u64 {
            let store = Arc::clone(self.engine.states().store());
            let floor = store.journal_floor().unwrap();
            let ticks = (1..100).find(|_| {
                self.run(1).unwrap();
                store.journal_floor().unwrap() > floor
            });
            ticks.expect("the log is never truncated")
        }
    }

    #[tokio::test]
    async fn a_checkpoint_begins_after_its_interval_or_its_bytes() {
        let mut driver = Driver::in_memory();
        driver.grant(10).await;
        assert_eq!(driver.ticks_until_truncation(), 5);

        driver.checkpointer.bytes_per_checkpoint = 2 * driver.engine.committer().bytes();
        driver.grant(10).await;
        assert_eq!(driver.ticks_until_truncation(), 5);

        driver.grant(100).await;
        assert_eq!(driver.ticks_until_truncation(), 1);
    }

    /// A driver whose checkpoint has written about 10 of 200 keys.
    async fn paused_checkpoint() -> Driver {
        let mut driver = Driver::in_memory();
        driver.checkpointer.rows_per_tick = 10;
        driver.grant(200).await;
        driver.run(5).unwrap();
        let unsaved = driver.engine.table().unsaved_count();
        assert!((180..=190).contains(&unsaved), "{unsaved}");
        driver
    }

    #[tokio::test]
    async fn a_large_checkpoint_stays_spread_although_the_next_is_due() {
        let ticks = paused_checkpoint().await.ticks_until_truncation();
        assert!((15..=20).contains(&ticks), "{ticks}");
    }

    #[tokio::test]
    async fn a_checkpoint_runs_at_full_speed_for_a_long_wal_a_full_disk_new_keys_or_an_eviction() {
        const FULL_DISK: DiskSpace = DiskSpace {
            free_bytes: 0,
            watermark_bytes: 0,
        };
        let reasons: [fn(&mut Driver); 4] = [
            |driver| driver.checkpointer.max_wal_bytes = 100,
            |driver| driver.tick.disk_space = Some(FULL_DISK),
            |driver| driver.tick.new_keys = 200,
            |driver| driver.tick.eviction_requested = true,
        ];
        for (n, reason) in reasons.into_iter().enumerate() {
            let mut driver = paused_checkpoint().await;
            reason(&mut driver);
            assert_eq!(driver.ticks_until_truncation(), 1, "reason {n}");
            assert_eq!(driver.engine.table().unsaved_count(), 0, "reason {n}");
        }
    }

    #[tokio::test]
    async fn a_checkpoint_runs_at_full_speed_once_the_wal_has_outgrown_the_table() {
        let mut driver = paused_checkpoint().await;
        for key in (0..200).chain(0..200) {
            check(&driver.engine, key..key + 1);
            driver.engine.committer().flush().await.unwrap();
        }
        assert!(driver.engine.committer().bytes() > 200 * WAL_BYTES_PER_KEY);
        assert_eq!(driver.ticks_until_truncation(), 1);
    }

    #[tokio::test]
    async fn the_keys_of_a_failed_checkpoint_stay_in_memory_and_in_the_wal() {
        let store = Arc::new(MemoryStore::new());
        let driver = Driver::new(open_on(&store, &policies(Durability::Process)));
        driver.grant(1).await;
        let states = driver.engine.states();
        store.fail_write(1);
        assert_eq!(states.checkpoint(), Err(StorageFailed));

        assert_eq!(states.checkpoint(), Err(StorageFailed));
        assert_eq!(states.store().journal_floor().unwrap(), 0);
        assert_eq!(states.table().evictor().evict_all(states.now()), 0);
    }

    #[tokio::test]
    async fn a_crash_during_or_after_a_paused_checkpoint_loses_no_grant() {
        for completes in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let mut driver = Driver::new(open(dir.path(), NodeRole::Standalone));
            driver.checkpointer.rows_per_tick = 80;
            driver.grant(200).await;
            driver.run(5).unwrap();
            driver.grant(100).await;
            if completes {
                assert_eq!(driver.ticks_until_truncation(), 2);
            }
            drop(driver);

            // The limit is 3. The first hundred keys have used 2, and the others 1.
            let engine = open(dir.path(), NodeRole::Standalone);
            assert_eq!(check(&engine, 100..200), vec![Ok(true); 100]);
            assert_eq!(check(&engine, 0..200), vec![Ok(true); 200]);
            assert_eq!(check(&engine, 0..200), vec![Ok(false); 200]);
        }
    }

    #[tokio::test]
    async fn an_idle_node_writes_only_after_a_grant_a_clock_step_or_some_minutes() {
        let triggers: [fn(&mut Driver); 3] = [
            |driver| drop(check(&driver.engine, 0..1)),
            |driver| driver.clocks.wall_ms += 1000,
            |driver| driver.tick.number = TICKS_PER_IDLE_CHECKPOINT,
        ];
        for (n, trigger) in triggers.into_iter().enumerate() {
            let store = Arc::new(MemoryStore::new());
            let mut driver = Driver::new(open_on(&store, &policies(Durability::Process)));
            driver.run(1).unwrap();
            store.fail_write(1);
            // An empty commit, as replication heartbeats cause.
            driver.engine.committer().commit_all().await.unwrap();
            assert_eq!(driver.run(2 * TICKS_PER_COMPACTION), Ok(()), "trigger {n}");
            trigger(&mut driver);
            assert_eq!(driver.run(1), Err(StorageFailed), "trigger {n}");
        }
    }

    /// The total size of RocksDB's SST and WAL files.
    fn stored_bytes(dir: &Path) -> u64 {
        let entries = std::fs::read_dir(dir.join("database")).unwrap().flatten();
        let is_data = |path: &Path| path.extension().is_some_and(|e| e == "sst" || e == "log");
        let files = entries.filter(|entry| is_data(&entry.path()));
        files.flat_map(|f| f.metadata()).map(|m| m.len()).sum()
    }

    #[tokio::test]
    async fn the_space_of_expired_keys_is_reclaimed_without_traffic() {
        const EXPIRED: usize = 4000;
        for restart in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let mut options = options(Some(dir.path()), NodeRole::Standalone);
            options.max_keys = 100_000;
            let open = || open_engine(&options, &policies(Durability::Process)).unwrap();
            let mut driver = Driver::new(open());
            check(&driver.engine, 0..EXPIRED);
            driver.engine.committer().flush().await.unwrap();
            driver.run(TICKS_PER_COMPACTION).unwrap();
            let full = stored_bytes(dir.path());

            driver.advance_clocks(2 * 3600);
            if restart {
                // The stamp of a fictitious later time makes the clock resume from there.
                let states = driver.engine.states();
                states.save_clock_stamp(&driver.clocks).unwrap();
                drop(driver);
                driver = Driver::new(open());
                assert_eq!(driver.engine.table().counters().keys, 0);
            } else {
                let later = driver.engine.now().plus_ms(2 * 3_600_000);
                driver.engine.table().sweep(later);
            }
            driver.run(TICKS_PER_COMPACTION).unwrap();
            driver.checkpointer.finish_compaction().await;
            let left = stored_bytes(dir.path());
            assert!(left < full / 3, "restart {restart}: {left} of {full} bytes");
        }
    }
}
