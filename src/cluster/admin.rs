//! Serves the admin protocol, combining the engine's state with the cluster's.

use std::collections::BTreeMap;
use std::sync::Arc;

use ratelimit_core::protocol::admin::{
    ActivePolicies, AdminRequest, AdminResponse, CredentialStatus, InitOutcome, NodeCommand,
    NodeDenials, NodeState, NodeStatus, PolicyFileState,
};
use ratelimit_core::protocol::backup::{BackupPage, BackupPageRequest, BackupPolicies};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::replicas::ReplicaLink;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::types::{NodeId, SLOT_COUNT, Slot};
use ratelimit_engine::{ClusterFields, Engine, backup, clock, node_status};
use strum::VariantArray;

use super::activity::ActivityHistory;
use super::audit::{Actor, admin_change};
use super::controller::{self, ClusterHandle, ClusterView};
use super::replication::{AckRejection, AckRejectionCounts, Replicator};

/// The status truncates a policy file error to this many characters.
const MAX_FILE_ERROR_CHARS: usize = 2000;

/// Knows the node's certificates and tokens, which a layer above this crate loads.
pub trait CredentialSource: std::fmt::Debug + Send + Sync {
    fn status(&self) -> CredentialStatus;
}

/// Executes admin requests on this node.
#[derive(Debug)]
pub struct AdminApi {
    engine: Arc<Engine>,
    cluster: Arc<ClusterHandle>,
    replicator: Arc<Replicator>,
    credentials: Box<dyn CredentialSource>,
    activity: ActivityHistory,
}

impl AdminApi {
    pub fn new(
        engine: Arc<Engine>,
        cluster: Arc<ClusterHandle>,
        replicator: Arc<Replicator>,
        credentials: Box<dyn CredentialSource>,
    ) -> Self {
        Self {
            engine,
            cluster,
            replicator,
            credentials,
            activity: ActivityHistory::default(),
        }
    }

    pub const fn activity(&self) -> &ActivityHistory {
        &self.activity
    }

    /// Executes `request`, and records it in the audit log if it is a change. The node's status
    /// reports `open_connections`.
    pub async fn handle(
        self: &Arc<Self>,
        request: &AdminRequest<'_>,
        actor: &Actor,
        open_connections: usize,
    ) -> Result<AdminResponse, WireError> {
        let old = match request {
            AdminRequest::Node(command) => self.value_replaced_by(*command).await,
            _ => None,
        };
        let response = self.execute(request, actor, open_connections);
        admin_change::record(actor, request, old, response).await
    }

    /// The value that `command` is about to replace, as far as this node knows it.
    async fn value_replaced_by(&self, command: NodeCommand) -> Option<String> {
        let ring = controller::ring_status(&self.engine, &self.cluster).await;
        let member = |id| ring.nodes.iter().find(|member| member.node == id);
        match command {
            NodeCommand::Drain | NodeCommand::Resume | NodeCommand::Leave => {
                Some(member(ring.node)?.state.to_string())
            }
            NodeCommand::Remove { node } => Some(member(node)?.state.to_string()),
            NodeCommand::Weight(_) => Some(member(ring.node)?.weight.to_string()),
            NodeCommand::Replicas(_) => Some(ring.replicas?.wanted.to_string()),
            NodeCommand::Finalize => Some(self.engine.versions().active().to_string()),
            _ => None,
        }
    }

