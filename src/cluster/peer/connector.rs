//! Keeps the outbound control connection to one peer open, and writes the frames queued for it.

use std::sync::Arc;

use tokio::sync::{Notify, mpsc};
use tokio::task::{AbortHandle, JoinSet};

use super::dial::{
    MAX_REDIAL_BACKOFF, PeerDialer, PeerHandshake, STABLE_CONNECTION_AGE, VerifiedConnection, close,
};
use super::session::{ConnectionEvent, OutboundControl};
use crate::cluster::gossip::identity::Address;
use crate::engine::clock;
use crate::protocol::peer::ConnectionKind;
use crate::transport::{Backoff, CloseCode};
use crate::types::NodeId;

/// Maximum queued frames per peer. A message about all slots takes about 40. A peer that is
/// hundreds behind has stopped reading, and is better served by a new session.
pub(super) const SEND_QUEUE_CAPACITY: usize = 512;

/// Queued frames are combined into one write until it reaches this size.
const WRITE_BATCH_BYTES: usize = 256 * 1024;

/// The handle of a task that dials one peer at one address, and redials with backoff.
#[derive(Debug)]
pub(super) struct ControlConnector {
    id: u64,
    address: Address,
    retry_now: Arc<Notify>,
    task: AbortHandle,
}

impl ControlConnector {
    pub(super) fn spawn(
        tasks: &mut JoinSet<()>,
        dialer: Arc<PeerDialer>,
        node: NodeId,
        address: Address,
        events: mpsc::Sender<ConnectionEvent>,
    ) -> Self {
        let id = dialer.admission().next_id();
        let retry_now = Arc::new(Notify::new());
        let task = ConnectorTask {
            id,
            dialer,
            node,
            address: address.clone(),
            retry_now: Arc::clone(&retry_now),
            events,
        };
        Self {
            id,
            address,
            retry_now,
            task: tasks.spawn(task.run()),
        }
    }

    /// Distinguishes this connector's events from those of a stopped predecessor.
    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    pub(super) const fn address(&self) -> &Address {
        &self.address
    }

    /// Skips the current backoff, because the peer appears to be reachable.
    pub(super) fn retry_now(&self) {
        self.retry_now.notify_one();
    }

    pub(super) fn stop(self) {
        self.task.abort();
    }
}

struct ConnectorTask {
    id: u64,
    dialer: Arc<PeerDialer>,
    node: NodeId,
    address: Address,
    retry_now: Arc<Notify>,
    events: mpsc::Sender<ConnectionEvent>,
}

impl ConnectorTask {
    /// Runs until it is aborted or the event queue is closed.
    async fn run(self) {
        let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
        let node = self.node;
        loop {
            let started_at = clock::mono_now();
            let dialled = self
                .dialer
                .dial(node, &self.address, ConnectionKind::Control)
                .await;
            let was_connected = dialled.is_ok();
            let queue_open = match dialled {
                Ok(connection) => self.serve(connection).await,
                Err(error) => {
                    self.report(ConnectionEvent::DialFailed { node, error })
                        .await
                }
            };
            if !queue_open {
                return;
            }
            if clock::mono_now().since(started_at) >= STABLE_CONNECTION_AGE {
                backoff.reset();
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.next_delay()) => {}
                // After losing a working connection, always wait for the jittered backoff.
                // Otherwise two peers that reconnect at once could keep closing each other's new
                // connections.
                () = self.retry_now.notified(), if !was_connected => backoff.reset(),
            }
        }
    }

    /// Serves a connection until it closes. Returns `false` if the event queue is closed.
    async fn serve(&self, connection: VerifiedConnection) -> bool {
        let VerifiedConnection {
            mut handshake,
            peer,
        } = connection;
        handshake.confirm().await;
        let admission = self.dialer.admission();
        let id = admission.next_id();
        let _guard = admission.track_connection(&peer);
        let (queue, frames) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let outbound = OutboundControl {
            id,
            identity: peer.identity,
            connection: handshake.connection.clone(),
            queue,
        };
        let connected = ConnectionEvent::OutboundConnected {
            connector: self.id,
            outbound,
        };
        if !self.report(connected).await {
            return false;
        }
        write_frames(handshake, frames).await;
        self.report(ConnectionEvent::OutboundClosed {
            id,
            node: self.node,
        })
        .await
    }

    async fn report(&self, event: ConnectionEvent) -> bool {
        self.events.send(event).await.is_ok()
    }
}

/// Writes encoded frames until the connection or the queue closes.
async fn write_frames(mut handshake: PeerHandshake, mut frames: mpsc::Receiver<Vec<u8>>) {
    loop {
        let first = tokio::select! {
            biased;
            _reason = handshake.connection.closed() => return,
            first = frames.recv() => first,
        };
        let Some(mut batch) = first else {
            close(&handshake.connection, CloseCode::Done);
            return;
        };
        while batch.len() < WRITE_BATCH_BYTES
            && let Ok(more) = frames.try_recv()
        {
            batch.extend_from_slice(&more);
        }
        if handshake.send.write_all(&batch).await.is_err() {
            close(&handshake.connection, CloseCode::Done);
            return;
        }
    }
}
