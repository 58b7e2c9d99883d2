//! The door of the links, for the control loop and for whoever commits.

use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::events::StreamEvents;
use super::heard::RecentPeers;
use super::outbox::Outboxes;
use super::owner::{Owner, StreamRuntime, Wanted};
use super::replica::Replica;
use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::gossip::identity::MemberId;
use crate::cluster::peer::LinkHandler;
use crate::cluster::replication::replicator::{FrameSink, Replicator};
use crate::engine::Engine;
use crate::node::workers::runtime;
use crate::telemetry::join_threads;
use crate::types::{Epoch, NodeId, Slot, SlotSet};

/// See the room. Dropped, all links that this node dials end.
#[derive(Debug)]
pub(crate) struct ReplicationStreams {
    pub(super) outboxes: Arc<Outboxes>,
    pub(super) replica: Arc<Replica>,
    events: Arc<StreamEvents>,
    heard: Arc<RecentPeers>,
    replicator: Arc<Replicator>,
    wanted: watch::Sender<Wanted>,
    thread: Mutex<Option<JoinHandle<()>>>,
    #[cfg(test)]
    owner: std::sync::Weak<Owner>,
}

/// The way of commits into the outboxes.
#[derive(Debug)]
struct Post(Arc<Outboxes>);

impl FrameSink for Post {
    fn send(&self, peer: NodeId, link: u64, frame: Vec<u8>) -> bool {
        self.0.push(peer, link, frame)
    }

    fn close(&self, peer: NodeId, link: u64) {
        self.0.give_up(peer, link);
    }
}

impl ReplicationStreams {
    /// Starts the thread that sees to the links that this node dials, and has them driven by `runtimes`;
    /// there are none yet.
    ///
    /// # Errors
    /// If the thread cannot be started, or there is no runtime.
    pub(crate) fn start(
        engine: &Arc<Engine>,
        replicator: &Arc<Replicator>,
        runtimes: Vec<StreamRuntime>,
    ) -> std::io::Result<Arc<Self>> {
        let first = runtimes.first().ok_or(std::io::ErrorKind::InvalidInput)?;
        let misconduct = first.dialer.violation_reporter();
        let (outboxes, events, heard) = (Arc::default(), Arc::default(), Arc::default());
        let owner = Arc::new(Owner {
            engine: Arc::clone(engine),
            replicator: Arc::clone(replicator),
            runtimes,
            misconduct: misconduct.clone(),
            outboxes: Arc::clone(&outboxes),
            events: Arc::clone(&events),
            telling: Mutex::default(),
        });
        let replica = Replica::new(
            Arc::clone(engine),
            misconduct,
            Arc::clone(&events),
            Arc::clone(&heard),
        );
        #[cfg(test)]
        let every_task = Arc::downgrade(&owner);
        let (wanted, wants) = watch::channel(Wanted::default());
        let runtime = runtime()?;
        let run = move || runtime.block_on(owner.run(wants));
        let thread = std::thread::Builder::new().name("links".to_owned());
        let thread = thread.spawn(run)?;
        replicator.attach(Arc::new(Post(Arc::clone(&outboxes))));
        Ok(Arc::new(Self {
            outboxes,
            replica: Arc::new(replica),
            events,
            heard,
            replicator: Arc::clone(replicator),
            wanted,
            thread: Mutex::new(Some(thread)),
            #[cfg(test)]
            owner: every_task,
        }))
    }

    /// Where the links go that other nodes dial, for [`crate::cluster::peer::Door::open_to_links`].
    pub(crate) fn acceptor(&self) -> Arc<dyn LinkHandler> {
        Arc::clone(&self.replica) as _
    }

    /// A session with a peer has begun: it gets a link, new if it had one (R6).
    pub(crate) fn connect(&self, peer: &MemberId) {
        self.wanted.send_modify(|wanted| {
            wanted.sessions = wanted.sessions.saturating_add(1);
            let session = (wanted.sessions, peer.clone());
            wanted.peers.insert(peer.node, session);
        });
    }

    /// The session with a peer has ended, and so does the link to it.
    pub(crate) fn disconnect(&self, peer: NodeId) {
        self.wanted
            .send_modify(|wanted| drop(wanted.peers.remove(&peer)));
    }

    /// From here on the peer gets every commit of these slots, to catch up with or to learn. False if
    /// there is no link to it: then nothing goes there.
    pub(crate) fn add_learner(&self, peer: NodeId, slots: &SlotSet) -> bool {
        let Some(link) = self.outboxes.link(peer) else {
            return false;
        };
        self.replicator.add_learner(peer, link, slots);
        true
    }

    /// R1: takes in what the owners of these slots, the nodes of the epochs, commit from where their
    /// state is here. What cannot be gone on with is told as [`ConsensusEvent::FellBehind`]; the owner is told
    /// of what follows once that is synced.
    pub(crate) fn follow(&self, slots: &[(Slot, Epoch)]) {
        self.replica.follow(slots);
    }

    /// Slots are about to be copied from their owner: what it commits of them from here on is kept.
    /// To be called before the copy is asked for.
    pub(crate) fn begin_catch_up(&self, owner: NodeId, slots: &SlotSet) {
        self.replica.restart(owner, slots);
    }

    /// Slots were sealed, dropped or installed anew here: they follow no more.
    pub(crate) fn close(&self, slots: &SlotSet) {
        self.replica.close(slots);
    }

    /// Has an owner told what was promised here above its reigns.
    pub(crate) fn send_stale_epoch(&self, owner: NodeId, slots: &[(Slot, Epoch)]) {
        self.replica.deaf(owner, slots);
    }

    /// The next thing for the ownership to know. For one listener, who calls [`ReplicationStreams::follow`] too; cancel
    /// safe.
    pub(crate) async fn next_event(&self) -> ConsensusEvent {
        loop {
            let mut event = self.events.next().await;
            if let ConsensusEvent::FellBehind { owner, slots } = &mut event {
                // A reign's first commits may come before its slots follow. That these were behind then does
                // not hold any more.
                self.replica.leave_out_followed(*owner, slots);
                if slots.is_empty() {
                    continue;
                }
            }
            return event;
        }
    }

    /// Who was heard of.
    pub(crate) fn heard(&self) -> &RecentPeers {
        &self.heard
    }

    /// Whether the tasks of all links that this node has dialled have ended.
    #[cfg(test)]
    pub(super) fn senders_finished(&self) -> bool {
        self.owner.strong_count() == 0
    }

    /// Ends all links that this node dials. Blocks until the thread has ended; what is driven elsewhere
    /// ends when it is looked at next.
    pub(crate) fn stop(&self) {
        self.wanted.send_modify(|wanted| wanted.over = true);
        join_threads(self.thread.lock().take());
    }
}

impl Drop for ReplicationStreams {
    fn drop(&mut self) {
        self.stop();
    }
}