    async fn execute(
        self: &Arc<Self>,
        request: &AdminRequest<'_>,
        actor: &Actor,
        open_connections: usize,
    ) -> Result<AdminResponse, WireError> {
        let engine = &self.engine;
        let cluster = &self.cluster;
        Ok(match request {
            AdminRequest::Inspect(target) => {
                let slot = engine.resolver().slot_of_target(target);
                cluster.forwarder.check_not_remote(slot)?;
                AdminResponse::KeyInspection(engine.inspect(target)?)
            }
            AdminRequest::Policies => {
                let summaries = self.run_blocking(|api| api.engine.policy_summaries());
                AdminResponse::Policies(summaries.await?)
            }
            AdminRequest::NodeStatus => {
                let status = self.run_blocking(move |api| api.status(open_connections));
                AdminResponse::NodeStatus(status.await?.into())
            }
            AdminRequest::HotKeys { policy } => {
                let policy = policy.map(str::to_owned);
                let keys = self.run_blocking(move |api| api.engine.hot_keys(policy.as_deref()));
                AdminResponse::HotKeys(keys.await??.into())
            }
            AdminRequest::Denials { policy, key } => {
                AdminResponse::Denials(self.denials(policy, key)?)
            }
            AdminRequest::Activity { max_samples } => {
                let max_samples = usize::from(*max_samples);
                AdminResponse::Activity(self.activity.report(clock::mono_now(), max_samples).into())
            }
            AdminRequest::Init(_) => AdminResponse::Init(InitOutcome::Exists),
            AdminRequest::BackupHeader => AdminResponse::BackupHeader(backup::header(engine)),
            AdminRequest::BackupPage(request) => {
                AdminResponse::BackupPage(self.backup_page(request).await?)
            }
            AdminRequest::RingStatus => {
                AdminResponse::RingStatus(controller::ring_status(engine, cluster).await.into())
            }
            AdminRequest::KeyOwner(key) => {
                AdminResponse::KeyOwner(controller::key_owner(engine, cluster, key).await)
            }
            AdminRequest::Slot(number) => {
                let slot = Slot::new(*number).ok_or_else(|| WireError::Malformed {
                    reason: format!("slot numbers range from 0 to {}", SLOT_COUNT - 1),
                })?;
                AdminResponse::Slot(Box::new(cluster.slot_view(slot).await?))
            }
            AdminRequest::Node(command) => {
                cluster.node_command(*command).await?;
                AdminResponse::Done
            }
            AdminRequest::ActivePolicies => {
                AdminResponse::ActivePolicies(cluster.catalog.current().active_policies())
            }
            AdminRequest::ApplyPolicies {
                text,
                expected,
                force,
            } => {
                let expected = expected.as_deref();
                let change = cluster
                    .catalog
                    .set_policies(text, expected, *force, actor.name());
                let (active, replaced) = change.await?;
                AdminResponse::Applied { active, replaced }
            }
            AdminRequest::PolicyHistory => {
                let view = cluster.view();
                let history = cluster
                    .catalog
                    .current()
                    .history(|node| address_or_id(node, &view));
                AdminResponse::PolicyHistory(history)
            }
            AdminRequest::PolicyText(version) => {
                AdminResponse::PolicyText(cluster.catalog.text(*version).await?)
            }
        })
    }

    /// Adds what the engine does not know: a node that has left or was removed has taken its record
    /// with it, and nobody will ask it any more.
    fn denials(&self, policy: &str, key: &str) -> Result<NodeDenials, WireError> {
        let mut denials = self.engine.denials(policy, key)?;
        let view = self.cluster.view();
        denials.members = (view.nodes.len() - view.departed_nodes()) as u64;
        if let Some(departed_at) = view.last_departure {
            let since_departure = clock::mono_now().since(departed_at);
            let since_departure_ms = u64::try_from(since_departure.as_millis()).unwrap_or(u64::MAX);
            denials.complete_for_ms = denials.complete_for_ms.min(Some(since_departure_ms));
        }
        Ok(denials)
    }

    async fn backup_page(&self, request: &BackupPageRequest) -> Result<BackupPage, WireError> {
        let parts = backup::read_page(&self.engine, request.clone()).await?;
        // After the rows, so that the policies have the tiers that their overrides name.
        let ActivePolicies { version, text, .. } = self.cluster.catalog.current().active_policies();
        if self.engine.versions().active() > request.cluster_version {
            let reason = "an upgrade was finalized during the backup; take it again".to_owned();
            return Err(WireError::CommandRefused { reason });
        }
        let is_newer = request.policy_version.is_none_or(|known| version > known);
        let policies = is_newer.then_some(BackupPolicies { version, text });
        Ok(BackupPage { parts, policies })
    }

    /// Runs `work` on the blocking pool. It may visit tens of thousands of policies, which would
    /// stall all connections of a worker.
    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, WireError> {
        let this = Arc::clone(self);
        let result = spawn_blocking(move || work(&this)).await;
        // The task panicked or the runtime is shutting down.
        result.map_err(|_| WireError::Unavailable)
    }

