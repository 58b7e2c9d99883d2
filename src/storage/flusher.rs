//! The thread that flushes `meta` to files of its own, so that no writer waits for it.
//!
//! Registers are synced before anybody hears of them, by the write-ahead log; this is for the day on
//! which the log is damaged. It costs four syncs or so, which nobody waits for: a slot that moves is
//! sealed while its registers are written. What is written within half a second is flushed once.
//! Invariant: what was written is flushed within about a second, and before the store is closed.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, after, bounded};
use crossbeam::select;
use parking_lot::Mutex;

use crate::telemetry::join_threads;

/// How long after a write all that was written is flushed.
const DELAY: Duration = Duration::from_millis(500);

/// The thread, from the first request on; dropped, it ends.
#[derive(Default)]
pub(super) struct MetaFlusher {
    running: Mutex<Option<Running>>,
    /// Whether a flush was asked for since the last one began.
    requested: Arc<AtomicBool>,
}

struct Running {
    /// The thread ends when it is gone.
    wake: Sender<()>,
    thread: JoinHandle<()>,
}

impl MetaFlusher {
    /// Has `flush` called soon. The first one that is given is the one that is used.
    pub(super) fn schedule(&self, flush: impl Fn() + Clone + Send + 'static) {
        self.requested.store(true, Ordering::Release);
        let mut running = self.running.lock();
        if running.is_none() {
            *running = start(Arc::clone(&self.requested), flush.clone());
        }
        match &*running {
            // If a request waits already, this one is carried out with it.
            Some(running) => drop(running.wake.try_send(())),
            None => flush_if(&self.requested, flush),
        }
    }

    /// Waits until the thread has ended; whether the caller has to flush what is left.
    pub(super) fn stop(&self) -> bool {
        self.end();
        self.requested.load(Ordering::Acquire)
    }

    fn end(&self) {
        let Some(Running { wake, thread }) = self.running.lock().take() else {
            return;
        };
        drop(wake);
        join_threads([thread]);
    }
}

impl Drop for MetaFlusher {
    fn drop(&mut self) {
        self.end();
    }
}

impl fmt::Debug for MetaFlusher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flusher").finish_non_exhaustive()
    }
}

/// `None` if there is no thread to be had.
fn start(asked: Arc<AtomicBool>, flush: impl Fn() + Send + 'static) -> Option<Running> {
    let (wake, woken) = bounded(1);
    let thread = Builder::new().name("storage-flush".to_owned());
    let thread = thread.spawn(move || run(&woken, &asked, flush)).ok()?;
    Some(Running { wake, thread })
}

fn run(woken: &Receiver<()>, asked: &AtomicBool, flush: impl Fn()) {
    while woken.recv().is_ok() {
        let due = after(DELAY);
        loop {
            select! {
                recv(woken) -> another => if another.is_err() { return },
                recv(due) -> _ => break,
            }
        }
        flush_if(asked, &flush);
    }
}

fn flush_if(asked: &AtomicBool, flush: impl FnOnce()) {
    if asked.swap(false, Ordering::AcqRel) {
        flush();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;

    #[test]
    fn every_request_is_carried_out_by_a_later_flush_and_many_by_one() {
        let flusher = MetaFlusher::default();
        let (written, flushed) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
        let (done, flushes) = bounded(1000);
        let flush = {
            let (written, flushed) = (Arc::clone(&written), Arc::clone(&flushed));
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
        let mut count = 0;
        while flushed.load(Ordering::SeqCst) < 100 {
            flushes.recv().unwrap();
            count += 1;
        }
        assert!(count < 100, "each was flushed by itself");
        assert!(!flusher.stop() && !flusher.stop(), "nothing is left");
    }
}
