//! What the other members have announced about their copies of the catalog.

use std::collections::BTreeMap;

use ratelimit_core::types::NodeId;
use tokio::sync::watch;

use crate::revision::{PolicySetVersion, Revision};

/// Each of the other members, with the revision that it has announced on its current connection.
#[derive(Debug, Default)]
pub(super) struct PeerRevisions(watch::Sender<BTreeMap<NodeId, Option<Revision>>>);

impl PeerRevisions {
    pub(super) fn set_members(&self, members: impl Iterator<Item = NodeId>) {
        self.0.send_modify(|peers| {
            let with_revision = |node| (node, peers.get(&node).copied().flatten());
            *peers = members.map(with_revision).collect();
        });
    }

    /// Records what a member has announced, or with `None` that it has disconnected.
    pub(super) fn set(&self, peer: NodeId, revision: Option<Revision>) {
        self.0.send_modify(|peers| {
            if let Some(known) = peers.get_mut(&peer) {
                *known = revision;
            }
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// The members that have announced something.
    pub(super) fn connected(&self) -> Vec<NodeId> {
        let peers = self.0.borrow();
        let connected = peers.iter().filter(|(_, announced)| announced.is_some());
        connected.map(|(peer, _)| *peer).collect()
    }

    /// Whether there are other members, and none of them has announced anything.
    pub(super) fn are_all_silent(&self) -> bool {
        let peers = self.0.borrow();
        !peers.is_empty() && peers.values().all(Option::is_none)
    }

    /// The first member whose announcement, or lack of one, `is_match`.
    pub(super) fn find(&self, is_match: impl Fn(Option<Revision>) -> bool) -> Option<NodeId> {
        let peers = self.0.borrow();
        let (peer, _) = peers.iter().find(|(_, announced)| is_match(**announced))?;
        Some(*peer)
    }

    /// Resolves once every connected member enforces this version of the policies, or a later one.
    /// Cancel safe.
    pub(super) async fn wait_for_policies(&self, version: PolicySetVersion) {
        let mut peers = self.0.subscribe();
        let has_version = |revision: &Revision| revision.policies >= version;
        let caught_up = peers.wait_for(|peers| peers.values().flatten().all(has_version));
        // Cannot fail, since `self` holds the sender.
        drop(caught_up.await);
    }
}
