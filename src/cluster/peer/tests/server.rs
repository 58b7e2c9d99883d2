//! A QUIC server that accepts only peers.

use std::sync::Arc;

use quinn::{Endpoint, Incoming};
use tokio::task::JoinSet;

use crate::peer::{PeerAcceptor, PeerSessionOutcome};

/// Hands each connection to `acceptor`, until `endpoint` is closed or the future is dropped.
pub(crate) async fn serve_peers(endpoint: Endpoint, acceptor: Arc<dyn PeerAcceptor>) {
    let mut sessions = JoinSet::new();
    while let Some(incoming) = endpoint.accept().await {
        sessions.spawn(serve_peer(incoming, Arc::clone(&acceptor)));
    }
}

async fn serve_peer(incoming: Incoming, acceptor: Arc<dyn PeerAcceptor>) {
    let Ok(connection) = incoming.await else {
        return;
    };
    match acceptor.accept(&connection).await {
        PeerSessionOutcome::Requests(_unanswered) => drop(connection.closed().await),
        PeerSessionOutcome::Closed(Some(code)) => {
            connection.close(code.number(), code.as_str().as_bytes());
        }
        PeerSessionOutcome::Closed(None) => {}
    }
}
