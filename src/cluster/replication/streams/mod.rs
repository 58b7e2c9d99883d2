//! Replication streams: one QUIC stream from each owner to each neighbour, with commits flowing one
//! way and acknowledgements the other, both in order.
//!
//! A node opens a stream to every neighbour with which it has a control connection, and reopens it
//! whenever either is lost. Frames in flight are then lost, and the replica starts the
//! new stream with all of that owner's slots behind (R6).
//!
//! The same connections carry the pings of the failure detector, because both of their ends run on
//! workers. The controller's thread blocks on fsyncs, which is no reason for a failover.
//!
//! - [`sender`]: the owner's end.
//! - [`receiver`]: the replica's end. [`inbound`] is the state that it shares with the controller.
//! - [`context`]: what all streams share.
//! - [`clocks`]: the slot clocks, as both ends remember them.
//! - [`contacts`]: whose pings are echoed, and who has echoed this node's.
//! - [`events`]: what both ends report to the controller.
//!
//! A panic in any of these tasks trips the fail-stop latch. `ratelimitd` aborts before that, but in
//! a program that embeds a node, Tokio would end only the task, and the node would go on granting.
//!
//! This module only does I/O. The tracker, the sequencer and the table make the decisions.

mod clocks;
mod contacts;
mod context;
mod events;
mod inbound;
mod receiver;
mod sender;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use ratelimit_core::types::{Epoch, NodeId, Position, Slot, SlotSet};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

pub(crate) use self::contacts::Contacts;
pub(crate) use self::context::StreamContext;
use self::receiver::StreamAcceptor;
use self::sender::ReplicationSender;
use crate::consensus::ConsensusEvent;
use crate::gossip::identity::MemberId;
use crate::peer::{LinkHandler, PeerDialer};

/// A worker runtime on which sender tasks can run.
#[derive(Debug)]
pub(crate) struct StreamRuntime {
    pub(crate) handle: Handle,
    /// May only be used on that runtime.
    pub(crate) dialer: Arc<PeerDialer>,
}

/// The controller's handle on all replication streams. Dropping it closes the outbound ones.
#[derive(Debug)]
pub(crate) struct ReplicationStreams {
    shared: Arc<StreamContext>,
    runtimes: Vec<StreamRuntime>,
    /// Assigns senders to `runtimes` in turn.
    next_runtime: AtomicUsize,
    /// One task per peer. Dropping an entry aborts it.
    sender_tasks: Mutex<BTreeMap<NodeId, JoinSet<()>>>,
    _timer_task: JoinSet<()>,
}

impl ReplicationStreams {
    /// Starts the replicator's timer on the first of `runtimes`, which must not be empty.
    pub(crate) fn start(context: StreamContext, runtimes: Vec<StreamRuntime>) -> Arc<Self> {
        let shared = Arc::new(context);
        let mut timer_task = JoinSet::new();
        timer_task.spawn_on(Arc::clone(&shared).run_timer(), &runtimes[0].handle);
        Arc::new(Self {
            shared,
            runtimes,
            next_runtime: AtomicUsize::new(0),
            sender_tasks: Mutex::default(),
            _timer_task: timer_task,
        })
    }

    pub(crate) fn contacts(&self) -> &Contacts {
        &self.shared.contacts
    }

    /// The handler for streams that other nodes open.
    pub(crate) fn acceptor(&self) -> Arc<dyn LinkHandler> {
        let shared = Arc::clone(&self.shared);
        Arc::new(StreamAcceptor { shared })
    }

    /// Opens a stream to a connected neighbour, replacing any existing one (R6).
    pub(crate) fn connect(&self, peer: &MemberId) {
        let index = self.next_runtime.fetch_add(1, Ordering::Relaxed) % self.runtimes.len();
        let StreamRuntime { handle, dialer } = &self.runtimes[index];
        let sender = ReplicationSender {
            peer: peer.clone(),
            shared: Arc::clone(&self.shared),
        };
        let mut task = JoinSet::new();
        task.spawn_on(sender.run(Arc::clone(dialer)), handle);
        self.sender_tasks.lock().insert(peer.node, task);
    }

    /// Closes the stream to a peer that has disconnected, or is no longer a neighbour.
    pub(crate) fn disconnect(&self, peer: NodeId) {
        self.sender_tasks.lock().remove(&peer);
    }

