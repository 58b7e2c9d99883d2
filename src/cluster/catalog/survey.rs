//! Asks every member, including those that are joining meanwhile.
//!
//! Each node names the peers that it has admitted before its reply, and those are asked too. So a
//! node that is not asked has been admitted only by nodes that had replied already.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use ratelimit_core::types::NodeId;

/// The ids and addresses of all nodes that a node may have admitted before its reply.
pub(super) type Peers = Vec<(NodeId, String)>;

/// The replies of all nodes to one request.
#[derive(Debug)]
pub(super) struct Survey<T> {
    /// `None` for a node that has not replied.
    pub(super) replies: BTreeMap<NodeId, Option<T>>,
    pub(super) addresses: BTreeMap<NodeId, String>,
}

impl<T> Survey<T> {
    /// Asks `first`, then the nodes that it names, then those that they name, and so on.
    pub(super) async fn run<F: Future<Output = Option<(T, Peers)>>>(
        first: NodeId,
        ask: impl Fn(NodeId) -> F,
    ) -> Self {
        let mut round = Self {
            replies: BTreeMap::new(),
            addresses: BTreeMap::new(),
        };
        let mut pending = vec![first];
        while !pending.is_empty() {
            let replies = join_all(pending.iter().copied().map(&ask)).await;
            for (node, reply) in pending.into_iter().zip(replies) {
                let (reply, peers) = reply.unzip();
                round.replies.insert(node, reply);
                round.addresses.extend(peers.into_iter().flatten());
            }

            let named = round.addresses.keys().copied();
            pending = named
                .filter(|node| !round.replies.contains_key(node))
                .collect();
        }
        round
    }

    /// Returns `None` unless every node has replied.
    pub(super) fn into_complete(self) -> Option<BTreeMap<NodeId, T>> {
        let replies = self.replies.into_iter();
        replies.map(|(node, reply)| Some((node, reply?))).collect()
    }
}
