//! The connections between the nodes of a cluster.
//!
//! Each node keeps one control connection to every other node, over which it talks, and listens on
//! those that the others keep to it. When both work, the two are in *session*: only then are frames
//! sent and delivered. When either is lost or made anew, the other is given up too and a new session
//! begins with empty queues on both sides, so that no message outlives the connection that it
//! belongs to (R6). Gossip goes in datagrams, session or not.
//!
//! - [`PeerNetwork`] lives on the control thread's runtime, dials, and hands out [`PeerEvent`]s.
//! - [`PeerListener`] is shared with the workers, whose endpoints take in what the others dial: it says who
//!   is let in, and passes on what they send, by one bounded queue. When that is full, nothing more
//!   is read.
//! - A fetcher ([`bulk`]) opens bulk streams from wherever they are needed.
//! - A [`LinkDialer`] dials the connections that carry commits to replicas, and a [`LinkHandler`] takes
//!   those that others dial; what is said on them is no business of this room.
//! - [`join()`] makes a node without a cluster one of a cluster.
//!
//! Whoever has a node's certificate of the cluster's authority is let in. A node id that is known belongs to
//! the name in its certificate, as the roster says, to the highest boot counter that was seen, and to the
//! address of that start. One that is not known is a new node's, whatever the name: removing a node shuts its
//! id out, and no certificate.

mod admission;
mod arrivals;
mod connector;
mod dial;
mod dial_failures;
mod discovery;
mod event;
pub(crate) mod frame;
mod join;
mod link;
mod listener;
mod local;
mod network;
mod peer_acceptor;
mod rejections;
mod session;
mod snapshot;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use dial::{MAX_REDIAL_BACKOFF, STABLE_CONNECTION_AGE};
pub(crate) use event::PeerEvent;
pub(crate) use join::{JoiningNode, join};
pub(crate) use link::{
    InboundLink, LinkDialer, LinkFuture, LinkHandler, OutboundLink, ViolationReporter,
};
pub(crate) use listener::PeerListener;
pub(crate) use local::{ClusterIdentity, LocalPeer, decode_requests_welcome};
pub(crate) use network::PeerNetwork;
pub(crate) use peer_acceptor::{PeerAcceptor, PeerSession, PeerSessionOutcome, RejectReason};
pub(crate) use snapshot::{ChunkReader, ChunkWriter, SnapshotConnection, SnapshotStreamError};
