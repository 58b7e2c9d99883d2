//! `debug load`: a closed-loop load generator.
//!
//! Each load thread has its own runtime, connections and [`Worker`]s. The main thread shows the
//! progress and stops the run.

mod args;
mod history;
mod keys;
mod stats;
mod worker;

use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::Duration;

pub(crate) use args::LoadArgs;
use futures_util::future::join_all;
use history::HistoryWriter;
use ratelimit_client::Client;
use ratelimit_core::policy::LimitKind;
use ratelimit_presentation::cli::progress::{clear_status, eprint_status};
use stats::{LiveCounters, LoadReport, LoadStats, OutcomeCounts};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{MissedTickBehavior, interval, sleep};
use worker::{ThreadContext, Worker, now_ns};

use crate::connect::{Connector, block_on, new_runtime};
use crate::error::{CliError, Exit};
use crate::output::Output;

pub(crate) fn run(
    args: &LoadArgs,
    connector: &Connector,
    output: Output,
) -> Result<Exit, CliError> {
    block_on(connector.with_client(args.deadline, async |client| probe(client, args).await))?;

    let history = args
        .history
        .as_deref()
        .map(|path| HistoryWriter::create(path, args.replace, &args.policy, args.cost))
        .transpose()?;
    let report = LoadRun::new(args, connector, history.as_ref()).run();

    // An incomplete history takes precedence over other errors.
    if let Some(history) = history {
        history.finish().map_err(CliError::internal)?;
    }
    let report = report?;
    output.print(&report)?;
    Ok(report.exit())
}

/// Makes a wrong policy, cost or address fail before the run.
async fn probe(client: &Client, args: &LoadArgs) -> Result<(), CliError> {
    const KEY: &str = "key-0";
    let _decision = client.peek(&args.policy, KEY).cost(args.cost).await?;

    // Errors are ignored: `usage` fails during an outage, but a policy that fails open still works.
    let usage = client.usage(&args.policy, KEY).await.unwrap_or_default();
    if usage
        .limits
        .iter()
        .any(|it| it.kind == LimitKind::Concurrency)
    {
        let message = format!("policy {} has a concurrency limit", args.policy);
        let hint = "`debug load` sends checks, not reservations; choose a policy without one";
        return Err(CliError::message(Exit::Usage, message).hint(hint));
    }
    Ok(())
}

/// The state that all threads of a run share.
struct LoadRun<'a> {
    args: &'a LoadArgs,
    connector: &'a Connector,
    history: Option<&'a HistoryWriter>,
    /// One per load thread.
    counters: Vec<Arc<LiveCounters>>,
    /// Holds back the load threads and the main thread until all connections are open.
    start: Barrier,
    /// Set to the stop time to end the run.
    stop: watch::Sender<u64>,
    /// Subscribed before the run, so that its clones see a stop at any time as a change.
    stopped: watch::Receiver<u64>,
}

impl<'a> LoadRun<'a> {
    fn new(
        args: &'a LoadArgs,
        connector: &'a Connector,
        history: Option<&'a HistoryWriter>,
    ) -> Self {
        let threads = args.threads();
        let (stop, stopped) = watch::channel(0);
        Self {
            args,
            connector,
            history,
            counters: (0..threads).map(|_| Arc::default()).collect(),
            start: Barrier::new(threads + 1),
            stop,
            stopped,
        }
    }

    fn run(&self) -> Result<LoadReport, CliError> {
        let runtime = new_runtime()?;
        // Take over the signals before the first check, so that they cannot truncate the history.
        let listen = |kind| runtime.block_on(async { signal(kind) });
        let interrupt = listen(SignalKind::interrupt()).map_err(CliError::internal)?;
        let terminate = listen(SignalKind::terminate()).map_err(CliError::internal)?;

        thread::scope(|scope| {
            let threads: Vec<_> = (0..self.counters.len())
                .map(|index| scope.spawn(move || self.run_thread(index)))
                .collect();
            self.start.wait();

            let start_ns = now_ns();
            runtime.block_on(self.show_progress_until_done(interrupt, terminate));
            self.stop();

            let mut total = LoadStats::new();
            let mut end_ns = start_ns;
            for thread in threads {
                let (stats, thread_end_ns) = thread
                    .join()
                    .map_err(|_| CliError::message(Exit::Internal, "a load thread panicked"))??;
                total.merge(&stats);
                end_ns = end_ns.max(thread_end_ns);
            }
            let elapsed = Duration::from_nanos(end_ns - start_ns);
            let counts = OutcomeCounts::sum(&self.counters);
            Ok(LoadReport::new(counts, total, elapsed))
        })
    }

