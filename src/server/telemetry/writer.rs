//! Non-blocking log output, so that a stalled reader of stderr cannot stall the node.
//!
//! `tracing-appender` queues lines for a background thread and drops them when the queue is full.
//! This module adds a warning that says how many were dropped.

use std::io::{self, Write};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use ratelimit_core::runtime::containment::Mutex;
use tracing::{Dispatch, dispatcher};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

/// A queue of lines, which has a thread of its own. A line has about 200 bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogQueue {
    name: &'static str,
    max_lines: usize,
}

impl LogQueue {
    /// Enough for a burst at level `debug`.
    pub(super) const GENERAL: Self = Self {
        name: "log",
        max_lines: 8192,
    };

    /// An import of overrides writes a line for each.
    pub(super) const AUDIT: Self = Self {
        name: "audit",
        max_lines: 32_768,
    };
}

const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The guards of the process's log threads, until [`flush`] takes them.
static WORKERS: Mutex<Option<Vec<WorkerGuard>>> = Mutex::new(None);

/// Writes the queued log lines and stops the log threads. Call this just before the process exits.
///
/// It waits at most two seconds, since nothing may be reading stderr.
pub(crate) fn flush() {
    let Some(workers) = WORKERS.lock().take() else {
        return;
    };
    // If the queue is full, dropping the guard prints to stdout, which may be blocked as well. So
    // it happens on a thread that can be left behind.
    let (done, finished) = mpsc::sync_channel::<()>(0);
    let thread = std::thread::Builder::new().spawn(move || {
        drop(workers);
        drop(done);
    });
    if thread.is_ok() {
        finished.recv_timeout(FLUSH_TIMEOUT).ok();
    }
}

/// Keeps the log threads running until [`flush`] is called.
pub(super) fn keep_until_flush(workers: Vec<WorkerGuard>) {
    *WORKERS.lock() = Some(workers);
}

/// Starts a thread that writes queued lines to `output`, and reports dropped lines to `reporter`.
pub(super) fn non_blocking(
    output: impl Write + Send + 'static,
    queue: LogQueue,
    reporter: Dispatch,
) -> (NonBlocking, WorkerGuard) {
    let counter = Arc::new(OnceLock::new());
    let output = ReportDropped {
        output,
        name: queue.name,
        counter: Arc::clone(&counter),
        reported: 0,
        reporter,
    };
    let (writer, worker) = NonBlockingBuilder::default()
        .buffered_lines_limit(queue.max_lines)
        .thread_name(queue.name)
        .finish(output);
    counter.get_or_init(|| writer.error_counter());
    (writer, worker)
}

/// Reports dropped lines on each flush, which the log thread does whenever it has emptied the
/// queue.
struct ReportDropped<W> {
    output: W,
    name: &'static str,
    /// Set once the queue exists.
    counter: Arc<OnceLock<ErrorCounter>>,
    reported: usize,
    reporter: Dispatch,
}

impl<W: Write> Write for ReportDropped<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // In one call, during which stderr is locked against the other queue's thread.
        self.output.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let dropped = self.counter.get().map_or(0, ErrorCounter::dropped_lines);
        let lines = dropped - self.reported;
        self.reported = dropped;
        if lines > 0 {
            dispatcher::with_default(&self.reporter, || {
                let name = self.name;
                tracing::warn!(
                    lines,
                    "dropped {name} lines: stderr was not read fast enough"
                );
            });
        }
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use crossbeam::channel::{Sender, bounded};

    use super::*;

    /// Each write blocks until the test receives it.
    #[derive(Clone)]
    struct Rendezvous(Sender<String>);

    impl Write for Rendezvous {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let line = String::from_utf8_lossy(bytes).into_owned();
            self.0.send(line).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_beyond_a_full_queue_are_dropped_and_reported() {
        let (sender, lines) = bounded(0);
        let output = Rendezvous(sender);
        let report_output = output.clone();
        let reporter = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(move || report_output.clone());
        let queue = LogQueue {
            max_lines: 2,
            ..LogQueue::GENERAL
        };
        let (mut writer, _worker) = non_blocking(output, queue, Dispatch::new(reporter.finish()));
        for n in 0..10 {
            writer.write_all(n.to_string().as_bytes()).unwrap();
        }
        // Two lines fit in the queue, and the thread may have taken a third.
        let dropped = writer.error_counter().dropped_lines();
        assert!((7..=8).contains(&dropped), "{dropped}");
        let received: Vec<String> = lines.iter().take(10 - dropped + 1).collect();
        assert_eq!(received[..2], ["0", "1"]);
        let report = received.last().unwrap();
        assert!(report.contains("WARN"), "{report}");
        assert!(report.contains(&format!("lines={dropped}")), "{report}");
    }
}
