//! Builds a node's status in one piece, so that a forgotten field does not compile.

use std::collections::BTreeMap;

use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::admin::{
    CredentialStatus, DurabilityCounts, NodeNotices, NodeStatus, PolicyFileState, RecentChecks,
    StorageHealth,
};
use ratelimit_core::protocol::replicas::ReplicaLink;
use ratelimit_core::protocol::vitals::NodeVitals;
use ratelimit_core::telemetry::error_chain;

use crate::clock;
use crate::engine::Engine;
use crate::state::state_store::StateStore;

/// The fields of a [`NodeStatus`] that only the layers above the engine know.
#[derive(Debug)]
#[cfg_attr(any(test, feature = "test-util"), derive(Default))]
pub struct ClusterFields {
    pub connections: u64,
    pub credentials: CredentialStatus,
    pub policy_file: PolicyFileState,
    pub followed_file_differs_ms: Option<u64>,
    pub not_owner: u64,
    pub hand_off_timeouts: u64,
    pub recent_checks: RecentChecks,
    pub peers_refused: u64,
    pub freezes: u64,
    pub longest_freeze_ms: u64,
    pub removed_from_cluster: Option<String>,
    pub replacement_blocked: Option<String>,
    pub replica_links: Vec<ReplicaLink>,
    pub without_quorum: u64,
    pub acknowledgements_refused: BTreeMap<String, u64>,
    pub vitals: NodeVitals,
}

/// Builds the status of the node that `engine` belongs to. Visits every policy.
pub fn node_status(engine: &Engine, cluster: ClusterFields) -> NodeStatus {
    let info = engine.info();
    let states = engine.states();
    let policies = engine.policies().current();
    let quarantine = engine.quarantine();
    let counters = engine.counters();
    let table = states.table();
    let committer = states.committer();
    let now = states.now();
    let table_counters = table.counters();
    let grants = table_counters.grants + counters.unlimited() + engine.escrow().grants();
    let denials = table_counters.denials + counters.blocked();
    let policies_with = |durability| {
        let all = policies.all();
        let levels = all.map(|active| active.policy.durability_for(&active.policy.limits));
        levels.filter(|&level| level == durability).count() as u64
    };
    let uptime = clock::mono_now().since(info.started);
    let mut exposed = engine.resolver().credential_marks().exposed.clone();
    exposed.retain(|name| policies.named(name).is_ok_and(|it| it.is_secret_by_default));
    NodeStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node: info.node.to_string(),
        cluster_version: engine.versions().active(),
        promised_version: engine.versions().promised(),
        supported_version: engine.versions().supported(),
        boot_counter: info.boot_counter,
        uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
        keys: table_counters.keys,
        keys_max: table.evictor().capacity().max_keys,
        table_bytes: table_counters.bytes,
        table_bytes_max: table.evictor().capacity().max_bytes,
        resident_bytes: resident_bytes(),
        checks: grants + denials,
        grants,
        denials,
        degraded: counters.degraded(),
        errors: counters.errors(),
        overloaded: counters.overloaded(),
        evictions: table_counters.evictions,
        commits: committer.commits(),
        committed: committer.committed(),
        synced: committer.synced(),
        quarantined_keys: table
            .quarantines()
            .count(now, quarantine.longest_window_ms()),
        quarantine_ms: quarantine.all_slots_left_ms(now),
        storage: storage_health(states),
        data_dir: info.data_dir.clone(),
        policies: policies.all().len() as u64,
        policies_max: policies.max_policies() as u64,
        durability: DurabilityCounts {
            none: policies_with(Durability::None),
            process: policies_with(Durability::Process),
            fsync: policies_with(Durability::Fsync),
        },
        disk_is_slow: !states.fail_stop().is_tripped() && committer.disk_is_slow(),
        disk_space: engine.disk_space().latest(),
        clock: engine.wall_clock().health(),
        lost_slots: table.quarantines().lost_slots(),
        quarantined_slots: table
            .quarantines()
            .served_slots(now, quarantine.longest_window_ms()),
        connections: cluster.connections,
        policy_file: cluster.policy_file,
        not_owner: cluster.not_owner,
        hand_off_timeouts: cluster.hand_off_timeouts,
        recent_checks: cluster.recent_checks,
        credentials: cluster.credentials,
        peers_refused: cluster.peers_refused,
        freezes: cluster.freezes,
        longest_freeze_ms: cluster.longest_freeze_ms,
        removed_from_cluster: cluster.removed_from_cluster,
        replacement_blocked: cluster.replacement_blocked,
        replica_links: cluster.replica_links,
        without_quorum: cluster.without_quorum,
        acknowledgements_refused: cluster.acknowledgements_refused,
        followed_file_differs_ms: cluster.followed_file_differs_ms,
        vitals: cluster.vitals,
        notices: NodeNotices {
            power_loss_quarantine_ms: quarantine.power_loss_left_ms(
                policies.all().map(|active| (active.hash, &active.policy)),
                policies.allows_inline(),
                now,
            ),
            exposed_policies: exposed.into_iter().collect(),
            tolerance_obstacles: engine.escrow().obstacles(&policies),
        },
    }
}

fn storage_health(states: &StateStore) -> StorageHealth {
    match states.fail_stop().cause() {
        Some(cause) => StorageHealth::Failed(error_chain(cause)),
        None if states.committer().disk_blocks_grants() => {
            StorageHealth::Failed("the disk is not responding".to_owned())
        }
        None => StorageHealth::Ok,
    }
}

/// Resident memory of this process, or 0 if it cannot be read.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    // The second field is the number of resident pages.
    let pages: u64 = statm
        .split_ascii_whitespace()
        .nth(1)
        .and_then(|pages| pages.parse().ok())
        .unwrap_or(0);
    pages * rustix::param::page_size() as u64
}

#[cfg(any(test, feature = "test-util"))]
impl Engine {
    /// The status of a node that has nothing but this engine.
    pub fn status(&self) -> NodeStatus {
        node_status(self, ClusterFields::default())
    }
}
