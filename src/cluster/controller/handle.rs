//! The controller's interface for other threads: read its last published view and send it commands.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use ratelimit_core::protocol::admin::{HandOff, NodeCommand, RingNode};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::replicas::{RingReplicas, SlotView};
use ratelimit_core::protocol::vitals::NodeVitals;
use ratelimit_core::types::{MAX_WEIGHT, MonoTime, NodeId, Replicas, Slot};
use ratelimit_engine::clock;
use ratelimit_engine::storage::fail_stop::StorageFailed;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::driver::downtime::FreezeStats;
use crate::catalog::CatalogService;
use crate::proxy::Forwarder;
use crate::vitals::VitalsMonitor;

/// Capacity of the command queue. The controller normally drains it within milliseconds.
const MAX_QUEUED_COMMANDS: usize = 64;

/// How long a query waits for the controller, which may be in the middle of a synced write.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// For how long an operator's command is retried after a transient error.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

const COMMAND_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A request to the controller.
#[derive(Debug)]
pub(super) enum ControllerCommand {
    /// An operator's command, unless it is one for the catalog. The reply is sent once it has been
    /// executed.
    Operator(NodeCommand, oneshot::Sender<Result<(), CommandError>>),
    /// Reports the consensus and replication state of one slot.
    Slot(Slot, oneshot::Sender<SlotView>),
    /// Reports the replication state of all slots on this node.
    Replicas(oneshot::Sender<RingReplicas>),
    /// Hands all slots to other nodes before a shutdown. Replies `true` once this node owns none,
    /// or `false` if it cannot hand them over.
    Drain(oneshot::Sender<bool>),
    /// Begins to leave the cluster before a shutdown, unless the other nodes need this one.
    TryLeave,
    /// Announces that this node is about to close its connections.
    AnnounceLeave,
}

/// Why an operator's command failed. Nothing has changed, except after
/// [`CommandError::NotRecovered`] and [`CommandError::Storage`].
#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    #[error("a node cannot remove itself; use `node leave`, or send the command to another node")]
    RemoveSelf,
    /// The node to be removed may still be granting.
    #[error(
        "node {node} is connected; use `node leave`, or stop it and retry once it is down, which \
         takes a few seconds"
    )]
    StillConnected { node: NodeId },
    /// The node to be removed may be alive, or its slots may have moved, without this node knowing
    /// yet.
    #[error(
        "this node has just started or connected to a peer, so its view of the cluster may be out of \
         date; try again in a few seconds"
    )]
    RecentlyConnected,
    #[error(
        "node {node} was removed, but slots without a quorum were not recovered ({slots} left): \
         {obstacle}. The slots then recover by themselves"
    )]
    NotRecovered {
        node: NodeId,
        slots: usize,
        obstacle: RecoveryObstacle,
    },
    #[error(
        "too few nodes would remain for {0} replicas per slot; add a node first, or turn replication \
         off (`ratelimitctl cluster set replicas 1`)"
    )]
    TooFewNodes(usize),
    #[error(
        "this is the last node in its zone, and the cluster needs three zones to survive the loss \
         of one; add another node to the zone first. To give up the zone, stop this node and run \
         `ratelimitctl node remove`"
    )]
    LastInZone,
    #[error("this node has left the cluster; restart it to rejoin")]
    AlreadyLeft,
    #[error(
        "this node is leaving the cluster; to keep it as a member, run `ratelimitctl node resume` \
         first"
    )]
    Leaving,
    #[error("this node is shutting down; try again once it has restarted")]
    ShuttingDown,
    #[error("this node was removed from the cluster; see `ratelimitctl status --node`")]
    Removed,
    #[error("weight must be between 1 and {MAX_WEIGHT}, got {0}")]
    InvalidWeight(u32),
    #[error(transparent)]
    Storage(#[from] StorageFailed),
}

impl CommandError {
    /// Whether the command is likely to succeed within seconds, without the operator's help.
    const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::RecentlyConnected
                | Self::NotRecovered {
                    obstacle: RecoveryObstacle::WaitingFor(_),
                    ..
                }
        )
    }
}

/// Why slots whose quorum was removed have not been recovered.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecoveryObstacle {
    #[error(
        "node {0} is unreachable and may own them by now; bring it back as `ratelimitctl status` \
         advises, or remove it too if it is gone for good"
    )]
    Unreachable(NodeId),
    #[error(
        "they are waiting for node {0}, which needs a working disk and must reach all other nodes; \
         fix what `ratelimitctl status` reports"
    )]
    WaitingFor(NodeId),
}

/// A snapshot of the controller's knowledge, for admin requests.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// Every node in the roster, ordered by id.
    pub nodes: Vec<RingNode>,
    /// When this node last learnt that another has left or was removed. It is set when the view is
    /// published.
    pub(crate) last_departure: Option<MonoTime>,
    /// The nodes to which this node keeps replication streams.
    pub neighbours: BTreeSet<NodeId>,
    /// The other members with which it has no control connection.
    pub disconnected: BTreeSet<NodeId>,
    /// Hand-offs to this node that are in progress.
    pub hand_offs: Vec<HandOff>,
    /// How many messages and connections from peers were rejected.
    pub(crate) rejected_messages: u64,
    pub(crate) freezes: FreezeStats,
    /// Set if the cluster has removed this node.
    pub(crate) removal_reason: Option<String>,
    /// Why this node cannot replace the member that had its address.
    pub(crate) replacement_obstacle: Option<String>,
    /// Whether this node can tell who owns each slot. After a restart it must ask a peer, unless it
    /// has none or serves slots without them.
    pub knows_owners: bool,
    /// The target replicas by slot, with the target owner first. Empty until first computed.
    pub targets: Arc<Vec<Replicas>>,
}

