//! Hands incoming peer connections to the cluster layer, which authenticates them.

use std::sync::Arc;

use quinn::Connection;

use super::connection::serve_forwarded;
use super::quic::Server;
use super::service::Backend;
use crate::cluster::peer::PeerSessionOutcome;
use crate::transport::CloseCode;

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
