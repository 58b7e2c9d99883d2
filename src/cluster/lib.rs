//! Everything that turns single-node engines into one cluster.
//!
//! Keys hash to 4,096 slots. Each slot has one *owner*, which decides its checks, and with three
//! replicas two more nodes that hold its counts.
//!
//! | module | responsibility | I/O |
//! |---|---|---|
//! | [`proxy`] | forwards a check to the owner of its slot | yes |
//! | [`admin`] | admin requests and node status | yes |
//! | [`audit`] | logs who has changed what | yes |
//! | [`init`] | creates a cluster from nodes that wait for one | yes |
//! | [`activity`] | the last 15 minutes of this node's traffic | no |
//! | [`vitals`] | measures this node's CPU, disk and packet loss | no |
//! | [`controller`] | one thread that drives the state machines below and executes their effects | yes |
//! | [`catalog`] | the cluster's policies and settings, changed by compare-and-set | yes |
//! | [`escrow`] | the surveys and reports that let a replica answer from memory | yes |
//! | [`transfer`] | slot snapshots, for nodes that catch up | yes |
//! | [`replication`] | ships commits to replicas and tracks quorums | streams only |
//! | [`peer`] | authenticated connections between nodes | yes |
//! | [`consensus`] | per-slot Paxos: chooses each slot's owner and replicas | no |
//! | [`gossip`] | SWIM membership and the roster | no |
//!
//! # How a slot moves
//!
//! 1. [`gossip`] maintains the roster, from which the controller computes each slot's *target*
//!    replicas from the ring and copysets. Both are advisory: only consensus changes an owner.
//! 2. The target owner becomes a *learner*: it installs a snapshot ([`transfer`]) and follows the
//!    commits of the old owner, which keeps serving. With three replicas, the owner then adds it to
//!    the replica set.
//! 3. [`consensus`] on the target owner sends `Prepare`. Each acceptor freezes the slot, syncs its
//!    promise, and replies.
//! 4. The proposer applies the last commits, or failing that fetches the newest state that a quorum
//!    reported. It installs that state and sends `Accept`.
//! 5. Once a quorum has accepted, the configuration is chosen and consensus emits `Serve`. That
//!    effect is the only way for a cluster node to start granting in a slot.
//!
//! A failover runs steps 3 to 5 from a replica, after a pre-vote has confirmed that a quorum has
//! lost contact with the owner.
//!
//! This crate is internal to the workspace, and its interface is not stable.
#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    unnameable_types,
    reason = "only other crates of the workspace use these items"
)]

pub mod activity;
pub mod admin;
pub mod audit;
pub mod catalog;
pub mod consensus;
pub mod controller;
mod escrow;
pub mod gossip;
pub mod init;
mod options;
pub mod peer;
pub mod proxy;
pub(crate) mod replication;
mod revision;
mod start_error;
#[cfg(test)]
mod test_util;
pub(crate) mod transfer;
pub mod upload;
pub(crate) mod vitals;

use std::sync::Arc;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::types::{Epoch, NodeId};
use ratelimit_engine::{
    ClusterHooks, Engine, EngineError, EngineOptions, OpenedStore, StoredSlotState,
};

use self::consensus::AcceptorState;
use self::replication::Replicator;
pub use self::start_error::StartError;

/// Opens the engine of a cluster node, together with the replicator that ships its commits.
pub fn open_engine(
    store: OpenedStore,
    options: &EngineOptions,
    policies: &PolicySet,
) -> Result<(Arc<Engine>, Arc<Replicator>), EngineError> {
    let hooks = ClusterHooks {
        new_quorum: Replicator::new,
        decode_slot_state,
    };
    Engine::open_in_cluster(store, options, policies, &hooks)
}

/// Extracts what the engine's recovery needs from a stored acceptor state.
pub(crate) fn decode_slot_state(
    bytes: &[u8],
    node: NodeId,
    epoch: Epoch,
) -> Option<StoredSlotState> {
    let state = AcceptorState::decode(bytes).ok()?;
    Some(StoredSlotState {
        is_replicated: state.is_replicated(node, epoch),
        has_data: state.has_data(),
        is_complete: state.is_complete(),
    })
}
