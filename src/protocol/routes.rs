//! Which nodes own and hold which slots, as clients learn it.
//!
//! A client asks with [`super::client::RequestBody::ReplicaRoutes`] on one of its streams and names
//! the routes that it has; the node answers at once if it has others, else when it gets others or the
//! request's deadline comes near (then with what the client has). So one request that is always open
//! is a push. Slots are given in runs, since neighbouring ones are often held by the same nodes, and
//! each set of nodes once, since there are far fewer sets than slots.

use serde::{Deserialize, Serialize};

use super::bounded;
use crate::types::{MAX_ADVERTISED_REPLICAS, SLOT_COUNT};

const MAX_NODES: usize = 1024;

/// Most runs and sets: one a slot.
const MAX_RUNS: usize = SLOT_COUNT as usize;

/// Owners of all slots and who would take them over, as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaRoutes {
    /// A hash of all that follows and of the policy set; never 0. Two nodes that know the same give
    /// the same.
    pub(crate) tag: u64,
    /// A hash of the policy set in force, which denials that a client keeps are tied to.
    pub(crate) policies: u64,
    /// The nodes that hold slots, and those that could be asked instead.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_NODES>")]
    pub(crate) nodes: Vec<RouteNode>,
    /// The sets of nodes that hold slots, each once, by their places in `nodes`: the owner, then the
    /// others by the rank in which they would take over; [`NO_INDEX`] where there are fewer, or the
    /// owner is not known.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_RUNS>")]
    pub(crate) sets: Vec<[u16; MAX_ADVERTISED_REPLICAS]>,
    /// Runs of slots, from slot 0 to the last: how many, and the place of their set in `sets`.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_RUNS>")]
    pub(crate) runs: Vec<(u16, u16)>,
}

/// Stands for none where the place of a node, or of a set of them, is expected.
pub(crate) const NO_INDEX: u16 = u16::MAX;

/// A node, and where clients reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteNode {
    /// Its id.
    pub(crate) node: u128,
    /// Its advertised address, `host:port`.
    pub(crate) address: String,
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;
    use crate::protocol::client::{RequestBody, Response, ResponseBody};
    use crate::protocol::frame::{MAX_FRAME_BYTES, decode, encode};
    use crate::protocol::golden::{hex, pinned};

    #[test]
    fn routes_keep_their_bytes() {
        let mut frame = Vec::new();
        encode(&RequestBody::ReplicaRoutes { known: 300 }, &mut frame).unwrap();
        assert_eq!(hex(&frame), "0300000007ac02");
        let node = |node| RouteNode {
            node,
            address: format!("n{node}:1"),
        };
        let routes = ReplicaRoutes {
            tag: 300,
            policies: 7,
            nodes: vec![node(1), node(2)],
            sets: vec![[0, 1, NO_INDEX], [0, NO_INDEX, NO_INDEX], [1, 0, NO_INDEX]],
            runs: vec![(1000, 0), (2000, 1), (1096, 2)],
        };
        let body = ResponseBody::ReplicaRoutes(Box::new(routes));
        pinned(
            &Response { id: 200, body },
            "2f000000c80105ac02070201046e313a3102046e323a31030001ffff0300ffff03ffff030100ffff0303e80700d00f01c80802",
        );
    }

    #[test]
    fn more_sets_or_runs_than_slots_are_refused() {
        let fitting = ReplicaRoutes {
            sets: vec![[1, 2, 3]; MAX_RUNS],
            runs: vec![(1, 9); MAX_RUNS],
            ..ReplicaRoutes::default()
        };
        for (sets, runs) in [(0, 0), (1, 0), (0, 1)] {
            let mut routes = fitting.clone();
            routes
                .sets
                .resize(MAX_RUNS + sets, [0; MAX_ADVERTISED_REPLICAS]);
            routes.runs.resize(MAX_RUNS + runs, (0, 0));
            let mut frame = Vec::new();
            encode(&routes, &mut frame).unwrap();
            assert!(frame.len() < MAX_FRAME_BYTES / 2, "one set a slot");
            let read = decode::<ReplicaRoutes>(&frame[4..]);
            assert_eq!(read.is_ok(), sets + runs == 0);
        }
    }
}