impl ClusterView {
    /// How many of `nodes` are no longer members.
    pub(crate) fn departed_nodes(&self) -> usize {
        let departed = self.nodes.iter().filter(|node| node.state.has_departed());
        departed.count()
    }
}

/// Shared between the controller and the rest of the node.
#[derive(Debug)]
pub struct ClusterHandle {
    pub forwarder: Arc<Forwarder>,
    pub catalog: Arc<CatalogService>,
    pub(super) vitals: Arc<VitalsMonitor>,
    view: RwLock<Arc<ClusterView>>,
    commands: mpsc::Sender<ControllerCommand>,
    stepped_down: watch::Sender<bool>,
    must_rejoin: watch::Sender<bool>,
}

impl ClusterHandle {
    /// Creates the handle and the controller's end of the command queue.
    pub(super) fn new(
        forwarder: Arc<Forwarder>,
        catalog: Arc<CatalogService>,
        vitals: Arc<VitalsMonitor>,
    ) -> (Self, mpsc::Receiver<ControllerCommand>) {
        let (commands, receiver) = mpsc::channel(MAX_QUEUED_COMMANDS);
        let handle = Self {
            forwarder,
            catalog,
            vitals,
            view: RwLock::default(),
            commands,
            stepped_down: watch::Sender::new(false),
            must_rejoin: watch::Sender::new(false),
        };
        (handle, receiver)
    }

    /// The view that the controller published last.
    pub fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.read())
    }

    /// What this node has measured. It does not wait for the controller.
    pub(crate) fn vitals(&self) -> NodeVitals {
        self.vitals.report()
    }

    pub(super) fn publish_view(&self, mut view: ClusterView) {
        let previous = self.view();
        view.last_departure = if view.departed_nodes() > previous.departed_nodes() {
            Some(clock::mono_now())
        } else {
            previous.last_departure
        };
        *self.view.write() = Arc::new(view);
    }

    /// Resolves if the controller exits after a storage failure, to let other nodes take over.
    /// Stays pending if it exits for any other reason. Cancel safe.
    pub fn stepped_down(&self) -> impl Future<Output = ()> + Send + use<> {
        wait_until_set(self.stepped_down.subscribe())
    }

    /// Resolves if peers have found this node's data directory stale, and a restart would replace
    /// it. Cancel safe.
    pub fn must_rejoin(&self) -> impl Future<Output = ()> + Send + use<> {
        wait_until_set(self.must_rejoin.subscribe())
    }

    pub(super) fn notify_must_rejoin(&self) {
        self.must_rejoin.send_replace(true);
    }

    pub(super) fn notify_stepped_down(&self) {
        self.stepped_down.send_replace(true);
    }

    // Commands.

    /// Queues a command without waiting.
    ///
    /// # Errors
    /// [`WireError::Unavailable`] if the queue is full or the controller has exited.
    pub(super) fn send_command(&self, command: ControllerCommand) -> Result<(), WireError> {
        self.commands
            .try_send(command)
            .map_err(|_| WireError::Unavailable)
    }

    /// Makes the shutdown that follows take this node out of the cluster, if the others can take
    /// its replicas. Does not wait. The log says if the node stays a member.
    pub fn try_leave(&self) {
        if self.send_command(ControllerCommand::TryLeave).is_err() {
            tracing::warn!("this node is too busy to leave the cluster, so it stays a member");
        }
    }

    /// Executes an operator's command, and waits out the obstacles that pass by themselves.
    ///
    /// # Errors
    /// - [`WireError::CommandRefused`] with the reason.
    /// - [`WireError::Unavailable`] if the controller is overloaded or has exited.
    /// - [`WireError::ResponseLost`] if it exits before it replies.
    pub(crate) async fn node_command(&self, command: NodeCommand) -> Result<(), WireError> {
        match command {
            NodeCommand::Replicas(replicas) => return self.catalog.set_replicas(replicas).await,
            NodeCommand::Finalize => return self.catalog.finalize().await,
            _ => {}
        }

        // Commands are idempotent.
        let deadline = clock::mono_now().plus(COMMAND_TIMEOUT);
        loop {
            let (reply, result) = oneshot::channel();
            self.send_command(ControllerCommand::Operator(command, reply))?;
            let Err(error) = result.await.map_err(|_| WireError::ResponseLost)? else {
                return Ok(());
            };
            if !error.is_transient() || clock::mono_now() >= deadline {
                tracing::warn!(%error, "operator command failed");
                let reason = error.to_string();
                return Err(WireError::CommandRefused { reason });
            }
            sleep(COMMAND_RETRY_DELAY).await;
        }
    }

    /// The consensus and replication state of a slot on this node.
    ///
    /// # Errors
    /// [`WireError::Unavailable`] if the controller is overloaded or has exited.
    pub(crate) async fn slot_view(&self, slot: Slot) -> Result<SlotView, WireError> {
        self.query(|reply| ControllerCommand::Slot(slot, reply))
            .await
    }

    pub(super) async fn ring_replicas(&self) -> Result<RingReplicas, WireError> {
        self.query(ControllerCommand::Replicas).await
    }

    async fn query<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> ControllerCommand,
    ) -> Result<T, WireError> {
        let (reply, response) = oneshot::channel();
        self.send_command(command(reply))?;
        match timeout(QUERY_TIMEOUT, response).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) | Err(_) => Err(WireError::Unavailable),
        }
    }
}

/// Stays pending if the flag's sender is dropped first.
async fn wait_until_set(mut flag: watch::Receiver<bool>) {
    if flag.wait_for(|&is_set| is_set).await.is_err() {
        std::future::pending::<()>().await;
    }
}
