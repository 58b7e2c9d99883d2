//! The worker threads. Each runs a single-threaded runtime with its own sockets, their connections,
//! and a share of the replication streams.
//!
//! With one worker, a commit and its acknowledgement cross no other thread. With several, the stream
//! to a replica usually runs on another worker than the check, and each must wake the other. With
//! four workers, a replicated check made 53 % more system calls than with one.
//!
//! The requests of clients run at [low priority](spawn_low_priority). So in a flood, packets,
//! replication, pings and forwarded checks do not queue behind them.
//!
//! No worker exits until all have finished serving. A response may depend on a stream that another
//! worker drives, and the kernel routes a connection's packets to the right socket only while all
//! sockets are open.

use std::sync::Arc;

use futures_util::future::{join, join_all};
use quinn::Endpoint;
use ratelimit_cluster::StartError;
use ratelimit_core::runtime::{Thread, spawn_low_priority};
use ratelimit_transport::endpoint::{QuicSocket, ServerEndpointConfig};
use ratelimit_transport::tls::Revocations;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::backend::NodeBackend;
use super::listener::{Listeners, ServeFn};
use crate::{Dispatcher, QuicFrontend};

/// Handles to the worker threads. Dropping it joins them, so shut the server down first.
#[derive(Debug)]
pub(super) struct Workers {
    workers: Vec<Worker>,
}

impl Workers {
    /// Starts the threads. Their runtimes run tasks immediately, but accept no connections until
    /// [`Workers::serve`].
    pub(super) fn start(count: usize) -> std::io::Result<Self> {
        let serving = watch::Sender::new(0);
        let mut this = Self {
            workers: Vec::with_capacity(count),
        };
        for index in 0..count {
            this.workers.push(Worker::start(index, serving.clone())?);
        }
        Ok(this)
    }

    pub(super) fn runtimes(&self) -> Vec<Handle> {
        self.workers
            .iter()
            .map(|worker| worker.thread.runtime().clone())
            .collect()
    }

    /// Gives each worker one QUIC socket and its TCP listeners to serve until the server shuts
    /// down. On error, some workers may already be serving.
    pub(super) fn serve(
        &mut self,
        backend: &Arc<NodeBackend>,
        dispatcher: &Dispatcher,
        quic: &Arc<QuicFrontend>,
        sockets: Vec<QuicSocket>,
        config: &ServerEndpointConfig,
        listeners: Listeners,
    ) -> Result<(), StartError> {
        let sockets = sockets.into_iter().zip(listeners.into_per_worker());
        for (worker, (socket, listeners)) in self.workers.iter_mut().zip(sockets) {
            let endpoint = {
                let _guard = worker.thread.runtime().enter();
                config.endpoint(socket).map_err(StartError::Listen)?
            };
            if let Some(assign) = worker.assign.take() {
                // Fails only if the thread has panicked, which is logged when it is joined.
                drop(assign.send(Assignment {
                    backend: Arc::clone(backend),
                    dispatcher: dispatcher.clone(),
                    quic: Arc::clone(quic),
                    endpoint,
                    revocations: config.revocations().clone(),
                    listeners,
                }));
            }
        }
        Ok(())
    }

    /// Waits for all threads to exit.
    pub(super) async fn join(&mut self) {
        self.cancel_assignments();
        for worker in &mut self.workers {
            worker.thread.join().await;
        }
    }

    fn cancel_assignments(&mut self) {
        for worker in &mut self.workers {
            worker.assign = None;
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.cancel_assignments();
    }
}

#[derive(Debug)]
struct Worker {
    /// If this is dropped unused, the thread exits without serving.
    assign: Option<oneshot::Sender<Assignment>>,
    thread: Thread,
}

impl Worker {
    /// `serving` counts the workers that are serving.
    fn start(index: usize, serving: watch::Sender<usize>) -> std::io::Result<Self> {
        let (assign, assigned) = oneshot::channel::<Assignment>();
        let work = async move || {
            if let Ok(assignment) = assigned.await {
                assignment.serve(index, &serving).await;
            }
        };
        let thread = Thread::spawn(&format!("worker-{index}"), work)?;
        Ok(Self {
            assign: Some(assign),
            thread,
        })
    }
}

/// What one worker serves.
struct Assignment {
    backend: Arc<NodeBackend>,
    dispatcher: Dispatcher,
    quic: Arc<QuicFrontend>,
    endpoint: Endpoint,
    revocations: Revocations,
    listeners: Vec<ServeFn>,
}

impl Assignment {
    async fn serve(self, index: usize, serving: &watch::Sender<usize>) {
        let guard = ServingGuard::new(serving);
        let dispatcher = &self.dispatcher;
        let mut marker = JoinSet::new();
        spawn_low_priority(&mut marker, dispatcher.clone().run_marker(index));

        let tcp = self
            .listeners
            .into_iter()
            .map(|serve| serve(dispatcher.clone(), dispatcher.lifecycle().shutdown_signal()));
        let quic = self.quic.serve(self.endpoint, self.revocations);
        let (endpoint, _) = join(quic, join_all(tcp)).await;
        self.backend.close_thread_connections();
        // Let the connection tasks send their close frames.
        tokio::task::yield_now().await;
        drop(guard);
        // Cannot fail, since `serving` is a sender.
        drop(serving.subscribe().wait_for(|count| *count == 0).await);
        drop(endpoint);
    }
}

impl std::fmt::Debug for Assignment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Assignment")
            .field("endpoint", &self.endpoint)
            .finish_non_exhaustive()
    }
}

/// Counts a worker as serving until it is dropped, even by a panic.
struct ServingGuard<'a>(&'a watch::Sender<usize>);

impl<'a> ServingGuard<'a> {
    fn new(serving: &'a watch::Sender<usize>) -> Self {
        serving.send_modify(|count| *count += 1);
        Self(serving)
    }
}

impl Drop for ServingGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
