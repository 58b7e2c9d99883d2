//! What an admin sees: a key's state, the policies, and how the node is.

use std::sync::atomic::Ordering;

use super::gossip::policies::selector::PolicyFileState;
use super::replication::{AckRejection, AckRejectionCounts, ReplicaLag};
use crate::engine::decide::OnEvicted;
use crate::engine::{Engine, clock};
use crate::policy::Durability;
use crate::protocol::admin::{
    KeyInspection, LimitInspection, NodeState, NodeStatus, PolicySummary, RingNode, StorageHealth,
};
use crate::protocol::client::PolicyKey;
use crate::protocol::error::WireError;
use crate::protocol::replicas::ReplicaLink;
use crate::table::KeyDetails;
use crate::transport::error_chain;

/// Most characters that the status tells of what is wrong with the policy file.
const FILE_ERROR_MAX: usize = 1000;

impl Engine {
    /// The state of one key.
    pub(crate) fn inspect(&self, target: &PolicyKey<'_>) -> Result<KeyInspection, WireError> {
        let policy = self.find_policy(&target.policy)?;
        let mut asked = self.key_query(&policy, target.key, 0)?;
        let seen = loop {
            let now = self.now();
            match self.table.inspect(now, &asked) {
                Ok(seen) => break seen,
                Err(error) => self.recover_change(error, &mut asked, (now, OnEvicted::Load))?,
            }
        };
        let KeyDetails {
            at: now,
            buckets,
            reservations,
            quarantine_ms,
        } = seen;
        let limits = asked
            .limits
            .as_slice()
            .iter()
            .zip(buckets)
            .map(|(limit, buckets)| LimitInspection {
                permits: limit.permits(),
                window_ms: limit.window_ms(),
                bucket_ms: limit.bucket_ms(),
                buckets: buckets
                    .iter()
                    .map(|b| (b.start.as_ms(), b.permits))
                    .collect(),
            });
        Ok(KeyInspection {
            slot: asked.id.slot().number(),
            now_ms: now.as_ms(),
            limits: limits.collect(),
            reservations: reservations
                .iter()
                .map(|open| (open.id.0, open.grant.cost, open.expires_at.ms_since(now)))
                .collect(),
            quarantine_ms: quarantine_ms.max(self.quarantine.remaining_ms(self.now())),
        })
    }

    /// The policies in force, by name.
    pub(crate) fn policy_lines(&self) -> Vec<PolicySummary> {
        let set = self.policies.current();
        let line = |active: &std::sync::Arc<crate::engine::policies::ActivePolicy>| {
            let policy = &active.policy;
            let overrides = policy.exact.len().saturating_add(policy.prefixes.len());
            PolicySummary {
                name: active.name.clone(),
                limits: policy
                    .limits
                    .as_slice()
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                on_failure: policy.on_failure.as_str().to_owned(),
                durability: policy.durability.as_str().to_owned(),
                shadow: policy.shadow,
                overrides: u32::try_from(overrides).unwrap_or(u32::MAX),
                inline: active.is_inline,
            }
        };
        set.all().map(line).collect()
    }

