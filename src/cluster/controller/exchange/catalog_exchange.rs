//! Runs the catalog's background work. Each node announces the revision of its copy, and a node
//! that hears of a newer one fetches it. Each node also sends its peers its credential marks.

use std::sync::Arc;

use ratelimit_core::protocol::snapshot::{SnapshotChunk, SnapshotRejection};
use ratelimit_core::types::NodeId;
use ratelimit_engine::clock;
use tokio::task::JoinSet;

use super::fetch_backoff::FetchBackoff;
use crate::catalog::CatalogService;
use crate::peer::ChunkWriter;
use crate::peer::frame::PeerFrame;
use crate::revision::Revision;

/// Limit on the requests from peers that are answered at once.
const MAX_REQUESTS: usize = 64;

/// The tasks in progress.
#[derive(Debug)]
pub(in crate::controller) struct CatalogExchange {
    catalog: Arc<CatalogService>,
    backoff: FetchBackoff,
    fetches: JoinSet<()>,
    requests: JoinSet<()>,
    mark_sends: JoinSet<()>,
    /// Has at most one task.
    reconciliation: JoinSet<()>,
}

impl CatalogExchange {
    pub(in crate::controller) fn new(catalog: Arc<CatalogService>) -> Self {
        Self {
            catalog,
            backoff: FetchBackoff::default(),
            fetches: JoinSet::new(),
            requests: JoinSet::new(),
            mark_sends: JoinSet::new(),
            reconciliation: JoinSet::new(),
        }
    }

    /// The frame that tells peers which copy this node has.
    pub(in crate::controller) fn announcement(&self) -> PeerFrame {
        let current = self.catalog.current();
        PeerFrame::Catalog {
            revision: current.revision(),
            policy_hash: current.policy_hash(),
        }
    }

    /// Starts to fetch the copy that `peer` has announced, if it is newer.
    pub(in crate::controller) fn on_announcement(&mut self, peer: NodeId, revision: Revision) {
        self.catalog.set_peer_revision(peer, Some(revision));
        self.send_marks(peer);
        let is_newer = revision.is_newer_than(self.catalog.current().revision());
        if !is_newer || !self.backoff.try_fetch(revision, clock::mono_now()) {
            return;
        }

        let catalog = Arc::clone(&self.catalog);
        self.fetches.spawn(async move {
            if let Err(error) = catalog.fetch(peer).await {
                tracing::warn!(
                    %peer,
                    %error,
                    "failed to fetch the cluster's policies; a new node takes no slots until it \
                     has them. If they exceed 1 MiB, apply a smaller set"
                );
            }
        });
    }

    pub(in crate::controller) fn on_request(&mut self, request: Vec<u8>, writer: ChunkWriter) {
        let catalog = Arc::clone(&self.catalog);
        let is_busy = self.requests.len() >= MAX_REQUESTS;
        self.requests.spawn(async move {
            let sent = if is_busy {
                writer
                    .finish(&SnapshotChunk::Rejected(SnapshotRejection::Busy))
                    .await
            } else {
                let response = catalog.answer(&request).await;
                writer.finish(&SnapshotChunk::Catalog(&response)).await
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "failed to answer a request about the catalog");
            }
        });
    }

    /// Starts [`CatalogService::reconcile`], unless it is running, and sends the marks that are due.
    pub(in crate::controller) fn reconcile(&mut self) {
        for peer in self.catalog.connected_peers() {
            self.send_marks(peer);
        }
        if self.reconciliation.is_empty() {
            let catalog = Arc::clone(&self.catalog);
            self.reconciliation
                .spawn(async move { catalog.reconcile().await });
        }
    }

    fn send_marks(&mut self, peer: NodeId) {
        if let Some(marks) = self.catalog.take_due_marks(peer) {
            let catalog = Arc::clone(&self.catalog);
            self.mark_sends
                .spawn(async move { catalog.send_marks(peer, &marks).await });
        }
    }

    /// Frees the tasks that have ended.
    pub(in crate::controller) fn reap_tasks(&mut self) {
        for tasks in [
            &mut self.fetches,
            &mut self.requests,
            &mut self.mark_sends,
            &mut self.reconciliation,
        ] {
            while tasks.try_join_next().is_some() {}
        }
    }
}
