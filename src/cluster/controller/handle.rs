//! The controller's interface for other threads: read its last published view, send it commands,
//! and change the cluster's policies.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use ratelimit_core::protocol::admin::{ActivePolicies, HandOff, NodeCommand, RingNode};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::replicas::{RingReplicas, SlotView};
use ratelimit_core::types::{MAX_WEIGHT, NodeId, Replicas, Slot};
use ratelimit_engine::storage::fail_stop::StorageFailed;
use ratelimit_engine::{Engine, clock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::downtime::FreezeStats;
use crate::gossip::cluster_settings::InvalidReplicaCount;
use crate::gossip::policies::change::PolicyChange;
use crate::gossip::policies::history::HISTORY_META_NAME;
use crate::gossip::policies::selector::{
    PolicyApplyError, PolicyEffect, PolicyFileState, PolicySelector,
};
use crate::gossip::policies::versioned::{MAX_POLICY_TEXT_BYTES, META_NAME, VersionedPolicies};
use crate::proxy::Forwarder;

/// Capacity of the command queue. The controller normally drains it within milliseconds.
const MAX_QUEUED_COMMANDS: usize = 64;

/// How long a query waits for the controller, which may be in the middle of a synced write.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the controller.
#[derive(Debug)]
pub(super) enum ControllerCommand {
    /// An operator's command. The reply is sent once it has been executed.
    Node(NodeCommand, oneshot::Sender<Result<(), CommandError>>),
    /// The active policy set has changed: announce it to all peers.
    PoliciesChanged,
    /// Reports the consensus and replication state of one slot.
    Slot(Slot, oneshot::Sender<SlotView>),
    /// Reports the replication state of all slots on this node.
    Replicas(oneshot::Sender<RingReplicas>),
    /// Hands all slots to other nodes before a shutdown. Replies `true` once this node owns none,
    /// or `false` if it cannot hand them over.
    Drain(oneshot::Sender<bool>),
    /// Announces that this node is about to close its connections.
    AnnounceLeave,
}

/// Why an operator's command failed. Nothing has changed, except after
/// [`CommandError::PeerUnreachable`] and [`CommandError::Storage`].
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
        "node {node} was removed, but its slots were not recovered: node {unreachable} is unreachable \
         and may own them by now; remove that node too if it is gone for good, or repeat this command \
         once it is back"
    )]
    PeerUnreachable { node: NodeId, unreachable: NodeId },
    #[error(
        "too few nodes would remain for {0} replicas per slot; add a node first, or turn replication \
         off (`ratelimitctl cluster set replicas 1`)"
    )]
    TooFewNodes(usize),
    #[error("this node has left the cluster; restart it to rejoin")]
    AlreadyLeft,
    #[error("weight must be between 1 and {MAX_WEIGHT}, got {0}")]
    InvalidWeight(u32),
    #[error(transparent)]
    InvalidReplicas(#[from] InvalidReplicaCount),
    #[error(transparent)]
    Storage(#[from] StorageFailed),
}

/// A snapshot of the controller's knowledge, for admin requests.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// Every node in the roster, ordered by id.
    pub(crate) nodes: Vec<RingNode>,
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

/// Shared between the controller and the rest of the node.
#[derive(Debug)]
pub struct ClusterHandle {
    pub forwarder: Arc<Forwarder>,
    /// For writers only. Held while a change is written to disk.
    policies: Mutex<PolicySelector>,
    /// A copy as of the last completed change, so that readers never wait for the disk.
    published_policies: RwLock<PolicySelector>,
    view: RwLock<Arc<ClusterView>>,
    commands: mpsc::Sender<ControllerCommand>,
    stepped_down: watch::Sender<bool>,
    must_rejoin: watch::Sender<bool>,
}

impl ClusterHandle {
    /// Creates the handle and the controller's end of the command queue, and executes the policy
    /// selector's `initial_effects`.
    pub(super) fn new(
        engine: &Engine,
        forwarder: Arc<Forwarder>,
        policies: PolicySelector,
        initial_effects: Vec<PolicyEffect>,
    ) -> (Self, mpsc::Receiver<ControllerCommand>) {
        let (commands, receiver) = mpsc::channel(MAX_QUEUED_COMMANDS);
        let policy_hash = policies.active().hash;
        let handle = Self {
            forwarder,
            published_policies: RwLock::new(policies.clone()),
            policies: Mutex::new(policies),
            view: RwLock::default(),
            commands,
            stepped_down: watch::Sender::new(false),
            must_rejoin: watch::Sender::new(false),
        };
        handle.update_policies(engine, |_| initial_effects);
        handle
            .forwarder
            .set_policies(policy_hash, engine.resolver().ipv6_prefix());
        (handle, receiver)
    }

    /// The view that the controller published last.
    pub fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.read())
    }

    pub(super) fn publish_view(&self, view: ClusterView) {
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

    /// Executes an operator's command.
    ///
    /// # Errors
    /// - [`WireError::CommandRefused`] with the reason.
    /// - [`WireError::Unavailable`] if the controller is overloaded or has exited.
    /// - [`WireError::ResponseLost`] if it exits before it replies.
    pub(crate) async fn node_command(&self, command: NodeCommand) -> Result<(), WireError> {
        let (reply, result) = oneshot::channel();
        self.send_command(ControllerCommand::Node(command, reply))?;
        let result = result.await.map_err(|_| WireError::ResponseLost)?;
        result.map_err(|error| WireError::CommandRefused {
            reason: error.to_string(),
        })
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

    // Policies.

    pub fn active_policies(&self) -> VersionedPolicies {
        self.published_policies.read().active().clone()
    }

    /// How this node's policy file compares to the active set.
    pub fn policy_file_state(&self) -> PolicyFileState {
        self.published_policies.read().file_state()
    }

    /// Whether a set that a peer has announced would replace the active one.
    pub(super) fn should_fetch_policies(&self, version: u64, hash: u64) -> bool {
        self.published_policies.read().should_fetch(version, hash)
    }

    /// Runs `update` on the policy selector and executes its effects. Blocks for a synced write if
    /// the active set changes.
    pub fn update_policies(
        &self,
        engine: &Engine,
        update: impl FnOnce(&mut PolicySelector) -> Vec<PolicyEffect>,
    ) {
        // The lock covers the effects, so that sets are stored and activated in the order of
        // selection.
        let mut policies = self.policies.lock();
        let effects = update(&mut policies);
        self.execute_policy_effects(engine, &policies, effects);
    }

    /// Activates an admin's policy text. If `expected` is given, the active set must have that
    /// version and hash. Blocks for a synced write.
    ///
    /// # Errors
    /// [`PolicyApplyError`]; nothing has changed.
    pub(crate) fn apply_policies(
        &self,
        engine: &Engine,
        expected: Option<(u64, u64)>,
        text: &str,
    ) -> Result<ActivePolicies, PolicyApplyError> {
        let mut policies = self.policies.lock();
        let now_s = clock::wall_now_ms() / 1000;
        let effects = match expected {
            Some(expected) => policies.replace(expected, text, now_s)?,
            None => policies.apply(text, now_s)?,
        };
        self.execute_policy_effects(engine, &policies, effects);
        Ok(policies.active().to_admin())
    }

    /// Executes the effects and then publishes `policies`. A set that cannot be stored or
    /// activated is not published, so peers only ever learn of sets that are in use.
    fn execute_policy_effects(
        &self,
        engine: &Engine,
        policies: &PolicySelector,
        effects: Vec<PolicyEffect>,
    ) {
        let mut should_broadcast = false;
        for effect in effects {
            match effect {
                PolicyEffect::Store(set) => {
                    if engine.put_meta(META_NAME, &set.encode()).is_err() {
                        return;
                    }
                }
                PolicyEffect::StoreHistory(history) => {
                    // A failure stops the node, and the set itself is already stored.
                    engine.put_meta(HISTORY_META_NAME, &history.encode()).ok();
                }
                PolicyEffect::Activate(change) => {
                    // The set has been validated, so only the storage can fail. That stops the
                    // node.
                    if let Err(error) = engine.activate_policies(&change.set.set) {
                        tracing::error!(%error, "failed to activate policies");
                        return;
                    }
                    log_activation(&change);
                }
                PolicyEffect::Broadcast(set) => {
                    if set.text.len() > MAX_POLICY_TEXT_BYTES {
                        tracing::warn!(
                            bytes = set.text.len(),
                            max = MAX_POLICY_TEXT_BYTES,
                            "policies are too large to send to other nodes; shorten them before adding a node"
                        );
                    }
                    self.forwarder.set_policies(set.hash, set.set.ipv6_prefix);
                    should_broadcast = true;
                }
                PolicyEffect::LogFileState(state) => {
                    log_file_state(&state, policies.is_following());
                }
                PolicyEffect::LogReplaced { old, new } => tracing::warn!(
                    replaced = old,
                    policy_version = new,
                    "the policy file replaced the active policies; on a single node, add changes made \
                     with `policy apply` to the file as well"
                ),
            }
        }

        *self.published_policies.write() = policies.clone();
        if should_broadcast {
            // If the queue is full, the next periodic digest announces the set.
            self.send_command(ControllerCommand::PoliciesChanged).ok();
        }
    }
}

/// Stays pending if the flag's sender is dropped first.
async fn wait_until_set(mut flag: watch::Receiver<bool>) {
    if flag.wait_for(|&is_set| is_set).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn log_activation(change: &PolicyChange) {
    tracing::info!(
        policy_version = change.set.version,
        hash = format!("{:016x}", change.set.hash),
        from = %change.origin,
        policies = change.set.set.policies.len(),
        replaced = change.replaced.as_ref().map(|set| set.version),
        removed = change.removed_policies(),
        "policies activated"
    );
}

fn log_file_state(state: &PolicyFileState, is_following: bool) {
    match state {
        PolicyFileState::Same => {
            tracing::info!("the policy file matches the cluster's active policies");
        }
        // This is routine while a change reaches the nodes' files one by one.
        PolicyFileState::Differs if is_following => tracing::info!(
            "the policy file differs from the cluster's active policies; if it does not catch up, \
             compare them with `ratelimitctl policy diff`"
        ),
        PolicyFileState::Differs => tracing::warn!(
            "the policy file differs from the cluster's active policies; compare them with \
             `ratelimitctl policy diff`, and activate the file with `ratelimitctl policy apply`"
        ),
        PolicyFileState::Invalid(error) => tracing::error!(
            %error,
            "the policy file is invalid; the stored policies stay active until it is fixed"
        ),
    }
}
