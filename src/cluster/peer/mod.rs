//! Connections between the nodes of a cluster.
//!
//! Each node dials one control connection to every peer, and sends only on that one. The two
//! control
//! connections of a pair form a *session*, and frames are delivered only within a session. If
//! either
//! connection is lost or replaced, the other is closed too, and the next session starts with empty
//! queues. So no message outlives its connection (consensus rule R6). SWIM packets travel as
//! datagrams and need no session.
//!
//! - [`PeerNetwork`] runs on the controller's runtime. It dials peers and yields [`PeerEvent`]s.
//! - [`PeerListener`] runs on the workers. It verifies inbound connections and forwards their
//!   frames
//!   through one bounded queue, which applies backpressure to all peers.
//! - [`snapshot`] transfers use separate connections, so that they never delay control frames.
//! - [`LinkDialer`] and [`LinkHandler`] establish the connections for replication.
//! - [`join()`] joins a new node to a cluster.
//!
//! Any holder of a node certificate from the cluster's CA is admitted. A known node id is bound to
//! its certificate name, its highest boot counter and the address of that incarnation. An unknown
//! id
//! is a new node, whatever its certificate: removing a node bans its id, not its certificate.

mod admission;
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
#[cfg(test)]
pub(crate) use peer_acceptor::{ForwardingPeer, PeerSession};
pub(crate) use peer_acceptor::{PeerAcceptor, PeerSessionOutcome, RejectReason};
pub(crate) use snapshot::{ChunkReader, ChunkWriter, SnapshotClient, SnapshotStreamError};
