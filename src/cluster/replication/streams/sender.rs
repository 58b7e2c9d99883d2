//! The owner's end of one link: dials the replica, again and again, writes what waits for it, and
//! hears what it acknowledges. All on one worker.

use std::sync::Arc;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use tokio::time::timeout;

use super::outbox::{MAX_OUTBOX_BYTES, Outbox};
use super::owner::{Owner, StreamRuntime};
use crate::cluster::gossip::identity::MemberId;
use crate::cluster::peer::{MAX_REDIAL_BACKOFF, OutboundLink, STABLE_CONNECTION_AGE};
use crate::engine::clock;
use crate::policy::Durability;
use crate::protocol::frame::{FrameBuffer, decode};
use crate::protocol::replication::{MAX_REPLICATION_FRAME_BYTES, OwnerFrame, ReplicaFrame};
use crate::transport::endpoint::wait_for_silence;
use crate::transport::{Backoff, CloseCode};
use crate::types::{Epoch, Position, Slot};

/// How often a replica is told what the slots' clocks show, which is also the sign of life.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// A replica from which no packet came for so many times [`HEARTBEAT_INTERVAL`], two seconds, is cut off or
/// stands still, since each clock is acknowledged at once: what waits for it waits no longer. QUIC
/// would wait for five seconds; others take over from an owner that they do not hear within two.
const SILENT_LOOKS_MAX: u32 = 8;

/// Bytes that one read of acknowledgements takes at most.
const READ_BYTES_MAX: usize = 64 << 10;

/// How a link ends that this end gives up, and why.
enum Fault {
    /// The replica does not take what it is sent.
    Slow,
    /// Nothing comes from it.
    Silent,
    /// It says what no replica says.
    Malformed(&'static str),
}

/// Keeps the link to one replica in one life of it, until dropped.
#[derive(Debug)]
pub(super) struct ReplicationSender {
    pub(super) peer: MemberId,
    pub(super) owner: Arc<Owner>,
    /// The place of its runtime among the owner's.
    pub(super) runtime: usize,
}

/// A link that is known to the replication, until dropped.
struct Known<'a> {
    keeper: &'a ReplicationSender,
    link: u64,
}

impl Drop for Known<'_> {
    fn drop(&mut self) {
        let (owner, peer) = (&self.keeper.owner, self.keeper.peer.node);
        owner.outboxes.close(peer, self.link);
        owner.replicator.on_disconnected(peer, self.link);
        owner.report();
    }
}

