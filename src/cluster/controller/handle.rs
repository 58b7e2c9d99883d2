//! The cluster as the rest of the node sees it: what is known is read here, what is wanted is sent to
//! the control loop.

use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::Sender;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::commands::CommandError;
use super::status::ClusterView;
use crate::cluster::gossip::policies::change::PolicyChange;
use crate::cluster::gossip::policies::selector::{
    PolicyApplyError, PolicyEffect, PolicyFileState, PolicySelector,
};
use crate::cluster::gossip::policies::versioned::{
    MAX_POLICY_TEXT_BYTES, META_NAME, VersionedPolicies,
};
use crate::cluster::proxy::Forwarder;
use crate::engine::{Engine, clock};
use crate::protocol::admin::{ActivePolicies, NodeCommand};
use crate::protocol::error::WireError;
use crate::protocol::replicas::{RingReplicas, SlotView};
use crate::types::Slot;

/// Commands that may wait for the control loop; it takes them within milliseconds.
pub(super) const MAX_QUEUED_COMMANDS: usize = 64;

/// How long the control loop may take to tell something: it may be in the middle of a synced write.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// What the control loop is asked to do.
#[derive(Debug)]
pub(crate) enum ControllerCommand {
    /// An operator's change of a node's part in the cluster; answered when it is carried out.
    Node(NodeCommand, oneshot::Sender<Result<(), CommandError>>),
    /// The policy set in force is another one: tell all other nodes.
    PoliciesChanged,
    /// Tell how the replicas of a slot stand, and what is here of it.
    Slot(Slot, oneshot::Sender<SlotView>),
    /// Tell how the replicas of all slots stand, as far as this node serves or holds them.
    Replicas(oneshot::Sender<RingReplicas>),
    /// Hand all slots to other nodes; answered with whether this node owns none, when it does not, or
    /// cannot hand any over.
    Drain(Sender<bool>),
    /// The node closes its connections next: tell the others that it goes, and make nothing of their silence.
    AnnounceLeave,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct ClusterHandle {
    /// The way of checks to other nodes.
    pub(crate) forwarder: Arc<Forwarder>,
    /// Which policy set is in force. Locked while a change of it is written to disk: only for who changes
    /// it.
    policies: Mutex<PolicySelector>,
    /// The same after the last change that was carried out, for who reads: a worker must not wait for the
    /// disk.
    known_policies: RwLock<PolicySelector>,
    view: RwLock<Arc<ClusterView>>,
    commands: mpsc::Sender<ControllerCommand>,
    stepped_down: watch::Sender<bool>,
}

impl ClusterHandle {
    pub(super) fn new(
        forwarder: Arc<Forwarder>,
        policies: PolicySelector,
        view: ClusterView,
        commands: mpsc::Sender<ControllerCommand>,
    ) -> Self {
        Self {
            forwarder,
            known_policies: RwLock::new(policies.clone()),
            policies: Mutex::new(policies),
            view: RwLock::new(Arc::new(view)),
            commands,
            stepped_down: watch::Sender::new(false),
        }
    }

    /// The control loop ends, and other nodes take over what this one has.
    pub(super) fn notify_stepped_down(&self) {
        self.stepped_down.send_replace(true);
    }

    /// Resolves when it has ended so. Cancel safe.
    pub(crate) fn stepped_down(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stood_down = self.stepped_down.subscribe();
        async move {
            if stood_down.wait_for(|it| *it).await.is_err() {
                // It has ended otherwise.
                std::future::pending::<()>().await;
            }
        }
    }