    fn status(&self, open_connections: usize) -> NodeStatus {
        let proxy = self.cluster.forwarder.counts();
        let mut policy_file = self.cluster.catalog.file_state();
        if let PolicyFileState::Invalid(error) = &mut policy_file {
            *error = error.chars().take(MAX_FILE_ERROR_CHARS).collect();
        }
        let view = self.cluster.view();

        let fields = ClusterFields {
            connections: open_connections as u64,
            credentials: self.credentials.status(),
            policy_file,
            followed_file_differs_ms: self.cluster.catalog.followed_file_differs_ms(),
            not_owner: proxy.not_owner,
            hand_off_timeouts: proxy.owner_wait_timeouts,
            recent_checks: self.activity.recent(clock::mono_now()),
            peers_refused: view.rejected_messages,
            freezes: view.freezes.count,
            longest_freeze_ms: u64::try_from(view.freezes.longest.as_millis()).unwrap_or(u64::MAX),
            removed_from_cluster: view.removal_reason.clone(),
            replacement_blocked: view.replacement_obstacle.clone(),
            replica_links: replica_links(&self.replicator.replica_lags(), &view),
            without_quorum: self.replicator.slots_without_quorum(),
            acknowledgements_refused: rejected_acks(&self.replicator.rejections()),
            vitals: self.cluster.vitals(),
        };
        node_status(&self.engine, fields)
    }
}

fn address_or_id(node: NodeId, view: &ClusterView) -> String {
    match view.nodes.iter().find(|member| member.node == node.0) {
        Some(member) if !member.address.is_empty() => member.address.clone(),
        _ => node.to_string(),
    }
}

/// The replication streams to neighbours, except to nodes that have left the cluster and never
/// reconnect. Any other member is listed only while it is unreachable, so that a broken link shows.
fn replica_links(replicas: &[ReplicaLink], view: &ClusterView) -> Vec<ReplicaLink> {
    let has_left = |replica: &ReplicaLink| {
        let node = view.nodes.iter().find(|node| node.node == replica.node);
        node.is_some_and(|node| matches!(node.state, NodeState::Left | NodeState::Removed))
    };
    let streams = replicas
        .iter()
        .filter(|replica| view.neighbours.contains(&NodeId(replica.node)) && !has_left(replica))
        .copied();
    let unreachable = view
        .disconnected
        .difference(&view.neighbours)
        .map(|node| ReplicaLink {
            node: node.0,
            ..ReplicaLink::default()
        });
    streams.chain(unreachable).collect()
}

/// The non-zero counts of rejected acknowledgements, by reason.
fn rejected_acks(counts: &AckRejectionCounts) -> BTreeMap<String, u64> {
    AckRejection::VARIANTS
        .iter()
        .map(|&rejection| (rejection.to_string(), counts.count(rejection)))
        .filter(|(_, count)| *count > 0)
        .collect()
}

#[cfg(test)]
mod tests {
    use ratelimit_core::protocol::admin::RingNode;
    use ratelimit_core::types::NodeId;

    use super::*;

    #[test]
    fn links_to_nodes_that_left_or_need_no_stream_are_omitted() {
        let states = [
            NodeState::Alive,
            NodeState::Down,
            NodeState::Left,
            NodeState::Removed,
        ];
        let nodes: Vec<RingNode> = (1..)
            .zip(states)
            .map(|(node, state)| RingNode {
                node,
                state,
                ..RingNode::default()
            })
            .collect();
        let replicas: Vec<ReplicaLink> = (1..=6)
            .map(|node| ReplicaLink {
                node,
                connected: false,
                unacknowledged: 0,
                unsynced: 0,
            })
            .collect();
        let view = ClusterView {
            nodes,
            neighbours: (1..=5).map(NodeId).collect(),
            disconnected: [2, 7].map(NodeId).into(),
            ..ClusterView::default()
        };
        let links = replica_links(&replicas, &view);
        let listed: Vec<u128> = links.iter().map(|link| link.node).collect();
        assert_eq!(listed, [1, 2, 5, 7]);
    }
}
