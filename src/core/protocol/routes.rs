//! The routing table that nodes publish to clients.
//!
//! A client long-polls for it with [`super::client::RequestBody::ReplicaRoutes`], passing the tag
//! of the routes that it has. The node responds as soon as its own routes differ, or with the
//! unchanged routes shortly before the request's deadline.
//!
//! Slots are run-length encoded, since neighbouring ones often have the same replicas. Each replica
//! set is listed once, since there are far fewer sets than slots.

use serde::{Deserialize, Serialize};

use crate::encoding::bounded;
use crate::encoding::extensible::extensible;
use crate::policy::address::Ipv6Prefix;
use crate::types::{MAX_ADVERTISED_REPLICAS, SLOT_COUNT};

const MAX_NODES: usize = 1024;

/// There is at most one run and one set per slot.
const MAX_RUNS: usize = SLOT_COUNT as usize;

/// The owner and replicas of every slot, as known to one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ReplicaRoutes {
    /// A hash of the other fields. Nodes with the same routes produce the same tag.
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
    /// failover order. `None` pads a short set, or marks an unknown owner.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_RUNS>")]
    pub sets: Vec<[Option<u16>; MAX_ADVERTISED_REPLICAS]>,
    /// Covers all slots, in order.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_RUNS>")]
    pub runs: Vec<SlotRun>,
}
extensible!(ReplicaRoutes);

/// Consecutive slots that have the same replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRun {
    /// The number of slots.
    pub slots: u16,
    /// Their index into [`ReplicaRoutes::sets`].
    pub set: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RouteNode {
    pub node: u128,
    /// The node's advertised address, as `host:port`.
    pub address: String,
}
extensible!(RouteNode);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::frame::{decode, encode};

    #[test]
    fn more_sets_or_runs_than_slots_are_rejected() {
        let set = [Some(1023); MAX_ADVERTISED_REPLICAS];
        let run = SlotRun {
            slots: 1,
            set: 4095,
        };
        for (sets, runs) in [(0, 0), (1, 0), (0, 1)] {
            let routes = ReplicaRoutes {
                sets: vec![set; MAX_RUNS + sets],
                runs: vec![run; MAX_RUNS + runs],
                ..ReplicaRoutes::default()
            };
            let mut frame = Vec::new();
            encode(&routes, &mut frame).expect("one set per slot fits a frame");
            let decoded = decode::<ReplicaRoutes>(&frame[4..]);
            assert_eq!(decoded.is_ok(), sets + runs == 0);
        }
    }
}
