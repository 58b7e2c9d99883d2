//! Connections between the nodes of a cluster.
//!
//! Every kind of traffic has connections of its own, so that none can delay a control frame:
//!
//! | traffic | connections | dialled on |
//! |---|---|---|
//! | control frames and SWIM datagrams | one per pair of nodes ([`connector`]) | the controller |
//! | [`snapshot`]s | one per transfer | the controller |
//! | replication | one to each neighbour | a worker |
//! | forwarded requests | one per worker and peer | that worker |
//!
//! [`PeerDialer`] dials the first three, and [`keep_connected`] redials the long-lived ones.
//! Forwarded requests use the client library's connection, whose reconnect loop also hands back
//! unsent requests. [`PeerListener`] accepts all four, on the workers. A new node [`join()`]s
//! first.
//!
//! [`PeerNetwork`] is the controller's view of the control connections. Each connection starts with
//! empty queues, and its frames are delivered only between its [`PeerEvent::Connected`] and
//! [`PeerEvent::Disconnected`]. So no message outlives its connection (consensus rule R6).
//!
//! Any holder of a node certificate from the cluster's CA is admitted. A known node id is bound to
//! its certificate name, its highest boot counter and the address of that incarnation. An unknown
//! id is a new node, whatever its certificate: removing a node bans its id, not its certificate.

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
mod newcomers;
mod peer_acceptor;
mod rejections;
mod snapshot;
#[cfg(test)]
pub(crate) mod tests;
mod verifier;
mod watchdog;

pub(crate) use dial::{PeerDialer, keep_connected};
pub(crate) use event::{Datagram, PeerEvent};
pub(crate) use join::{JoinError, Joined, JoiningNode, join};
pub(crate) use link::{Link, LinkHandler};
pub(crate) use listener::PeerListener;
pub(crate) use local::{ClusterIdentity, LocalPeer, decode_requests_welcome};
pub(crate) use network::PeerNetwork;
pub use peer_acceptor::ForwardingPeer;
pub use peer_acceptor::PeerSession;
pub use peer_acceptor::{HandshakeProblem, PeerAcceptor, PeerSessionOutcome};
pub(crate) use rejections::RejectionCounters;
pub(crate) use snapshot::{ChunkReader, ChunkWriter, SnapshotClient, SnapshotStreamError};
