//! Keeps the control connection to one other node, and writes what is queued for it.

use std::sync::Arc;

use tokio::sync::{Notify, mpsc};

use super::dial::{
    MAX_REDIAL_BACKOFF, PeerDialer, STABLE_CONNECTION_AGE, VerifiedConnection, close,
};
use super::session::ConnectionEvent;
use crate::cluster::gossip::identity::Address;
use crate::engine::clock;
use crate::protocol::peer::ConnectionKind;
use crate::transport::{Backoff, CloseCode};
use crate::types::NodeId;

/// Frames that wait for a connection at most. About all slots takes some forty; a peer that is
/// hundreds behind does not read, and is better told anew.
pub(super) const SEND_QUEUE_CAPACITY: usize = 512;

/// Bytes that one write takes at most before it begins.
const WRITE_BATCH_BYTES: usize = 256 * 1024;

/// One node to keep a connection to.
#[derive(Debug)]
pub(super) struct ControlConnector {
    /// Tells it from others that were stopped.
    pub(super) id: u64,
    pub(super) dialer: Arc<PeerDialer>,
    pub(super) node: NodeId,
    pub(super) address: Address,
    /// Woken when there is reason to believe that the node can be reached now.
    pub(super) retry_now: Arc<Notify>,
    pub(super) events: mpsc::Sender<ConnectionEvent>,
}

impl ControlConnector {
    /// Connects, again and again, until dropped or nobody listens any more.
    pub(super) async fn run(self) {
        let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
        let node = self.node;
        loop {
            let since = clock::mono_now();
            let reached = self
                .dialer
                .dial(node, &self.address, ConnectionKind::Control);
            let reached = reached.await;
            let was_reached = reached.is_ok();
            let ended = match reached {
                Ok(reached) => self.serve(reached).await,
                Err(error) => {
                    let arrival = ConnectionEvent::DialFailed { node, error };
                    self.events.send(arrival).await.ok()
                }
            };
            if ended.is_none() {
                return;
            }
            if clock::mono_now().since(since) >= STABLE_CONNECTION_AGE {
                backoff.reset();
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.next_delay()) => {}
                // A node that was reached is known to be there. Two that both connect anew at once, and
                // each end what the other has just begun, must not keep step.
                () = self.retry_now.notified(), if !was_reached => backoff.reset(),
            }
        }
    }

    /// Tells of the connection and serves it to its end; `None` if nobody listens any more.
    async fn serve(&self, mut reached: VerifiedConnection) -> Option<()> {
        reached.handshake.confirm().await;
        let admission = &self.dialer.admission;
        let number = admission.next_id();
        let _open = admission.track_connection(&reached.peer);
        let (queue, frames) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let begun = ConnectionEvent::Outgoing {
            connector: self.id,
            number,
            known: reached.peer.clone(),
            connection: reached.handshake.connection.clone(),
            queue,
        };
        self.events.send(begun).await.ok()?;
        write_frames(reached, frames).await;
        let node = self.node;
        let gone = ConnectionEvent::OutboundClosed { number, node };
        self.events.send(gone).await.ok()
    }
}

/// Writes encoded frames until the connection is lost or no more come.
async fn write_frames(mut reached: VerifiedConnection, mut frames: mpsc::Receiver<Vec<u8>>) {
    let greeted = &mut reached.handshake;
    loop {
        let first = tokio::select! {
            biased;
            _reason = greeted.connection.closed() => return,
            first = frames.recv() => first,
        };
        let Some(mut batch) = first else {
            close(&greeted.connection, CloseCode::Done);
            return;
        };
        while batch.len() < WRITE_BATCH_BYTES
            && let Ok(more) = frames.try_recv()
        {
            batch.extend_from_slice(&more);
        }
        if greeted.send.write_all(&batch).await.is_err() {
            close(&greeted.connection, CloseCode::Done);
            return;
        }
    }
}
