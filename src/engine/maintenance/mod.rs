//! The maintenance thread: sweeps expired states, watches the wall clock and the disk, and runs the
//! [`Checkpointer`].
//!
//! What a tick does depends on how many keys have changed or expired, and not on how many there are.
//! The exception is a [hurried](Pace::Hurried) census or sweep.

mod checkpointer;
mod key_budgets;
mod pace;
pub(crate) mod secret_keys;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::StorageConfig;
use ratelimit_core::runtime::Thread;
use ratelimit_core::types::{Slot, SlotTime};

use crate::clock;
use crate::engine::Engine;
use crate::maintenance::checkpointer::{Checkpointer, Tick};
use crate::maintenance::key_budgets::BudgetUpdater;
use crate::maintenance::pace::Pace;
use crate::maintenance::secret_keys::conceal_slot;
use crate::state::clock_stamp;
use crate::state::state_store::Wakeup;
use crate::storage::store::StoreOp;
use crate::table::{Sweep, SweepBudget};

const TICK: Duration = Duration::from_secs(1);

/// Pause after an eviction request when nothing can be evicted and only expiry frees memory. It
/// matches the retry hint that clients receive.
const TABLE_FULL_PAUSE: Duration = Duration::from_millis(100);

/// A lap of the sweep begins at most this often. In a large table, it takes longer than that.
const TICKS_PER_SWEEP: u64 = 5;

/// When many keys expire together, as at the end of a month, a tick drops this many of them. While
/// keys keep arriving it drops more, so that it always gains on them.
const DROPS_PER_TICK: u64 = 10 * pace::STEADY_VISITS;

/// Every slot is searched for the text of secret keys about once a minute.
const SLOTS_CONCEALED_PER_TICK: usize = 64;

/// Handle to the maintenance thread. Dropping it stops the thread.
#[derive(Debug)]
pub struct MaintenanceThread {
    engine: Arc<Engine>,
    thread: Option<Thread>,
}

impl MaintenanceThread {
    pub fn start(engine: Arc<Engine>, config: StorageConfig) -> std::io::Result<Self> {
        let thread_engine = Arc::clone(&engine);
        let thread = Thread::spawn("maintenance", async move || {
            run(&thread_engine, &config).await;
        })?;
        Ok(Self {
            engine,
            thread: Some(thread),
        })
    }

    /// Stops the thread and waits for it to exit.
    pub fn stop(&mut self) {
        self.engine.states().maintenance().request_stop();
        self.thread = None;
    }
}

impl Drop for MaintenanceThread {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn run(engine: &Arc<Engine>, config: &StorageConfig) {
    let _guard = engine.fail_stop().trip_on_panic(StoreOp::Maintenance);
    let states = engine.states();
    let mut maintenance = Maintenance::new(engine, config);
    loop {
        let eviction_requested = match states.maintenance().wait(TICK).await {
            Wakeup::Tick => false,
            Wakeup::Evict => true,
            Wakeup::Stop => break,
        };
        maintenance.tick(eviction_requested);
        if eviction_requested && !maintenance.can_write() {
            tokio::time::sleep(TABLE_FULL_PAUSE).await;
        }
    }
    maintenance.checkpointer.finish_compaction().await;
}

/// What the thread remembers from one tick to the next.
struct Maintenance<'a> {
    engine: &'a Arc<Engine>,
    checkpointer: Checkpointer,
    budgets: BudgetUpdater,
    sweep: Sweep,
    /// The number of keys that the previous tick's sweep left in memory.
    keys_after_sweep: u64,
    /// The index of the slot to search for secret keys next.
    next_slot_to_conceal: usize,
    is_clock_unconfirmed: bool,
    ticks: u64,
}

impl<'a> Maintenance<'a> {
    fn new(engine: &'a Arc<Engine>, config: &StorageConfig) -> Self {
        let states = engine.states();
        let marked = clock_stamp::is_marked_unconfirmed(&**states.store());
        let mut budgets = BudgetUpdater::new(config.min_free_space);
        budgets.tick(engine, states.store().disk_usage());
        Self {
            engine,
            checkpointer: Checkpointer::new(states, config),
            budgets,
            sweep: Sweep::default(),
            keys_after_sweep: engine.table().key_count(),
            next_slot_to_conceal: 0,
            is_clock_unconfirmed: marked.unwrap_or(true),
            ticks: 0,
        }
    }

    /// Blocks.
    fn tick(&mut self, eviction_requested: bool) {
        let engine = self.engine;
        let states = engine.states();
        self.ticks += 1;
        let mut tick = Tick {
            number: self.ticks,
            new_keys: engine
                .table()
                .key_count()
                .saturating_sub(self.keys_after_sweep),
            disk_space: engine.disk_space().latest(),
            eviction_requested,
            last_layer_end: SlotTime::ZERO,
        };

        self.watch_wall_clock();
        self.drop_expired(tick, states.now());
        tick.last_layer_end = self.sweep.last_layer_end();
        self.conceal_secret_keys();
        if self.can_write() {
            // The fail-stop latch logs any failure.
            self.checkpointer
                .tick(engine, tick, clock::start_clocks())
                .ok();
            // This writes only after an upgrade has been finalized.
            engine.quarantine().save_unsynced().ok();
        }
        self.budgets.tick(engine, states.store().disk_usage());
    }

    fn can_write(&self) -> bool {
        self.engine.states().is_persistent() && !self.engine.fail_stop().is_tripped()
    }

    fn watch_wall_clock(&mut self) {
        let states = self.engine.states();
        let wall_clock = self.engine.wall_clock();
        wall_clock.tick();
        if self.is_clock_unconfirmed && wall_clock.health().problem().is_none() {
            self.is_clock_unconfirmed = false;
            // The fail-stop latch logs any failure.
            states.put_meta(clock_stamp::UNCONFIRMED_KEY, &[0]).ok();
        }
    }

    fn drop_expired(&mut self, tick: Tick, now: SlotTime) {
        let table = self.engine.table();
        let is_due = tick.number.is_multiple_of(TICKS_PER_SWEEP);
        if is_due {
            table.quarantines().purge_expired(now);
            table.purge_expired_shadow_counts(now);
        }

        if is_due || tick.eviction_requested || !self.sweep.is_between_laps() {
            // A full table that cannot evict refuses new keys until the sweep has made room.
            let pace = if tick.eviction_requested && !self.can_write() {
                Pace::Hurried
            } else {
                Pace::Steady
            };
            let budget = SweepBudget {
                visits: pace.visits_per_tick(table),
                drops: DROPS_PER_TICK + TICKS_PER_SWEEP * tick.new_keys,
            };
            self.sweep.advance(table, now, budget);
        }
        self.keys_after_sweep = table.key_count();
    }

    fn conceal_secret_keys(&mut self) {
        let first = self.next_slot_to_conceal;
        for slot in Slot::all().skip(first).take(SLOTS_CONCEALED_PER_TICK) {
            // A slot that is unavailable has its turn again, here or at its owner.
            conceal_slot(self.engine, slot).ok();
        }
        self.next_slot_to_conceal = (first + SLOTS_CONCEALED_PER_TICK) % Slot::count();
    }
}
