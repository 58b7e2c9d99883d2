//! A spare thread that serves the TCP frontends while the disk is slow.
//!
//! The worker that leads a group commit writes it inline, since a healthy disk takes microseconds.
//! If the disk hangs, so do all connections of that worker, which may be the only one. This thread
//! then accepts on the same sockets, so that new connections, above all health checks, are still
//! answered. Only one commit is written at a time, so if this thread is the one that blocks, a
//! worker keeps running.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use ratelimit_cluster::proxy::Forwarder;
use ratelimit_core::runtime::Thread;
use ratelimit_engine::CommitQuorum;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::activity::sample_activity;
use super::backend::NodeBackend;
use super::http::HttpHandle;
use super::isolation::watch_isolation;
use super::listener::{Listeners, ServeFn};
use crate::dispatch::backend::Backend as _;
use crate::{Dispatcher, ShutdownSignal};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long this thread's connections get to finish once the disk has recovered.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Handle to the thread. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct FallbackWorker {
    /// The thread exits when this is dropped, which precedes the join.
    _stop: oneshot::Sender<Infallible>,
    _thread: Thread,
}

impl FallbackWorker {
    /// Starts the thread. It also runs the HTTP readiness probe, samples the node's activity and
    /// watches for its isolation, which a blocked worker could not.
    ///
    /// It calls `on_stalled` repeatedly while the disk blocks grants.
    pub(super) fn start(
        backend: &Arc<NodeBackend>,
        dispatcher: &Dispatcher,
        http: Option<&HttpHandle>,
        listeners: &Listeners,
        on_stalled: impl Fn() + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let shutdown = dispatcher.lifecycle().shutdown_signal().triggered();
        let serve = serve_while_slow(
            Arc::clone(backend),
            dispatcher.clone(),
            listeners.all(),
            on_stalled,
        );
        let work = async move || {
            // At shutdown `serve` must be dropped, because it keeps the sockets open.
            tokio::select! {
                () = shutdown => {}
                never = serve => match never {},
            }
            // Keep the readiness probe running while the workers drain.
            drop(stopped.await);
        };

        let thread = Thread::spawn("fallback-worker", work)?;
        let sample = sample_activity(Arc::clone(backend), dispatcher.clone());
        thread.runtime().spawn(sample);
        let watch = watch_isolation(Arc::clone(backend), dispatcher.clone());
        thread.runtime().spawn(watch);
        if let Some(http) = http {
            let _guard = thread.runtime().enter();
            http.frontend().host_readiness_probe(dispatcher);
        }

        Ok(Self {
            _stop: stop,
            _thread: thread,
        })
    }
}

/// Returns a function that sends clients to other nodes for their routes, if those can take over
/// this node's slots. That lasts until the controller's next housekeeping.
///
/// The controller does the same when it notices a stall, but it may be stuck in a write itself.
/// Clients would then keep their stale routes for as long as the disk hangs.
pub(super) fn withhold_routes<Q: CommitQuorum>(
    replicator: &Arc<Q>,
    forwarder: &Arc<Forwarder>,
) -> impl Fn() + use<Q> {
    let replicator = Arc::clone(replicator);
    let forwarder = Arc::clone(forwarder);
    move || {
        if replicator.is_active() {
            forwarder.set_partitioned(true);
        }
    }
}

async fn serve_while_slow(
    backend: Arc<NodeBackend>,
    dispatcher: Dispatcher,
    listeners: Vec<ServeFn>,
    on_stalled: impl Fn(),
) -> Infallible {
    let engine = backend.engine();
    let disk_is_slow = || engine.enter(|it| it.committer().disk_is_slow());
    // A storage failure is logged when it happens. A warning about slowness would distract from it.
    let storage_failed = || engine.enter(|it| it.fail_stop().is_tripped());
    loop {
        while !disk_is_slow() {
            sleep(POLL_INTERVAL).await;
        }
        if !storage_failed() {
            tracing::warn!(
                "disk writes or syncs are very slow; this node takes over no replicated slots until the \
                 disk has been healthy for 10 s"
            );
        }
        let (stop, shutdown) = ShutdownSignal::channel();
        let serving = listeners
            .iter()
            .map(|serve| serve(dispatcher.clone(), shutdown.clone()));
        let stop_when_healthy = async {
            while disk_is_slow() {
                if engine.enter(|it| it.committer().disk_blocks_grants()) {
                    on_stalled();
                }
                sleep(POLL_INTERVAL).await;
            }
            if !storage_failed() {
                tracing::info!(
                    "the disk has been healthy for 10 s; this node can take over slots again"
                );
            }
            stop.send_replace(Some(DRAIN_TIMEOUT));
        };
        join(join_all(serving), stop_when_healthy).await;
        backend.close_thread_connections();
    }
}