    /// Sends `peer` all further commits of `slots`. Returns `false` if there is no stream to it.
    pub(crate) fn add_learner(&self, peer: NodeId, slots: &SlotSet) -> bool {
        let Some(stream_id) = self.shared.replicator.send_queues().stream_id(peer) else {
            return false;
        };
        self.shared.replicator.add_learner(peer, stream_id, slots);
        true
    }

    /// Starts applying the commits of each slot in the given epoch, from the slot's current
    /// position (R1). The owner learns that a slot is in sync once its state is synced. A slot that
    /// cannot follow is reported as [`ConsensusEvent::FellBehind`].
    pub(crate) fn follow(&self, slots: &[(Slot, Epoch)]) {
        let mut by_owner: BTreeMap<NodeId, Vec<Slot>> = BTreeMap::new();
        for &(slot, epoch) in slots {
            match self.shared.engine.slots().follow(&[(slot, epoch)]) {
                Ok(()) => by_owner.entry(epoch.node).or_default().push(slot),
                Err(error) => {
                    tracing::warn!(%slot, %error, "cannot follow slot; restarting its catch-up");
                    let slots = SlotSet::from_iter([slot]);
                    // Must come first: `next_event` drops this event for slots that are following.
                    self.begin_catch_up(epoch.node, &slots);
                    self.shared.events.fell_behind(epoch.node, &slots);
                }
            }
        }
        for (owner, slots) in by_owner {
            // Without a stream there is nothing to do: the next one starts with all slots behind.
            if let Some(stream) = self.shared.inbound.get(owner) {
                stream.follow(&self.shared.engine, &slots);
            }
        }
    }

    /// Applies the commits up to `through` that were buffered since `slot` was frozen, and queues
    /// them for the WAL. The slot stays frozen, and they are not acknowledged.
    ///
    /// Returns `false` if a commit was missed, so that a later call cannot reach `through` either.
    pub(crate) fn replay(&self, slot: Slot, through: Position) -> bool {
        let stream = self.shared.inbound.get(through.epoch.node);
        stream.is_some_and(|stream| stream.replay(&self.shared.engine, slot, through))
    }

    /// Starts buffering the owner's commits of `slots`. Call this before requesting their
    /// snapshots.
    ///
    /// Returns `false` if there is no stream from `owner`.
    pub(crate) fn begin_catch_up(&self, owner: NodeId, slots: &SlotSet) -> bool {
        let stream = self.shared.inbound.get(owner);
        stream.is_some_and(|stream| stream.begin_catch_up(slots))
    }

    /// Stops following slots that are being frozen or dropped. Blocks while commits are being
    /// applied.
    pub(crate) fn unfollow(&self, slots: &SlotSet) {
        for stream in self.shared.inbound.all() {
            stream.unfollow(slots);
        }
    }

    /// Notifies `owner` that this node has promised these ballots, which are above its epochs.
    pub(crate) fn send_stale_epoch(&self, owner: NodeId, slots: &[(Slot, Epoch)]) {
        if let Some(stream) = self.shared.inbound.get(owner) {
            stream.send_stale_epoch(slots);
        }
    }

    /// Waits for the next event for consensus. Only the task that calls [`Self::follow`] may call
    /// this. Cancel safe.
    pub(crate) async fn next_event(&self) -> ConsensusEvent {
        loop {
            let mut event = self.shared.events.next().await;
            if let ConsensusEvent::FellBehind { owner, slots } = &mut event {
                // An epoch's first commits can arrive before its slots start following. For slots
                // that follow by now, the event is out of date.
                if let Some(stream) = self.shared.inbound.get(*owner) {
                    let following = stream.following(self.shared.engine.table(), slots);
                    slots.remove_all(&following);
                }
                if slots.is_empty() {
                    continue;
                }
            }
            return event;
        }
    }

    /// Takes a [`ConsensusEvent::Heartbeat`] that has arrived.
    pub(crate) fn take_heartbeat(&self) -> Option<ConsensusEvent> {
        self.shared.events.take_heartbeat()
    }

    /// Waits for the next [`ConsensusEvent::Heartbeat`]. One that only confirms that a peer is
    /// responsive does not end the wait. Cancel safe.
    pub(crate) async fn next_heartbeat(&self) -> ConsensusEvent {
        self.shared.events.next_heartbeat().await
    }
}
