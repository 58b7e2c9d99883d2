//! Everything that involves more than one node.

pub(crate) mod admin;
pub(crate) mod consensus;
pub(crate) mod controller;
pub(crate) mod gossip;
pub(crate) mod peer;
pub(crate) mod proxy;
pub(crate) mod replication;
pub(crate) mod transfer;

use std::sync::Arc;

use self::consensus::state::AcceptorState;
use self::replication::replicator::Replicator;
use crate::engine::{ClusterHooks, Engine, EngineError, EngineOptions, StoredSlotState};
use crate::policy::PolicySet;
use crate::types::{Epoch, NodeId};

/// Opens the engine of a cluster node, together with the replicator that ships its commits.
pub(crate) fn open_engine(
    options: &EngineOptions,
    policies: &PolicySet,
) -> Result<(Arc<Engine>, Arc<Replicator>), EngineError> {
    let hooks = ClusterHooks {
        new_quorum: Replicator::new,
        decode_slot_state,
    };
    Engine::open_in_cluster(options, policies, &hooks)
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