    /// How the node is.
    pub(crate) fn status(&self) -> NodeStatus {
        let table = self.table.counters();
        let set = self.policies.current();
        let of = |durability| {
            let of = set.all().filter(|p| p.policy.durability == durability);
            of.count() as u64
        };
        let load = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        let cluster = self.cluster.get();
        let forwarded = cluster.map(|cluster| cluster.forwarder.counts());
        let forwarded = forwarded.unwrap_or_default();
        let file = cluster.map(|cluster| cluster.policy_file_state());
        let view = cluster.map(|cluster| cluster.view()).unwrap_or_default();
        let uptime = clock::mono_now().since(self.info.started).as_millis();
        NodeStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: self.info.node.to_string(),
            boot_counter: self.info.boot_counter,
            uptime_ms: u64::try_from(uptime).unwrap_or(u64::MAX),
            keys: table.keys,
            keys_max: self.table.capacity().max_keys,
            table_bytes: table.bytes,
            table_bytes_max: self.table.capacity().max_bytes,
            resident_bytes: clock::resident_bytes(),
            checks: table.grants.saturating_add(table.denials),
            grants: table.grants,
            denials: table.denials,
            degraded: load(&self.counters.degraded),
            errors: load(&self.counters.errors),
            overloaded: load(&self.counters.overloaded),
            evictions: table.evictions,
            commits: self.committer.commits(),
            committed: self.committer.committed(),
            synced: self.committer.synced(),
            quarantined_keys: self
                .table
                .quarantined_count(self.now(), self.quarantine.longest_ms()),
            quarantine_ms: self.quarantine.remaining_ms(self.now()),
            storage: self.storage(),
            data_dir: self.info.data_dir.clone(),
            connections: load(&self.counters.connections),
            policies: set.all().len() as u64,
            policies_max: set.max_policies() as u64,
            durability: [
                of(Durability::None),
                of(Durability::Process),
                of(Durability::Fsync),
            ],
            policy_file_differs: file == Some(PolicyFileState::Differs),
            not_owner: forwarded.not_owner,
            handoff_timeouts: forwarded.owner_wait_timeouts,
            peers_refused: view.rejected_messages,
            policy_file_error: match file {
                Some(PolicyFileState::Invalid(why)) => why.chars().take(FILE_ERROR_MAX).collect(),
                Some(PolicyFileState::Same | PolicyFileState::Differs) | None => String::new(),
            },
            freezes: view.freezes.0,
            longest_freeze_ms: u64::try_from(view.freezes.1.as_millis()).unwrap_or(u64::MAX),
            evicted_from_cluster: view.eviction_reason.clone().unwrap_or_default(),
            replica_links: replica_links(&self.replication.replica_lags(), &view.nodes),
            without_majority: self.replication.slots_without_quorum(),
            acknowledgements_refused: self.acknowledgements_refused(),
            disk_is_slow: !self.fail_stop.is_tripped() && self.committer.disk_is_slow(),
        }
    }

    /// `ok`, or why nothing is granted.
    fn storage(&self) -> StorageHealth {
        match self.fail_stop.cause() {
            Some(cause) => StorageHealth::Failed(error_chain(cause)),
            None if self.committer.disk_blocks_grants() => {
                StorageHealth::Failed("the disk hangs".to_owned())
            }
            None => StorageHealth::Ok,
        }
    }

    fn acknowledgements_refused(&self) -> Vec<(String, u64)> {
        let refusals = self.replication.rejections();
        let counts = AckRejectionCounts::ALL
            .iter()
            .map(|it| (*it, refusals.count(*it)));
        let some = counts.filter(|(_, count)| *count > 0);
        some.map(|(why, count)| (reason(why).to_owned(), count))
            .collect()
    }
}

/// The links to peers, without those that have gone from the cluster for good: they stay down.
fn replica_links(peers: &[ReplicaLag], nodes: &[RingNode]) -> Vec<ReplicaLink> {
    let count = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
    let has_gone = |peer: &ReplicaLag| {
        let node = nodes.iter().find(|it| it.node == peer.node.0);
        node.is_some_and(|it| [NodeState::Left, NodeState::Removed].contains(&it.state))
    };
    let links = peers.iter().filter(|peer| !has_gone(peer));
    let links = links.map(|peer| ReplicaLink {
        node: peer.node.0,
        linked: peer.connected,
        unacked: count(peer.unacked),
        unsynced: count(peer.unsynced),
    });
    links.collect()
}

/// Why what a replica said was refused.
const fn reason(refusal: AckRejection) -> &'static str {
    match refusal {
        AckRejection::StaleStream => "of an earlier link",
        AckRejection::NeverSent => "of what was never sent",
        AckRejection::Regressed => "taken back",
        AckRejection::NotApplied => "synced before it was applied",
        AckRejection::NotServed => "of slots not served here",
        AckRejection::WrongEpoch => "of another epoch",
        AckRejection::InvalidPosition => "of a position that cannot be",
        AckRejection::NotSubscribed => "of slots that are not sent there",
        AckRejection::TooManyLearners => "too many learners",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    #[test]
    fn links_to_nodes_that_have_gone_for_good_are_not_told() {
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
        let peers: Vec<ReplicaLag> = (1..=5)
            .map(|node| ReplicaLag {
                node: NodeId(node),
                connected: false,
                unacked: 0,
                unsynced: 0,
            })
            .collect();
        let links = replica_links(&peers, &nodes);
        let told: Vec<u128> = links.iter().map(|it| it.node).collect();
        assert_eq!(told, [1, 2, 5]);
    }
}
