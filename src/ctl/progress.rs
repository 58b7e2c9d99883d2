//! Shows how far a long command has come.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ratelimit_presentation::cli::progress::{POLL_INTERVAL, clear_status, eprint_status};

/// A command that ends sooner shows nothing.
const DELAY: Duration = Duration::from_secs(1);

/// A count that is shown on stderr, if that is a terminal. Dropping it erases the line.
///
/// A thread draws it, so that it also appears while the command waits for input or for a node.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    count: Arc<AtomicU64>,
    /// Dropping the sender stops the thread.
    drawer: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Progress {
    /// Shows what `describe` makes of the count.
    pub(crate) fn start(describe: impl Fn(u64) -> String + Send + 'static) -> Self {
        let mut progress = Self::default();
        if !io::stderr().is_terminal() {
            return progress;
        }
        let count = Arc::clone(&progress.count);
        let (stop, stopped) = mpsc::sync_channel(0);
        let thread = thread::spawn(move || {
            let is_running_after =
                |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
            if !is_running_after(DELAY) {
                return;
            }
            while is_running_after(POLL_INTERVAL) {
                eprint_status(&describe(count.load(Ordering::Relaxed)));
            }
            clear_status();
        });
        progress.drawer = Some((stop, thread));
        progress
    }

    /// Like [`Self::start`], for work that prints as it goes. On a terminal, that is progress enough.
    pub(crate) fn beside_stdout(describe: impl Fn(u64) -> String + Send + 'static) -> Self {
        if io::stdout().is_terminal() {
            return Self::default();
        }
        Self::start(describe)
    }

    pub(crate) fn add(&self, count: usize) {
        self.count.fetch_add(count as u64, Ordering::Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.drawer.take() {
            drop(stop);
            thread.join().ok();
        }
    }
}
