//! The routing table that nodes publish to clients.
//!
//! A client long-polls for it with [`super::client::RequestBody::ReplicaRoutes`], passing the tag
//! of the routes that it has. The node responds as soon as its own routes differ, or with the
//! unchanged routes shortly before the request's deadline.
//!
//! Slots are run-length encoded, since neighbouring ones often have the same replicas. Each replica
//! set is listed once, since there are far fewer sets than slots.

use serde::{Deserialize, Serialize};

use super::bounded;
use crate::policy::address::Ipv6Prefix;
use crate::types::{MAX_ADVERTISED_REPLICAS, SLOT_COUNT};

const MAX_NODES: usize = 1024;

/// There is at most one run and one set per slot.
const MAX_RUNS: usize = SLOT_COUNT as usize;

/// The owner and replicas of every slot, as known to one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRoutes {
    /// A non-zero hash of the other fields. Nodes with the same routes produce the same tag.
    pub tag: u64,
    /// The hash of the active policy set. A client's cached denials are valid only while it is
    /// unchanged.
    pub policies: u64,
    /// That policy set's grouping of addresses, which a client applies before it hashes a key.
    pub ipv6_prefix: Ipv6Prefix,
    /// The nodes that hold slots, and others that can forward requests.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_NODES>")]
    pub nodes: Vec<RouteNode>,
    /// The distinct replica sets, as indices into `nodes`: the owner, then the other replicas in
    /// failover order. [`NO_INDEX`] pads a short set, or marks an unknown owner.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_RUNS>")]
    pub sets: Vec<[u16; MAX_ADVERTISED_REPLICAS]>,
    /// `(slot count, index into sets)`, covering all slots in order.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_RUNS>")]
    pub runs: Vec<(u16, u16)>,
}

/// The absence of an index into `nodes` or `sets`.
pub const NO_INDEX: u16 = u16::MAX;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteNode {
    pub node: u128,
    /// The node's advertised address, as `host:port`.
    pub address: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::frame::{MAX_FRAME_BYTES, decode, encode};

    #[test]
    fn more_sets_or_runs_than_slots_are_rejected() {
        let largest = ReplicaRoutes {
            sets: vec![[1, 2, 3]; MAX_RUNS],
            runs: vec![(1, 9); MAX_RUNS],
            ..ReplicaRoutes::default()
        };
        for (sets, runs) in [(0, 0), (1, 0), (0, 1)] {
            let mut routes = largest.clone();
            routes
                .sets
                .resize(MAX_RUNS + sets, [0; MAX_ADVERTISED_REPLICAS]);
            routes.runs.resize(MAX_RUNS + runs, (0, 0));
            let mut frame = Vec::new();
            encode(&routes, &mut frame).unwrap();
            assert!(
                frame.len() < MAX_FRAME_BYTES / 2,
                "one set per slot must fit easily"
            );
            let decoded = decode::<ReplicaRoutes>(&frame[4..]);
            assert_eq!(decoded.is_ok(), sets + runs == 0);
        }
    }
}
