//! Keeps the control connection with one peer open, and carries its frames and datagrams.
//!
//! ```text
//! lower id                                  higher id
//!    | <--- Probe ---------------------------- |  in either order; each tells the other node
//!    | ---- Control, PeerConfirm ------------> |  where to dial, and cuts its backoff short
//!    | <--- PeerConfirm ---------------------- |  once both have succeeded
//! ```
//!
//! Only the node with the lower id dials the connection, so a pair never has two to choose from.
//! The other node still has to dial a probe, for two reasons. A node learns that it was removed
//! only from a rejected hello. And a node that cannot be reached at its advertised address must not
//! connect, because it would take slots that nobody can forward requests to.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, SendStream};
use ratelimit_core::protocol::peer::ConnectionKind;
use ratelimit_core::types::NodeId;
use ratelimit_transport::CloseCode;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::dial::{PeerDialer, keep_connected};
use super::event::{ConnectionEvent, ConnectorEvent, ControlConnection, Datagram};
use super::link::{Link, ReadFrameError, read_frame};
use super::watchdog::{keep_eliciting_acks, wait_until_broken};
use crate::gossip::identity::Address;

/// Maximum queued frames per peer. A message about all slots takes about 40. A peer that is
/// hundreds behind has stopped reading, and is better served by a new connection.
const SEND_QUEUE_CAPACITY: usize = 512;

/// Queued frames are combined into one write until it reaches this size.
const WRITE_BATCH_BYTES: usize = 256 * 1024;

/// How long to wait for a probed peer to dial, before probing it again.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The task that connects to one peer at one address. Dropping it stops the task.
#[derive(Debug)]
pub(super) struct Connector {
    shared: Arc<ConnectorTask>,
    _task: JoinSet<()>,
}

impl Connector {
    pub(super) fn spawn(
        dialer: Arc<PeerDialer>,
        node: NodeId,
        address: Address,
        events: mpsc::Sender<ConnectionEvent>,
        datagrams: mpsc::Sender<Datagram>,
    ) -> Self {
        let shared = Arc::new(ConnectorTask {
            id: dialer.verifier().next_id(),
            dialer,
            node,
            address,
            inbound: Mutex::default(),
            contacted: Notify::new(),
            events,
            datagrams,
        });
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&shared).run());
        Self {
            shared,
            _task: task,
        }
    }

    /// Distinguishes this connector's events from those of a stopped predecessor.
    pub(super) fn id(&self) -> u64 {
        self.shared.id
    }

    pub(super) fn address(&self) -> &Address {
        &self.shared.address
    }

    /// Reports that the peer is up. A connection that it has dialled replaces any earlier one.
    pub(super) fn on_contact(&self, inbound: Option<Link>) {
        if inbound.is_some() {
            *self.shared.inbound.lock() = inbound;
        }
        self.shared.contacted.notify_one();
    }
}

#[derive(Debug)]
struct ConnectorTask {
    id: u64,
    dialer: Arc<PeerDialer>,
    node: NodeId,
    address: Address,
    /// A control connection that the peer has dialled, and that this node has not confirmed yet.
    inbound: Mutex<Option<Link>>,
    contacted: Notify,
    events: mpsc::Sender<ConnectionEvent>,
    datagrams: mpsc::Sender<Datagram>,
}

impl ConnectorTask {
    async fn run(self: Arc<Self>) {
        keep_connected(|| self.dial(), |link| self.serve(link), &self.contacted).await;
    }

    fn dials_control(&self) -> bool {
        self.dialer.verifier().local().identity.node < self.node
    }

    async fn dial(&self) -> Option<Link> {
        let kind = if self.dials_control() {
            ConnectionKind::Control
        } else {
            ConnectionKind::Probe
        };
        match self.dialer.dial(self.node, &self.address, kind).await {
            Ok(link) => Some(link),
            Err(error) => {
                self.report(ConnectorEvent::DialFailed(error)).await;
                None
            }
        }
    }

