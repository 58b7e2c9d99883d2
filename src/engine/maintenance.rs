//! The upkeep thread: stamps the clock, forgets what has expired, writes checkpoints, makes room.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::{Engine, clock_stamp as stamp};
use crate::config::StorageConfig;
use crate::storage::fail_stop::StorageFailed;
use crate::telemetry::join_threads;

/// How often the clock is stamped and the thread looks around.
const TICK: Duration = Duration::from_secs(1);

/// How long the thread rests after it was asked for room where only what expires makes any: who finds
/// none is told to come back after as long.
const ROOM_PAUSE: Duration = Duration::from_millis(100);

/// How many ticks lie between two sweeps of expired states.
const TICKS_PER_SWEEP: u64 = 5;

/// How many ticks lie between two looks for shapes that can be released: some 10 minutes, since it may take
/// a look at all states.
const TICKS_PER_RELEASE: u64 = 600;

/// Asks the upkeep thread for something.
#[derive(Debug, Default)]
pub(crate) struct MaintenanceSignal {
    wanted: Mutex<Wanted>,
    changed: Condvar,
}

#[derive(Debug, Clone, Copy, Default)]
struct Wanted {
    room: bool,
    stop: bool,
}

impl MaintenanceSignal {
    /// Asks for a checkpoint now, so that states can be evicted.
    pub(crate) fn make_room(&self) {
        self.wanted.lock().room = true;
        self.changed.notify_one();
    }

    fn stop(&self) {
        self.wanted.lock().stop = true;
        self.changed.notify_one();
    }

    /// Waits for a tick or a wish.
    fn wait(&self) -> Wanted {
        let mut wanted = self.wanted.lock();
        if !wanted.room && !wanted.stop {
            self.changed.wait_for(&mut wanted, TICK);
        }
        let now = *wanted;
        wanted.room = false;
        now
    }
}

/// The running thread; it ends when this is dropped or stopped.
#[derive(Debug)]
pub(crate) struct MaintenanceThread {
    engine: Arc<Engine>,
    thread: Option<JoinHandle<()>>,
}

impl MaintenanceThread {
    /// Starts the thread, which writes checkpoints as `config` says.
    pub(crate) fn start(engine: Arc<Engine>, config: StorageConfig) -> std::io::Result<Self> {
        let of_thread = Arc::clone(&engine);
        let thread = std::thread::Builder::new()
            .name("upkeep".to_owned())
            .spawn(move || run(&of_thread, &config))?;
        Ok(Self {
            engine,
            thread: Some(thread),
        })
    }

    /// Ends the thread and waits for it.
    pub(crate) fn stop(&mut self) {
        self.engine.maintenance.stop();
        join_threads(self.thread.take());
    }
}

impl Drop for MaintenanceThread {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(engine: &Engine, config: &StorageConfig) {
    let ticks_per_checkpoint = config.checkpoint_interval.as_secs().max(1);
    let (mut bytes_saved, mut next_checkpoint) = (0, ticks_per_checkpoint);
    for tick in 1u64.. {
        let wanted = engine.maintenance.wait();
        if wanted.stop {
            return;
        }
        let sweeps = wanted.room || tick.is_multiple_of(TICKS_PER_SWEEP);
        if sweeps {
            engine.table.sweep(engine.now());
        }
        // First after the first sweep: the journal may have told many shapes of states that had expired.
        if tick % TICKS_PER_RELEASE == TICKS_PER_SWEEP {
            engine.table.release_unused_layouts();
        }
        engine.table.settle_pages(sweeps);
        if !engine.info.persistent || engine.fail_stop.is_tripped() {
            if wanted.room {
                std::thread::sleep(ROOM_PAUSE);
            }
            continue;
        }
        if stamp::put(engine).is_err() || engine.forget_ended_quarantines().is_err() {
            continue;
        }
        let bytes = engine.committer.bytes();
        let many_bytes = bytes.saturating_sub(bytes_saved) >= config.checkpoint_bytes;
        // Keys that were there grow as well.
        let wants_room = wanted.room || engine.table.is_over_memory_limit();
        if wants_room || many_bytes || tick >= next_checkpoint {
            bytes_saved = bytes;
            next_checkpoint = tick.saturating_add(ticks_per_checkpoint);
            // A failure has closed the fence and was logged there.
            write_checkpoint(engine).ok();
            if wants_room {
                engine.table.make_room(engine.now());
            }
        }
    }
}

/// Writes one checkpoint; a failure closes the fence, which logs it.
pub(crate) fn write_checkpoint(engine: &Engine) -> Result<(), StorageFailed> {
    let committed = engine.committer.committed();
    let source = engine.committer.source();
    let done = engine.row_writer().checkpoint(source, committed)?;
    tracing::debug!(
        rows = done.rows,
        through = done.through,
        "checkpoint written"
    );
    Ok(())
}
