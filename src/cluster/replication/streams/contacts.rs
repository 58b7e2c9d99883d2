//! [`Contacts`]: what the pings prove about a node's membership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::types::{MonoTime, NodeId};
use ratelimit_engine::clock;

/// A node does not echo the pings of one that it knows to be removed. So an echo proves that the peer
/// did not know of a removal when the ping was sent, and answers from memory rely on that.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    /// By peer, when the latest ping that it has echoed was sent.
    sent_at: Mutex<BTreeMap<NodeId, MonoTime>>,
    removed: Mutex<BTreeSet<NodeId>>,
}

impl Contacts {
    /// The echo's own time would not do: it may have waited in the socket of a frozen process.
    pub(super) fn on_echo(&self, peer: NodeId, ping_sent_at: MonoTime) {
        self.sent_at.lock().insert(peer, ping_sent_at);
    }

    /// The peers that have echoed a ping which is at most `max_age` old. Forgets the others.
    pub(crate) fn recent(&self, max_age: Duration) -> BTreeSet<NodeId> {
        let mut sent_at = self.sent_at.lock();
        let now = clock::mono_now();
        sent_at.retain(|_, at| now.since(*at) <= max_age);
        sent_at.keys().copied().collect()
    }

    pub(crate) fn set_removed(&self, nodes: BTreeSet<NodeId>) {
        *self.removed.lock() = nodes;
    }

    pub(super) fn may_echo(&self, peer: NodeId) -> bool {
        !self.removed.lock().contains(&peer)
    }
}