impl ReplicationSender {
    /// Dials and serves, for ever.
    pub(super) async fn keep(self) {
        let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
        let Some(StreamRuntime { dialer, .. }) = self.owner.runtimes.get(self.runtime) else {
            return;
        };
        loop {
            let since = clock::mono_now();
            match dialer.dial(&self.peer).await {
                Ok(link) => self.serve(link).await,
                Err(error) => {
                    let (peer, error) = (self.peer.node, &error as &dyn std::error::Error);
                    tracing::debug!(%peer, error, "a replica is not linked");
                }
            }
            if clock::mono_now().since(since) >= STABLE_CONNECTION_AGE {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn serve(&self, mut link: OutboundLink) {
        let (peer, number) = (self.peer.node, link.id);
        let outbox = Arc::new(Outbox::new(number, MAX_OUTBOX_BYTES));
        self.owner.outboxes.open(peer, &outbox);
        let known = Known {
            keeper: self,
            link: number,
        };
        self.owner.replicator.on_connected(peer, number);
        self.owner.report();
        tracing::debug!(%peer, link = number, "a replica is linked");
        let buffer = std::mem::take(&mut link.buffer).with_limit(MAX_REPLICATION_FRAME_BYTES);
        let fault = tokio::select! {
            fault = self.write(&mut link.send, &outbox) => fault,
            () = outbox.overflowed() => Some(Fault::Slow),
            fault = self.hear(&mut link.stream, number, buffer) => fault,
            () = wait_for_silence(&link.connection, HEARTBEAT_INTERVAL, SILENT_LOOKS_MAX, |_| {}) => Some(Fault::Silent),
            never = self.tell_clocks(number) => match never {},
        };
        drop(known);
        link.close(match fault {
            None => CloseCode::Done,
            Some(Fault::Slow) => {
                tracing::warn!(
                    %peer,
                    "a replica does not take commits as fast as they come; it is linked anew"
                );
                CloseCode::SlowReader
            }
            Some(Fault::Silent) => {
                tracing::info!(%peer, link = number, "another node acknowledges nothing; it is linked anew");
                CloseCode::Replaced
            }
            Some(Fault::Malformed(reason)) => {
                self.owner.misconduct.malformed(&self.peer, reason);
                CloseCode::BadFrame
            }
        });
    }

    /// Hears what the replica says until the link is lost.
    async fn hear(
        &self,
        stream: &mut RecvStream,
        link: u64,
        mut buffer: FrameBuffer,
    ) -> Option<Fault> {
        loop {
            while let Some(body) = buffer.take().transpose() {
                let frame = body.and_then(decode::<ReplicaFrame>);
                let taken = frame.map_err(|_unreadable| "a frame that cannot be read");
                if let Err(reason) = taken.and_then(|frame| self.take(link, frame)) {
                    return Some(Fault::Malformed(reason));
                }
            }
            self.owner.report();
            let piece = stream.read_chunk(READ_BYTES_MAX, true).await;
            buffer.push(&piece.ok().flatten()?.bytes);
        }
    }

    /// Passes on what the replica says; why, if no replica says so.
    fn take(&self, link: u64, frame: ReplicaFrame) -> Result<(), &'static str> {
        let (replication, peer) = (&self.owner.replicator, self.peer.node);
        let known = |number: u16| Slot::new(number).ok_or("there is no such slot");
        match frame {
            ReplicaFrame::Applied {
                through,
                rejected: refused,
            } => {
                if !replication.on_applied(peer, link, through, &refused) {
                    return Err("an acknowledgement of what was not sent");
                }
            }
            ReplicaFrame::Synced { through } => {
                if !replication.on_synced(peer, link, through) {
                    return Err("a sync of what was not acknowledged");
                }
            }
            ReplicaFrame::InSync { slots } => {
                let slots = slots.into_iter();
                let slots = slots.map(|(slot, at)| Ok((known(slot)?, at)));
                let slots: Vec<(Slot, Position)> = slots.collect::<Result<_, &'static str>>()?;
                replication.on_in_sync(peer, link, &slots);
            }
            ReplicaFrame::OutOfSync { slots } => {
                replication.on_out_of_sync(peer, link, &slots);
            }
            ReplicaFrame::StaleEpoch { slots } => {
                let slots = slots.into_iter();
                let slots = slots.map(|(slot, epoch)| Ok((known(slot)?, epoch)));
                let slots: Vec<(Slot, Epoch)> = slots.collect::<Result<_, &'static str>>()?;
                replication.on_stale_epoch(peer, link, &slots);
            }
        }
        Ok(())
    }

    /// Tells what the clocks show, again and again.
    async fn tell_clocks(&self, link: u64) -> std::convert::Infallible {
        loop {
            // It is the sign of life: told also if there are none, and not while nothing can be granted.
            let engine = &self.owner.engine;
            if !engine.committer().disk_blocks_grants() && !engine.fail_stop().is_tripped() {
                // Time passes at the replica, and what has expired goes. So what has changed without a grant,
                // such as the window that a denied key is counted by, must be there: nobody else waits for it.
                let slots = self.owner.clocks(self.peer.node, link);
                let next = engine.committer().committed().saturating_add(1);
                let kept = engine.committer().wait_durable(next, Durability::Process);
                let slots = match timeout(HEARTBEAT_INTERVAL, kept).await {
                    Ok(Ok(())) => slots,
                    Ok(Err(_)) | Err(_) => Vec::new(),
                };
                self.owner
                    .push(self.peer.node, link, &OwnerFrame::Clocks { slots });
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Writes what waits until the link is lost, but nothing while the disk hangs: where it only ends no sync
    /// there still are commits to be sent, and an owner that is heard is not replaced.
    async fn write(&self, stream: &mut SendStream, outbox: &Outbox) -> Option<Fault> {
        loop {
            let Some(piece) = outbox.next().await else {
                return Some(Fault::Slow);
            };
            while self.owner.engine.committer().disk_blocks_grants() {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
            let bytes = piece.len();
            stream.write_chunk(piece.into()).await.ok()?;
            outbox.written(bytes);
        }
    }
}
