//! Tells whether this node is *saturated*: one of its workers runs most of the time, or the process
//! uses most of the CPU time that it is allowed.
//!
//! A timer shows that a node stalls, but not why. The time for which it really runs does:
//!
//! | the node stalls because | a worker runs for | share of the allowed CPU time | saturated |
//! |---|---|---|---|
//! | it is flooded | 97 % | 97 % of one core | yes |
//! | its own load spends its quota | 22 % | 90 % | yes |
//! | another process spends its quota | 5 % | 20 % | no |
//! | another process takes its core | 24 % | 24 % | no |
//! | it keeps being frozen | 17 % | 17 % | no |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ratelimit_core::types::MonoTime;
use ratelimit_engine::cgroup;
use ratelimit_engine::clock::{self, CpuClock};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// How often a worker reads its clock. That is several times in the ten seconds for which a node
/// must stall before it hands off its slots.
const WORKER_PERIOD: Duration = Duration::from_secs(2);

/// One core, in the unit of all amounts here.
const CORE_MILLICORES: u64 = 1000;

#[derive(Debug)]
pub(in crate::controller) struct CpuMeter {
    process: Usage,
    /// What each worker has used in its latest period.
    workers: Vec<Arc<AtomicU64>>,
    /// One on each worker, because only Linux lets a thread read the clock of another.
    _tasks: JoinSet<()>,
}

impl CpuMeter {
    pub(in crate::controller) fn start(runtimes: &[Handle]) -> Self {
        let mut workers = Vec::new();
        let mut tasks = JoinSet::new();
        for runtime in runtimes {
            let millicores = Arc::new(AtomicU64::new(0));
            tasks.spawn_on(measure_worker(Arc::clone(&millicores)), runtime);
            workers.push(millicores);
        }
        Self {
            process: Usage::start(CpuClock::Process),
            workers,
            _tasks: tasks,
        }
    }

    /// Returns what the node has used since the previous call.
    pub(in crate::controller) fn take_sample(&mut self) -> CpuSample {
        let workers = self.workers.iter().map(|it| it.load(Ordering::Relaxed));
        CpuSample {
            busiest_worker: workers.max().unwrap_or(0),
            process: self.process.take_millicores(),
        }
    }
}

/// The CPU time that a node has recently used, in thousandths of a core.
#[derive(Debug, Clone, Copy)]
pub(in crate::controller) struct CpuSample {
    busiest_worker: u64,
    process: u64,
}

impl CpuSample {
    /// This may read the quota from several files.
    pub(in crate::controller) fn is_saturated(self) -> bool {
        self.busiest_worker > CORE_MILLICORES / 2 || self.process > cgroup::allowed_millicores() / 2
    }
}

async fn measure_worker(millicores: Arc<AtomicU64>) {
    let mut usage = Usage::start(CpuClock::Thread);
    loop {
        tokio::time::sleep(WORKER_PERIOD).await;
        millicores.store(usage.take_millicores(), Ordering::Relaxed);
    }
}

/// The latest reading of a CPU clock.
#[derive(Debug)]
struct Usage {
    clock: CpuClock,
    cpu_time: Duration,
    read_at: MonoTime,
}

impl Usage {
    fn start(clock: CpuClock) -> Self {
        Self {
            clock,
            cpu_time: clock.read(),
            read_at: clock::mono_now(),
        }
    }

    /// Returns the mean use since the previous reading.
    fn take_millicores(&mut self) -> u64 {
        let before = std::mem::replace(self, Self::start(self.clock));
        let used = self.cpu_time.saturating_sub(before.cpu_time);
        let elapsed = self.read_at.since(before.read_at);
        let millicores = used.as_micros() / elapsed.as_millis().max(1);
        u64::try_from(millicores).unwrap_or(u64::MAX)
    }
}
