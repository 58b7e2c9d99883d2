//! Where other nodes are shown in. Who they are and what becomes of them is decided behind the door.

use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use quinn::Connection;

use super::connection::serve_forwarded;
use super::hello::HelloStream;
use super::quic::Server;
use super::service::Backend;
use crate::transport::CloseCode;
use crate::types::NodeId;

/// A visit under way. Dropped when the node stops.
pub(crate) type PeerSession<'a> = Pin<Box<dyn Future<Output = PeerSessionOutcome> + Send + 'a>>;

/// What has become of a connection of another node.
#[derive(Debug)]
pub(crate) enum PeerSessionOutcome {
    /// It asks for decisions: serve its streams.
    Requests(ForwardingPeer),
    /// It is over; the code to close it with, unless it is gone already.
    Closed(Option<CloseCode>),
}

/// A node that was let in to ask.
#[derive(Debug)]
pub(crate) struct ForwardingPeer {
    /// Which one, as its certificate and the roster say.
    pub(crate) node: NodeId,
    /// The stream of its hello, which goes on as the first one for requests.
    pub(crate) stream: HelloStream,
}

/// Why somebody was not let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// The handshake failed: no certificate, or another authority's.
    Handshake,
    /// The same, since a certificate has expired or is not valid yet, by the clock of one side.
    Expired,
    /// The other side has ended the handshake: it does not accept this node's certificate.
    NodeNotTrusted,
    /// The certificate's role may not speak the protocol that was asked for.
    Role,
}

/// Takes the connections of other nodes.
pub(crate) trait PeerAcceptor: fmt::Debug + Send + Sync + 'static {
    /// Takes a connection of `drl-peer/1`, whose certificate is a node's, to its end or until it
    /// turns out to be for requests.
    fn accept<'a>(&'a self, connection: &'a Connection) -> PeerSession<'a>;

    /// Is told of everybody who was not let in, whatever they wanted to speak.
    fn on_rejected(&self, address: SocketAddr, why: RejectReason);
}

/// Has another node shown in, and serves its requests if that is what it came for; the code to
/// close the connection with, unless it is gone already.
pub(super) async fn serve<S: Backend>(
    server: &Arc<Server<S>>,
    connection: &Connection,
) -> Option<CloseCode> {
    let Some(door) = server.peer_door() else {
        return Some(CloseCode::RoleRefused);
    };
    let visited = tokio::select! {
        visited = door.accept(connection) => visited,
        () = server.shutdown_signal().triggered() => return Some(CloseCode::ShuttingDown),
    };
    match visited {
        PeerSessionOutcome::Requests(visitor) => {
            tracing::debug!(peer = %visitor.node, "another node passes requests on");
            serve_forwarded(server, connection, visitor.stream).await
        }
        PeerSessionOutcome::Closed(code) => code,
    }
}
