//! Joining threads without losing their panics.

use std::thread::JoinHandle;

/// Joins `threads`, and logs each one that panicked.
pub(crate) fn join_threads(threads: impl IntoIterator<Item = JoinHandle<()>>) {
    for thread in threads {
        let name = thread.thread().name().map(str::to_owned);
        if thread.join().is_err() {
            tracing::error!(thread = name, "a thread panicked; please report this");
        }
    }
}
