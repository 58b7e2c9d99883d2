//! Starts and stops the controller's thread.

use std::convert::Infallible;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use super::event_loop::Controller;
use super::handle::{ClusterHandle, ControllerCommand};
use super::startup::{ClusterOptions, ClusterStartError, LoadedPolicyFile};
use crate::cluster::gossip::identity::Address;
use crate::cluster::peer::PeerListener;
use crate::cluster::replication::Replicator;
use crate::engine::{Engine, clock};
use crate::telemetry::join_threads;
use crate::types::SlotSet;

/// How long a node may take to start serving its own slots: several synced writes on a slow disk.
const START_TIMEOUT: Duration = Duration::from_secs(60);

const START_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Scheduler yields after the controller exits, in which connections send their close frames. Each
/// needs two or three.
const SHUTDOWN_YIELDS: usize = 16;

/// Owns the controller's thread. Dropping it stops the controller.
#[derive(Debug)]
pub(crate) struct ControllerThread {
    pub(crate) cluster: Arc<ClusterHandle>,
    /// Accepts connections from peers; to be registered with the QUIC server.
    pub(crate) listener: Arc<PeerListener>,
    /// The controller exits when this is dropped.
    stop: Option<oneshot::Sender<Infallible>>,
    thread: Option<JoinHandle<()>>,
}

impl ControllerThread {
    /// Starts the controller, and blocks until the node serves its unreplicated slots. Replicated
    /// slots need other nodes, and follow later. Replication streams run on `workers`.
    ///
    /// # Errors
    /// [`ClusterStartError`]; the node then serves nothing.
    pub(crate) fn start(
        engine: &Arc<Engine>,
        replicator: &Arc<Replicator>,
        options: &ClusterOptions<'_>,
        policy_file: LoadedPolicyFile<'_>,
        workers: Vec<Handle>,
    ) -> Result<Self, ClusterStartError> {
        let seeds = options.seeds()?;
        let (stop, stop_rx) = oneshot::channel();
        let controller =
            Controller::new(engine, replicator, options, policy_file, workers, stop_rx)?;
        let unreplicated = controller.unreplicated_slots();
        let (cluster, listener) = (controller.handle(), controller.listener());
        let (started, started_rx) = bounded(1);
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(ClusterStartError::Thread)?;
        let thread = std::thread::Builder::new()
            .name("controller".to_owned())
            .spawn(move || run(runtime, controller, seeds, started))
            .map_err(ClusterStartError::Thread)?;
        let this = Self {
            cluster,
            listener,
            stop: Some(stop),
            thread: Some(thread),
        };
        started_rx.recv().map_err(|_| ClusterStartError::NotReady)?;
        this.wait_until_served(engine, &unreplicated)?;
        Ok(this)
    }

    /// Waits until each of `slots` is served here or has moved away.
    fn wait_until_served(&self, engine: &Engine, slots: &SlotSet) -> Result<(), ClusterStartError> {
        let map = self.cluster.forwarder.map();
        let deadline = clock::mono_now().plus(START_TIMEOUT);
        while slots
            .iter()
            .any(|slot| map.is_local(slot) && !engine.table().is_served(slot))
        {
            if let Some(reason) = self.cluster.view().eviction_reason.clone() {
                return Err(ClusterStartError::Evicted { reason });
            }
            if clock::mono_now() > deadline || engine.fail_stop().is_tripped() {
                return Err(ClusterStartError::NotReady);
            }
            std::thread::sleep(START_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Hands all slots to other nodes, blocking for at most `timeout`. Returns whether this node
    /// now owns none. It keeps those that have not moved.
    pub(crate) fn drain(&self, timeout: Duration) -> bool {
        let (reply, drained) = bounded(1);
        if self
            .cluster
            .send_command(ControllerCommand::Drain(reply))
            .is_err()
        {
            return false;
        }
        let result = drained.recv_timeout(timeout);
        if result == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("drain timed out; this node still owns some slots");
        }
        result.unwrap_or(false)
    }

    /// Announces that this node is stopping. Call this before its connections close, or it and its
    /// peers will declare each other down.
    pub(crate) fn announce_leave(&self) {
        // If the queue is full, the controller makes the announcement when it exits.
        self.cluster
            .send_command(ControllerCommand::AnnounceLeave)
            .ok();
    }

    /// Stops the controller, which closes the connections to peers. Blocks until it has exited.
    pub(crate) fn stop(&mut self) {
        drop(self.stop.take());
        join_threads(self.thread.take());
    }
}

impl Drop for ControllerThread {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(runtime: Runtime, controller: Controller, seeds: Vec<Address>, started: Sender<()>) {
    let local_set = LocalSet::new();
    local_set.block_on(&runtime, controller.run(seeds, started));
    local_set.block_on(&runtime, async {
        for _ in 0..SHUTDOWN_YIELDS {
            tokio::task::yield_now().await;
        }
    });
    drop(local_set);
    // Unlike a plain drop, this does not wait for DNS lookups in progress.
    runtime.shutdown_background();
}
