//! A background thread that flushes the `meta` column family to SST files.
//!
//! Acceptor states are already synced to the WAL before any peer learns of them. Flushing them too
//! means that later damage to the WAL cannot make the node forget a promise. A flush costs about
//! four syncs, and a slot is frozen while its acceptor state is written, so writers do not wait for
//! it.
//!
//! Invariant: every write is flushed within about a second, and before the store is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, after, bounded};
use crossbeam::select;
use parking_lot::Mutex;
use ratelimit_core::runtime::join_thread;

/// The delay between a request and its flush. Requests within it share one flush.
const FLUSH_DELAY: Duration = Duration::from_millis(500);

/// Runs delayed flushes. The thread starts on the first request and is joined on drop.
#[derive(Default)]
pub(super) struct MetaFlusher {
    thread: Mutex<Option<FlushThread>>,
    /// Whether a flush has been requested since the last one began.
    requested: Arc<AtomicBool>,
}

struct FlushThread {
    /// The thread exits when this is dropped.
    wake: Sender<()>,
    handle: JoinHandle<()>,
}

impl MetaFlusher {
    /// Requests a flush. The thread keeps using the `flush` function that it was started with. If
    /// no thread can be started, this calls `flush` itself.
    pub(super) fn schedule(&self, flush: impl Fn() + Clone + Send + 'static) {
        self.requested.store(true, Ordering::Release);
        let mut thread = self.thread.lock();
        if thread.is_none() {
            *thread = spawn(Arc::clone(&self.requested), flush.clone());
        }
        match &*thread {
            // If the channel is full, the pending wake-up covers this request too.
            Some(thread) => drop(thread.wake.try_send(())),
            None => flush_if_requested(&self.requested, flush),
        }
    }

    /// Stops and joins the thread. Returns whether a request is outstanding, which the caller must
    /// then flush.
    pub(super) fn stop(&self) -> bool {
        let thread = self.thread.lock().take();
        if let Some(FlushThread { wake, handle }) = thread {
            drop(wake);
            join_thread(Some(handle));
        }
        self.requested.load(Ordering::Acquire)
    }
}

impl Drop for MetaFlusher {
    fn drop(&mut self) {
        self.stop();
    }
}

fn spawn(requested: Arc<AtomicBool>, flush: impl Fn() + Send + 'static) -> Option<FlushThread> {
    let (wake, wakeups) = bounded(1);
    let handle = thread::Builder::new()
        .name("storage-flush".to_owned())
        .spawn(move || run(&wakeups, &requested, flush))
        .ok()?;
    Some(FlushThread { wake, handle })
}

fn run(wakeups: &Receiver<()>, requested: &AtomicBool, flush: impl Fn()) {
    while wakeups.recv().is_ok() {
        // Wait out the delay, and absorb the requests that arrive meanwhile.
        let due = after(FLUSH_DELAY);
        loop {
            select! {
                recv(wakeups) -> wakeup => if wakeup.is_err() { return },
                recv(due) -> _ => break,
            }
        }
        flush_if_requested(requested, &flush);
    }
}

fn flush_if_requested(requested: &AtomicBool, flush: impl FnOnce()) {
    if requested.swap(false, Ordering::AcqRel) {
        flush();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;

    #[test]
    fn requests_are_coalesced_and_each_is_followed_by_a_flush() {
        let flusher = MetaFlusher::default();
        let written = Arc::new(AtomicU32::new(0));
        let flushed = Arc::new(AtomicU32::new(0));
        let (done, flushes) = bounded(1000);
        let flush = {
            let written = Arc::clone(&written);
            let flushed = Arc::clone(&flushed);
            move || {
                flushed.store(written.load(Ordering::SeqCst), Ordering::SeqCst);
                done.send(()).unwrap();
            }
        };
        for n in 1..=100 {
            written.store(n, Ordering::SeqCst);
            flusher.schedule(flush.clone());
        }
        drop(flush);
        let mut flush_count = 0;
        while flushed.load(Ordering::SeqCst) < 100 {
            flushes.recv().unwrap();
            flush_count += 1;
        }
        assert!(flush_count < 100, "requests were not coalesced");
        assert!(!flusher.stop(), "a request is outstanding");
        assert!(!flusher.stop(), "stopping is idempotent");
    }
}
