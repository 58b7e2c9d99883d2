//! Spreads the active policy set. Each node announces its set's version and hash, and a node that
//! hears of a newer set fetches it.

use std::sync::Arc;

use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::NodeId;
use ratelimit_engine::{Engine, clock};
use tokio::task::JoinSet;

use super::handle::ClusterHandle;
use crate::gossip::policies::fetch_backoff::FetchBackoff;
use crate::peer::PeerNetwork;
use crate::peer::frame::PeerFrame;
use crate::transfer::fetch_policies;

/// The fetches in progress. Must be used inside a `LocalSet`.
#[derive(Debug)]
pub(super) struct PolicyExchange {
    engine: Arc<Engine>,
    handle: Arc<ClusterHandle>,
    backoff: FetchBackoff,
    fetches: JoinSet<()>,
}

impl PolicyExchange {
    pub(super) fn new(engine: Arc<Engine>, handle: Arc<ClusterHandle>) -> Self {
        Self {
            engine,
            handle,
            backoff: FetchBackoff::default(),
            fetches: JoinSet::new(),
        }
    }

    /// The frame that tells peers which set is active here.
    pub(super) fn announcement(&self) -> PeerFrame {
        let active = self.handle.active_policies();
        PeerFrame::Policies {
            version: active.version,
            hash: active.hash,
        }
    }

    /// Starts to fetch the set that `peer` has announced, if it would replace the active one.
    pub(super) fn on_announcement(
        &mut self,
        peer: NodeId,
        version: u64,
        hash: u64,
        network: &PeerNetwork,
    ) {
        let is_newer = self.handle.should_fetch_policies(version, hash);
        if is_newer && self.backoff.try_fetch((version, hash), clock::mono_now()) {
            self.spawn_fetch(peer, network);
        }
    }

    /// Frees the tasks of the fetches that have ended.
    pub(super) fn reap_fetches(&mut self) {
        while self.fetches.try_join_next().is_some() {}
    }

    fn spawn_fetch(&mut self, peer: NodeId, network: &PeerNetwork) {
        let client = network.snapshot_client();
        let handle = Arc::clone(&self.handle);
        let engine = Arc::clone(&self.engine);
        self.fetches.spawn_local(async move {
            match fetch_policies(&client, peer).await {
                Ok(set) => handle.update_policies(&engine, |policies| policies.on_received(set, peer)),
                Err(error) => tracing::warn!(
                    %peer,
                    error = error_chain(&error),
                    "failed to fetch the cluster's policies; a new node takes no slots until it has them. \
                     If they exceed 1 MiB, run `ratelimitctl policy apply` with a smaller set on another node"
                ),
            }
        });
    }
}
