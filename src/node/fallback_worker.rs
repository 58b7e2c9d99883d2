//! The thread that stands in for workers over TCP while the disk is unwell, and says in the log that it is.
//!
//! The worker that leads a commit writes it itself, since a healthy disk takes it in microseconds. If the disk
//! hangs, that worker stands still with all its connections, and by default there is no other. This thread then
//! serves the same sockets, so that whoever connects anew is answered: health checks above all. As only one
//! commit is written at a time, a worker goes on should this thread be the one that writes.

use std::convert::Infallible;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::http::HttpHandle;
use super::listener::{BoundListener, ServeFn};
use super::workers::{NodeServer, runtime};
use crate::cluster::proxy::Router;
use crate::engine::Engine;
use crate::server::ShutdownSignal;
use crate::telemetry::join_threads;

/// How often the disk is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long connections may take to end here once the disk is well: new ones are the workers' again.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The running thread; it ends when this is dropped.
#[derive(Debug)]
pub(super) struct FallbackWorker {
    /// Dropped, it ends the thread.
    stop: Option<oneshot::Sender<Infallible>>,
    thread: Option<JoinHandle<()>>,
}

impl FallbackWorker {
    /// Starts the thread. It also looks whether the node should be asked, for all whom `http` tells.
    ///
    /// # Errors
    /// If it cannot be started.
    pub(super) fn start(
        (engine, server): (&Arc<Engine>, &NodeServer),
        http: Option<&HttpHandle>,
        edges: &[BoundListener<Router<Engine>>],
    ) -> std::io::Result<Self> {
        let runtime = runtime()?;
        if let Some(http) = http {
            let _inside = runtime.enter();
            http.protocol.start_readiness_probe(server);
        }
        let (stop, stopped) = oneshot::channel();
        let node_stops = server.shutdown_signal().triggered();
        let watch = watch(
            Arc::clone(engine),
            Arc::clone(server),
            edges
                .iter()
                .flat_map(BoundListener::workers)
                .cloned()
                .collect(),
        );
        let work = async move {
            // What is dropped here keeps the sockets open.
            tokio::select! {
                () = node_stops => {}
                never = watch => match never {},
            }
            // Whom workers answer while they drain is still told that the node stops.
            drop(stopped.await);
        };
        let thread = std::thread::Builder::new().name("stand-in".to_owned());
        let thread = thread.spawn(move || runtime.block_on(work))?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for FallbackWorker {
    fn drop(&mut self) {
        drop(self.stop.take());
        join_threads(self.thread.take());
    }
}

/// Serves whenever the disk is unwell, until it is well again.
async fn watch(
    engine: Arc<Engine>,
    server: NodeServer,
    sockets: Vec<ServeFn<Router<Engine>>>,
) -> Infallible {
    let committer = &engine.committer;
    // That has been told.
    let has_failed = || engine.fail_stop.is_tripped();
    loop {
        while !committer.disk_is_slow() {
            sleep(POLL_INTERVAL).await;
        }
        if !has_failed() {
            tracing::warn!(
                "the disk takes very long for a write or sync: until it has been well for 10 s, this node takes \
                 no replicated slots from others"
            );
        }
        let (stop, stopping) = ShutdownSignal::channel();
        let serving = sockets.iter();
        let serving = serving.map(|serve| serve(Arc::clone(&server), stopping.clone()));
        let until_well = async {
            while committer.disk_is_slow() {
                sleep(POLL_INTERVAL).await;
            }
            if !has_failed() {
                tracing::info!(
                    "the disk has been well for 10 s: this node takes slots from others again"
                );
            }
            stop.send_replace(Some(DRAIN_TIMEOUT));
        };
        join(join_all(serving), until_well).await;
        server.service().close_thread_connections();
    }
}
