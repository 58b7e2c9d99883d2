//! Which peers this node stays in close contact with.
//!
//! A *neighbour* is a node that holds, or is about to hold, one of the same slots. Their number
//! does not depend on the size of the cluster.
//!
//! | | neighbour | other peer |
//! |---|---|---|
//! | replication stream, with its pings | yes | no |
//! | digests | every round | every tenth round |
//! | forwarding connections | kept | closed when idle |
//! | a failure is noticed by | pings | SWIM |

use std::collections::BTreeSet;

use ratelimit_core::types::{NodeId, Replicas, Slot};

use super::members::Members;
use crate::consensus::Consensus;

/// With up to this many peers, all are neighbours, because there would be little to save.
const SMALL_CLUSTER_PEERS: usize = 4;

/// A peer that is not a neighbour is sent the digests once in this many rounds.
const ROUNDS_PER_TURN: u64 = 10;

/// This node's neighbours, connected or not. `targets` is indexed by slot, or empty.
pub(in crate::controller) fn find(
    members: &Members,
    consensus: &Consensus,
    targets: &[Replicas],
) -> BTreeSet<NodeId> {
    let mut peers = members.connected().clone();
    peers.extend(members.others());
    if peers.len() <= SMALL_CLUSTER_PEERS {
        return peers;
    }

    let local = members.local_node();
    let mut neighbours = BTreeSet::new();
    for slot in Slot::all() {
        let chosen = consensus.chosen(slot);
        let current = chosen.map_or_default(|config| config.replicas);
        let target = targets.get(slot.index()).copied().unwrap_or_default();
        if current.contains(local) || target.contains(local) {
            neighbours.extend(current.as_slice());
            neighbours.extend(target.as_slice());
        }
    }
    neighbours.remove(&local);
    neighbours
}

/// The connected peers that are sent the digests in this round.
///
/// Neighbours get them in every round, and the other peers take turns. But while any connected peer
/// is suspect, all get them: the cause may be a partition, and only sending on a connection reveals
/// that it is broken.
pub(in crate::controller) fn digest_recipients(
    round: u64,
    neighbours: &BTreeSet<NodeId>,
    connected: &BTreeSet<NodeId>,
    is_suspect: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let mut recipients: Vec<NodeId> = connected.iter().copied().collect();
    if !recipients.iter().copied().any(is_suspect) {
        // Ids are random, so this spreads the peers over the rounds.
        let turn = u128::from(round % ROUNDS_PER_TURN);
        let has_turn = |peer: NodeId| peer.0 % u128::from(ROUNDS_PER_TURN) == turn;
        recipients.retain(|&peer| neighbours.contains(&peer) || has_turn(peer));
    }
    recipients
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_peers_take_turns_unless_one_is_suspect() {
        let connected: BTreeSet<NodeId> = (1..=30).map(NodeId).collect();
        let neighbours = BTreeSet::from([NodeId(7), NodeId(99)]);
        let recipients = |round, suspect| {
            digest_recipients(round, &neighbours, &connected, |peer| peer.0 == suspect)
        };

        assert_eq!(recipients(2, 0), [2, 7, 12, 22].map(NodeId));
        assert_eq!(recipients(13, 0), [3, 7, 13, 23].map(NodeId));
        assert_eq!(recipients(13, 25).len(), 30);
        assert_eq!(recipients(13, 99).len(), 4, "it has disconnected already");
    }
}