    /// Completes the handshake, and serves the control connection until it closes.
    async fn serve(&self, dialled: Link) {
        let verifier = self.dialer.verifier();
        let _guard = verifier.track_connection(&dialled);
        // Promises, acceptances and replication all need a control connection first.
        verifier.wait_until_checked(self.node).await;
        let Some(mut link) = self.establish(dialled).await else {
            return;
        };

        let (queue, frames) = mpsc::channel(SEND_QUEUE_CAPACITY);
        self.report(ConnectorEvent::Connected(ControlConnection {
            peer: link.peer.clone(),
            connection: link.connection.clone(),
            queue,
        }))
        .await;

        let code = self.exchange(&mut link, frames).await;
        link.close(code);
        self.report(ConnectorEvent::Disconnected).await;
    }

    async fn establish(&self, mut dialled: Link) -> Option<Link> {
        if self.dials_control() {
            dialled.confirm().await;
            let verifier = self.dialer.verifier();
            let connection = dialled.connection.clone();
            let is_confirmed = tokio::select! {
                biased;
                result = verifier.await_confirmation(&mut dialled) => result.is_ok(),
                () = wait_until_broken(&connection, &verifier.local().lateness) => false,
                never = keep_eliciting_acks(&connection) => match never {},
            };
            return is_confirmed.then_some(dialled);
        }

        // That was only a probe. It prompts the peer to dial the control connection.
        drop(dialled);
        timeout(PROBE_INTERVAL, self.wait_for_inbound())
            .await
            .ok()?;
        let mut link = self.inbound.lock().take()?;
        link.confirm().await;
        // The peer may have given up while this node could not reach it.
        link.connection.close_reason().is_none().then_some(link)
    }

    async fn wait_for_inbound(&self) {
        while self.inbound.lock().is_none() {
            self.contacted.notified().await;
        }
    }

    /// Carries traffic in both directions. Returns the code with which to close the connection.
    async fn exchange(&self, link: &mut Link, frames: mpsc::Receiver<Vec<u8>>) -> CloseCode {
        let lateness = &self.dialer.verifier().local().lateness;
        let read_frames = async {
            loop {
                match read_frame(&mut link.stream, &mut link.buffer).await {
                    Ok(frame) => self.report(ConnectorEvent::Frame(frame)).await,
                    Err(ReadFrameError::Closed) => return CloseCode::Done,
                    Err(ReadFrameError::Malformed) => {
                        let counters = self.dialer.verifier().counters();
                        return counters.malformed(&link.peer, "undecodable control frame");
                    }
                }
            }
        };
        tokio::select! {
            // A peer's last datagram, which says that it is leaving, arrives just before the close.
            biased;
            () = self.read_datagrams(&link.connection) => CloseCode::Done,
            () = write_frames(&mut link.send, frames) => CloseCode::Done,
            () = self.wait_for_inbound() => CloseCode::Replaced,
            code = read_frames => code,
            () = wait_until_broken(&link.connection, lateness) => CloseCode::Replaced,
        }
    }

    /// Drops datagrams while their queue is full.
    async fn read_datagrams(&self, connection: &Connection) {
        while let Ok(bytes) = connection.read_datagram().await {
            // An empty one only asks for an acknowledgement.
            if bytes.is_empty() {
                continue;
            }
            let from = self.node;
            let bytes = bytes.to_vec();
            self.datagrams.try_send(Datagram { from, bytes }).ok();
        }
    }

    /// Waits for space in the event queue.
    async fn report(&self, event: ConnectorEvent) {
        let node = self.node;
        let id = self.id;
        let event = ConnectionEvent::Connector { node, id, event };
        // The queue closes only when this task is stopped.
        self.events.send(event).await.ok();
    }
}

/// Writes encoded frames until a write fails or the queue closes.
async fn write_frames(stream: &mut SendStream, mut frames: mpsc::Receiver<Vec<u8>>) {
    while let Some(mut batch) = frames.recv().await {
        while batch.len() < WRITE_BATCH_BYTES
            && let Ok(more) = frames.try_recv()
        {
            batch.extend_from_slice(&more);
        }
        if stream.write_all(&batch).await.is_err() {
            return;
        }
    }
}