    fn stop(&self) {
        self.stop.send_replace(now_ns());
    }

    /// Returns when the duration has passed, a signal arrives, or a load thread stops the run.
    async fn show_progress_until_done(&self, mut interrupt: Signal, mut terminate: Signal) {
        let mut stopped = self.stopped.clone();
        let mut deadline = pin!(sleep(self.args.duration));
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // The first tick is immediate.
        ticks.tick().await;

        let mut previous = OutcomeCounts::default();
        for second in 1.. {
            tokio::select! {
                _ = ticks.tick() => {}
                () = &mut deadline => break,
                _ = interrupt.recv() => break,
                _ = terminate.recv() => break,
                _ = stopped.changed() => break,
            }
            let counts = OutcomeCounts::sum(&self.counters);
            eprint_status(&counts.progress_line(second, previous));
            previous = counts;
        }
        clear_status();
    }

    /// Returns the thread's measurements and the time at which its last request completed.
    fn run_thread(&self, thread: usize) -> Result<(LoadStats, u64), CliError> {
        let connected = self.connect(thread);
        if connected.is_err() {
            self.stop();
        }
        // Reach the barrier even after an error, because the other threads wait for this one.
        self.start.wait();
        let (runtime, clients) = connected?;
        LocalSet::new().block_on(&runtime, async {
            let stats = self.run_workers(thread, &clients).await;
            let end_ns = now_ns();
            close_all(clients).await;
            Ok((stats?, end_ns))
        })
    }

    fn connect(&self, thread: usize) -> Result<(Runtime, Vec<Client>), CliError> {
        let runtime = new_runtime()?;
        let mut clients = Vec::new();
        let result = runtime.block_on(async {
            for _ in self.share_of(thread, self.args.connections()) {
                let builder = self
                    .connector
                    .client_builder(self.args.deadline)?
                    .leases(self.args.leases)
                    .denial_cache_size(self.args.denial_cache);
                let builder = self.args.route.apply(builder);
                clients.push(builder.connect().await?);
            }
            Ok(())
        });
        if let Err(error) = result {
            runtime.block_on(close_all(clients));
            return Err(error);
        }
        Ok((runtime, clients))
    }

    async fn run_workers(&self, thread: usize, clients: &[Client]) -> Result<LoadStats, CliError> {
        let context = Rc::new(ThreadContext::new(
            self.args,
            Arc::clone(&self.counters[thread]),
            self.history.map(HistoryWriter::recorder),
        ));
        let mut workers = JoinSet::new();
        let indices = self.share_of(thread, self.args.concurrency);
        for (index, client) in indices.zip(clients.iter().cycle()) {
            let context = Rc::clone(&context);
            let stopped = self.stopped.clone();
            let worker = Worker::new(self.args, index, client.clone(), context, stopped);
            workers.spawn_local(worker.run());
        }

        // A history error stops the run here, and `HistoryWriter::finish` reports it.
        while let Some(result) = workers.join_next().await {
            if result.map_err(CliError::internal)?.is_err() {
                self.stop();
            }
        }
        let context = Rc::into_inner(context).expect("all workers have finished");
        Ok(context.finish().await)
    }

    /// Distributes the indices below `total` round-robin, and returns those of `thread`.
    fn share_of(&self, thread: usize, total: usize) -> impl Iterator<Item = usize> + use<> {
        (thread..total).step_by(self.counters.len())
    }
}

async fn close_all(clients: Vec<Client>) {
    join_all(clients.into_iter().map(Client::close)).await;
}
