//! Threads that each run a single-threaded tokio runtime.

use std::convert::Infallible;
use std::io;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use super::{low_priority, simulation};

/// How long an exiting thread waits for its blocking tasks. Disk reads finish sooner, but a DNS
/// lookup may take many seconds.
const BLOCKING_TASK_GRACE: Duration = Duration::from_millis(500);

/// How many ordinary tasks may run before those of [low priority](low_priority) get a turn.
const TASKS_PER_TURN: u32 = 256;

/// A named thread with its own runtime. Dropping the handle blocks until the thread has exited.
#[derive(Debug)]
pub struct Thread {
    runtime: Handle,
    /// Resolves when the main future has ended. `None` once that has been seen.
    running: Option<oneshot::Receiver<Infallible>>,
    /// `None` in the simulator, and after a join.
    join_handle: Option<JoinHandle<()>>,
}

impl Thread {
    /// Starts a thread that runs `main` and the tasks that it spawns, which need not be `Send`. The
    /// thread exits when `main` returns.
    ///
    /// # Errors
    /// If the process is out of threads or file descriptors.
    pub fn spawn(name: &str, main: impl AsyncFnOnce() + Send + 'static) -> io::Result<Self> {
        let (guard, running) = oneshot::channel();
        let main = move || async move {
            main().await;
            drop(guard);
        };
        if simulation::is_active() {
            tokio::task::spawn_local(main());
            return Ok(Self {
                runtime: Handle::current(),
                running: Some(running),
                join_handle: None,
            });
        }

        let (started, handle) = sync_channel(1);
        let run = move || match new_runtime() {
            Ok(runtime) => {
                started.send(Ok(runtime.handle().clone())).ok();
                low_priority::block_on(&runtime, main());
                runtime.shutdown_timeout(BLOCKING_TASK_GRACE);
            }
            Err(error) => drop(started.send(Err(error))),
        };

        let join_handle = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(run)?;
        Ok(Self {
            runtime: handle.recv().map_err(io::Error::other)??,
            running: Some(running),
            join_handle: Some(join_handle),
        })
    }

    /// The thread's runtime, for spawning tasks on it.
    pub const fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Waits until the thread has exited. Cancel safe.
    pub async fn join(&mut self) {
        if let Some(running) = &mut self.running {
            running.await.ok();
            self.running = None;
        }
        join_thread(self.join_handle.take());
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        join_thread(self.join_handle.take());
    }
}

/// Joins `thread`, if there is one, and logs if it panicked.
pub fn join_thread(thread: Option<JoinHandle<()>>) {
    let Some(thread) = thread else { return };
    let name = thread.thread().name().map(str::to_owned);
    if thread.join().is_err() {
        tracing::error!(thread = name, "a thread panicked; please report this");
    }
}

/// Runs `work` to completion and blocks meanwhile. It runs on a temporary thread, because the
/// caller may be inside a runtime, where blocking on a future panics.
///
/// # Errors
/// If the process is out of threads or file descriptors.
pub fn block_on<T: Send>(work: impl AsyncFnOnce() -> T + Send) -> io::Result<T> {
    let run = || {
        let runtime = new_runtime()?;
        let output = runtime.block_on(work());
        runtime.shutdown_background();
        Ok(output)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run)?;
        let result = thread.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Runs `work` on the blocking pool of the current runtime.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    if simulation::is_active() {
        return tokio::spawn(async {
            simulation::disk_latency().await;
            work()
        });
    }
    tokio::task::spawn_blocking(work)
}

/// The number of threads among which to divide CPU-bound work.
pub fn parallelism() -> usize {
    if simulation::is_active() {
        return 1;
    }
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn new_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_all()
        .event_interval(TASKS_PER_TURN)
        .build()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::JoinSet;

    use super::*;
    use crate::runtime::spawn_low_priority;

    #[test]
    fn an_ordinary_task_overtakes_a_backlog_of_low_priority() {
        let (report, reported) = sync_channel(1);
        let main = async move || {
            let finished = Arc::new(AtomicUsize::new(0));
            let mut backlog = JoinSet::new();
            for _ in 0..10_000 {
                let finished = Arc::clone(&finished);
                let task = async move { finished.fetch_add(1, Ordering::Relaxed) };
                spawn_low_priority(&mut backlog, task);
            }
            let finished_before = tokio::spawn(async move { finished.load(Ordering::Relaxed) });
            report.send(finished_before.await.unwrap()).unwrap();
        };
        let _thread = Thread::spawn("test", main).unwrap();
        assert!(reported.recv().unwrap() < 100);
    }
}
