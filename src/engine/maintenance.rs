//! The maintenance thread: saves the clock stamp, sweeps expired states, writes checkpoints and
//! evicts states under memory pressure.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use super::Engine;
use super::state_store::Wakeup;
use crate::config::StorageConfig;
use crate::telemetry::join_threads;

const TICK: Duration = Duration::from_secs(1);

/// Pause after an eviction request when nothing can be evicted and only expiry frees memory. It
/// matches the retry hint that clients receive.
const TABLE_FULL_PAUSE: Duration = Duration::from_millis(100);

const TICKS_PER_SWEEP: u64 = 5;

/// Unused window layouts are released only every 10 minutes, since that may scan all states.
const TICKS_PER_LAYOUT_RELEASE: u64 = 600;

/// Handle to the maintenance thread. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct MaintenanceThread {
    engine: Arc<Engine>,
    thread: Option<JoinHandle<()>>,
}

impl MaintenanceThread {
    pub(crate) fn start(engine: Arc<Engine>, config: StorageConfig) -> std::io::Result<Self> {
        let thread_engine = Arc::clone(&engine);
        let thread = std::thread::Builder::new()
            .name("maintenance".to_owned())
            .spawn(move || run(&thread_engine, &config))?;
        Ok(Self {
            engine,
            thread: Some(thread),
        })
    }

    /// Stops the thread and waits for it to exit.
    pub(crate) fn stop(&mut self) {
        self.engine.states().maintenance().request_stop();
        join_threads(self.thread.take());
    }
}

impl Drop for MaintenanceThread {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(engine: &Engine, config: &StorageConfig) {
    let (states, table) = (engine.states(), engine.table());
    let ticks_per_checkpoint = config.checkpoint_interval.as_secs().max(1);
    let mut next_checkpoint = ticks_per_checkpoint;
    let mut checkpointed_bytes = 0;
    for tick in 1u64.. {
        let eviction_requested = match states.maintenance().wait(TICK) {
            Wakeup::Tick => false,
            Wakeup::Evict => true,
            Wakeup::Stop => return,
        };
        let sweep = eviction_requested || tick.is_multiple_of(TICKS_PER_SWEEP);
        if sweep {
            table.sweep(states.now());
            table.purge_expired_quarantines(states.now());
        }
        // First due right after the first sweep: WAL replay may have registered many layouts for
        // states that have expired.
        if tick % TICKS_PER_LAYOUT_RELEASE == TICKS_PER_SWEEP {
            engine.release_unused_layouts();
        }
        if !states.is_persistent() || states.fail_stop().is_tripped() {
            if eviction_requested {
                std::thread::sleep(TABLE_FULL_PAUSE);
            }
            continue;
        }
        // The fail-stop latch logs any storage failure from here on.
        if states.save_clock_stamp().is_err() {
            continue;
        }
        let wal_bytes = states.committer().bytes();
        let wal_is_large = wal_bytes - checkpointed_bytes >= config.checkpoint_bytes;
        // Existing keys grow too, so the table can exceed its limit without any insert failing.
        let needs_eviction = eviction_requested || table.is_over_memory_limit();
        if needs_eviction || wal_is_large || tick >= next_checkpoint {
            checkpointed_bytes = wal_bytes;
            next_checkpoint = tick.saturating_add(ticks_per_checkpoint);
            states.checkpoint().ok();
            if needs_eviction {
                table.evict_to_target(states.now());
            }
        }
    }
}
