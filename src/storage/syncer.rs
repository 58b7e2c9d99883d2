//! The thread that syncs: at once when an `fsync` ticket waits, else at each tick.
//!
//! It also puts the watermark, once a tick, always after a sync and never above it.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Sender, bounded, tick};
use crossbeam::select;

use super::committer::Shared;
use super::disk_monitor::DiskOp;
use super::fail_stop::{StorageFailed, TripOnUnwind};
use super::store::{Store, StoreError, StoreOp};
use super::timings::Timed;
use crate::telemetry::join_threads;

/// Least time between two ticks, whatever is asked for: without any, the thread would keep a core busy.
const TICK_MIN: Duration = Duration::from_millis(10);

/// The running thread; dropping it ends and joins it.
#[derive(Debug)]
pub(super) struct Syncer {
    /// Never sends; the thread ends when it is gone.
    stop: Option<Sender<Infallible>>,
    thread: Option<JoinHandle<()>>,
}

impl Syncer {
    /// Starts the thread; `asked` receives when an `fsync` ticket waits.
    pub(super) fn start<S: Store + ?Sized>(
        shared: Arc<Shared<S>>,
        asked: Receiver<()>,
        interval: Duration,
    ) -> Result<Self, StoreError> {
        let (stop, stopped) = bounded(0);
        // Read here: by the time the thread runs, the first commits may have been written.
        let marked = shared.written.load(Ordering::Acquire);
        let ticks = tick(interval.max(TICK_MIN));
        let thread = Builder::new()
            .name("storage-sync".to_owned())
            .spawn(move || run(&shared, &asked, &stopped, (marked, ticks)))
            .map_err(|error| StoreError::Failed {
                operation: StoreOp::Sync,
                source: Box::new(error),
            })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        drop(self.stop.take());
        join_threads(self.thread.take());
    }
}

fn run<S: Store + ?Sized>(
    shared: &Shared<S>,
    asked: &Receiver<()>,
    stopped: &Receiver<Infallible>,
    (mut marked, ticks): (u64, Receiver<Instant>),
) {
    loop {
        let ticked = select! {
            recv(stopped) -> _ => return,
            recv(asked) -> _ => ticks.try_recv().is_ok(),
            recv(ticks) -> _ => true,
        };
        shared.disk.begin(DiskOp::Sync, shared.timings.now());
        let done = shared.sync_written().and_then(|written| {
            if ticked && written > marked {
                marked = written;
                return shared.put_watermark_at(written, false);
            }
            Ok(())
        });
        shared.disk.end(DiskOp::Sync, shared.timings.now());
        if done.is_err() {
            // The fence is closed and has told everyone; nothing is tried again.
            return;
        }
    }
}

impl<S: Store + ?Sized> Shared<S> {
    /// Syncs what is committed, if it is not synced yet, and publishes it.
    pub(super) fn sync(&self) -> Result<(), StorageFailed> {
        self.sync_written().map(drop)
    }

    /// Puts the watermark after a last [`Shared::sync`], when nothing is committed any more.
    pub(super) fn put_watermark(&self, clean: bool) -> Result<(), StorageFailed> {
        self.put_watermark_at(self.written.load(Ordering::Acquire), clean)
    }

    /// Syncs as [`Shared::sync`] does; the number of the last record that is now synced.
    fn sync_written(&self) -> Result<u64, StorageFailed> {
        self.fence.check()?;
        // Both are read before the sync, so it covers them. A record is counted as written a moment
        // before its commit is published, and the watermark must not run ahead of the syncs. But only
        // what is published counts as synced: the number of a record that is not the table's own may be
        // the ticket of a change that the commit behind it takes.
        let written = self.written.load(Ordering::Acquire);
        let committed = self.tickets.committed();
        if committed.max(written) > self.tickets.synced() {
            let half_way = TripOnUnwind::new(&self.fence, StoreOp::Sync);
            let begun = self.timings.now();
            let synced = self.store.sync();
            half_way.disarm();
            self.timings.done(Timed::Sync, begun);
            synced.map_err(|error| self.fence.trip(error))?;
            self.tickets.publish_synced(committed);
        }
        Ok(written)
    }

    fn put_watermark_at(&self, written: u64, clean: bool) -> Result<(), StorageFailed> {
        self.store
            .put_watermark(written, clean)
            .map_err(|error| self.fence.trip(error))
    }
}