    /// What the control loop last saw of the cluster.
    pub(crate) fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.read())
    }

    pub(super) fn publish_view(&self, view: ClusterView) {
        *self.view.write() = Arc::new(view);
    }

    /// Asks the control loop for something.
    ///
    /// # Errors
    /// [`WireError::Unavailable`] if it has ended, or has too much to do.
    pub(crate) fn send_command(&self, command: ControllerCommand) -> Result<(), WireError> {
        let sent = self.commands.try_send(command);
        sent.map_err(|_full_or_ended| WireError::Unavailable)
    }

    /// How the replicas of a slot stand, and what is here of it.
    ///
    /// # Errors
    /// [`WireError::Unavailable`] if the control loop has ended, or has too much to do.
    pub(crate) async fn slot_view(&self, slot: Slot) -> Result<SlotView, WireError> {
        let (told, view) = oneshot::channel();
        self.send_command(ControllerCommand::Slot(slot, told))?;
        answered(view).await
    }

    /// How the replicas of all slots stand.
    ///
    /// # Errors
    /// As [`ClusterHandle::slot`].
    pub(super) async fn ring_replicas(&self) -> Result<RingReplicas, WireError> {
        let (told, replicas) = oneshot::channel();
        self.send_command(ControllerCommand::Replicas(told))?;
        answered(replicas).await
    }

    /// The set in force.
    pub(crate) fn active_policies(&self) -> VersionedPolicies {
        self.known_policies.read().active().clone()
    }

    /// What the node's own file is to the set in force.
    pub(crate) fn policy_file_state(&self) -> PolicyFileState {
        self.known_policies.read().file_state()
    }

    /// Whether a set that another node has told of is worth fetching.
    pub(super) fn lacks_policies(&self, version: u64, hash: u64) -> bool {
        self.known_policies.read().should_fetch(version, hash)
    }

    /// Has the policy room take notice of something, and does what it wants. Blocks for a synced
    /// write where the set in force changes.
    pub(crate) fn policies(
        &self,
        engine: &Engine,
        notice: impl FnOnce(&mut PolicySelector) -> Vec<PolicyEffect>,
    ) {
        // Under the lock, so that sets are stored and enforced in the order in which they won.
        let mut policies = self.policies.lock();
        let effects = notice(&mut policies);
        self.carry_out(engine, &policies, effects);
    }

    /// As [`ClusterHandle::policies`], for an admin's text; only in the place of the set of the version and hash
    /// that were `seen`, if any. Blocks as that does.
    ///
    /// # Errors
    /// [`PolicyApplyError`]; nothing has changed.
    pub(crate) fn apply_policies(
        &self,
        engine: &Engine,
        seen: Option<(u64, u64)>,
        text: &str,
    ) -> Result<ActivePolicies, PolicyApplyError> {
        let mut policies = self.policies.lock();
        let now_s = clock::wall_now_ms() / 1000;
        let effects = match seen {
            Some(seen) => policies.replace(seen, text, now_s)?,
            None => policies.apply(text, now_s)?,
        };
        self.carry_out(engine, &policies, effects);
        Ok(policies.active().to_admin())
    }

    /// Does what the policy room wants at the start.
    pub(super) fn begin_policies(&self, engine: &Engine, effects: Vec<PolicyEffect>) {
        let policies = self.policies.lock();
        self.carry_out(engine, &policies, effects);
        self.forwarder.set_policies(policies.active().hash);
    }

    /// Does what `policies` want, and only then lets others see them: what is told to other nodes is
    /// stored. If it cannot be, nobody hears of it.
    fn carry_out(&self, engine: &Engine, policies: &PolicySelector, effects: Vec<PolicyEffect>) {
        let spreads = effects
            .iter()
            .any(|it| matches!(it, PolicyEffect::Broadcast(_)));
        if !self.enforce(engine, effects) {
            return;
        }
        *self.known_policies.write() = policies.clone();
        if spreads {
            // If the loop cannot take it now, the next of its rounds tells the others.
            self.send_command(ControllerCommand::PoliciesChanged).ok();
        }
    }

    /// False, and nothing more is done, if a set cannot be stored.
    fn enforce(&self, engine: &Engine, effects: Vec<PolicyEffect>) -> bool {
        for effect in effects {
            match effect {
                PolicyEffect::Store(set) => {
                    if engine.put_meta(META_NAME, &set.encode()).is_err() {
                        return false;
                    }
                }
                PolicyEffect::Activate(change) => match engine.activate_policies(&change.set.set) {
                    Ok(()) => tell(&change),
                    Err(error) => {
                        tracing::error!(%error, "policies cannot be enforced; the old ones are");
                    }
                },
                PolicyEffect::Broadcast(set) => {
                    let bytes = set.text.len();
                    if bytes > MAX_POLICY_TEXT_BYTES {
                        tracing::warn!(
                            bytes,
                            most = MAX_POLICY_TEXT_BYTES,
                            "the policies are too long to be told to other nodes; shorten them before one joins"
                        );
                    }
                    self.forwarder.set_policies(set.hash);
                }
                PolicyEffect::LogFileState(PolicyFileState::Differs) => tracing::warn!(
                    "the policy file differs from the set that is in force in the cluster; \
                     `ratelimitctl policy diff` shows it, `policy apply` puts it in force"
                ),
                PolicyEffect::LogFileState(PolicyFileState::Invalid(why)) => tracing::error!(
                    %why,
                    "the policy file cannot be used; the stored set stays in force until the file \
                     can be"
                ),
                PolicyEffect::LogFileState(PolicyFileState::Same) => {
                    tracing::info!("the policy file says what is in force in the cluster");
                }
                PolicyEffect::LogReplaced { old, new } => tracing::warn!(
                    replaced = old,
                    policy_version = new,
                    "the policy file says something else than the set that was in force, and has \
                     replaced it; what is applied to a node that is alone must be in its file too"
                ),
            }
        }
        true
    }

    /// Has an operator's command carried out.
    ///
    /// # Errors
    /// [`WireError::CommandRefused`]; [`WireError::Unavailable`] if the control loop has ended, or has
    /// too much to do; [`WireError::ResponseLost`] if it ends meanwhile.
    pub(crate) async fn node_command(&self, command: NodeCommand) -> Result<(), WireError> {
        let (done, carried_out) = oneshot::channel();
        self.send_command(ControllerCommand::Node(command, done))?;
        let carried_out = carried_out
            .await
            .map_err(|_ended| WireError::ResponseLost)?;
        carried_out.map_err(|refused| WireError::CommandRefused {
            reason: refused.to_string(),
        })
    }
}

/// Logs which set is in force now.
fn tell(change: &PolicyChange) {
    tracing::info!(
        policy_version = change.set.version,
        hash = format!("{:016x}", change.set.hash),
        from = %change.origin,
        policies = change.set.set.policies.len(),
        replaced = change.replaced.as_ref().map(|it| it.version),
        gone = change.removed_policies(),
        "policies in force"
    );
}

/// What the control loop tells, if it does soon.
async fn answered<T>(told: oneshot::Receiver<T>) -> Result<T, WireError> {
    let told = timeout(QUERY_TIMEOUT, told).await;
    told.ok().and_then(Result::ok).ok_or(WireError::Unavailable)
}
