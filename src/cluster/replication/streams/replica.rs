//! The replica's side of all links: takes in what owners commit, on the worker that has accepted the
//! connection, and says what is here.
//!
//! All frames that are there are taken in at once, appended as one record, and acknowledged in one
//! write. A turn is bounded, so that the worker's other streams wait no longer than for a large batch
//! of checks. Where the store may have to be read or written to for it, it has a thread of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::events::StreamEvents;
use super::heard::RecentPeers;
use super::inbound::InboundStream;
use super::receiver::ReplicationReceiver;
use crate::cluster::peer::{InboundLink, LinkFuture, LinkHandler, ViolationReporter};
use crate::engine::Engine;
use crate::transport::CloseCode;
use crate::types::{Epoch, NodeId, Slot, SlotSet};

/// See the module.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) engine: Arc<Engine>,
    pub(super) misconduct: ViolationReporter,
    pub(super) events: Arc<StreamEvents>,
    pub(super) heard: Arc<RecentPeers>,
    /// The newest link from each owner. Locked before a visit's state and before the table, never after.
    visits: Mutex<BTreeMap<NodeId, Arc<InboundStream>>>,
}

/// A link that is here, until dropped.
#[derive(Debug)]
pub(super) struct Present<'a> {
    replica: &'a Replica,
    pub(super) visit: Arc<InboundStream>,
}

impl Drop for Present<'_> {
    fn drop(&mut self) {
        self.visit.end();
        let mut visits = self.replica.visits.lock();
        let owner = self.visit.owner;
        if visits
            .get(&owner)
            .is_some_and(|it| it.link == self.visit.link)
        {
            visits.remove(&owner);
        }
    }
}

impl Replica {
    pub(super) fn new(
        engine: Arc<Engine>,
        misconduct: ViolationReporter,
        events: Arc<StreamEvents>,
        heard: Arc<RecentPeers>,
    ) -> Self {
        Self {
            engine,
            misconduct,
            events,
            heard,
            visits: Mutex::default(),
        }
    }

    /// A link begins, in the place of an earlier one of the same owner; `None` if a later one has begun.
    fn begin(&self, link: &InboundLink) -> Option<Present<'_>> {
        let owner = link.peer.node;
        let connection = link.connection.clone();
        // Locked before it is asked what is here: a slot that is installed later is then followed on this
        // link, since `follow` waits for the lock. Asked before, a slot could be installed and followed on
        // the old link in between. This one would not know it to be behind, so that nobody would copy it
        // anew, nor ever tell the owner that it is in sync.
        let mut visits = self.visits.lock();
        if visits.get(&owner).is_some_and(|it| it.link > link.id) {
            return None;
        }
        let here = self.held_of(owner);
        let visit = Arc::new(InboundStream::new(link.id, owner, connection, here));
        if let Some(old) = visits.insert(owner, Arc::clone(&visit)) {
            old.end();
            let code = CloseCode::Replaced;
            old.connection
                .close(code.number(), code.as_str().as_bytes());
        }
        drop(visits);
        Some(Present {
            replica: self,
            visit,
        })
    }

    /// The slots that are here in a reign of this owner.
    fn held_of(&self, owner: NodeId) -> SlotSet {
        let table = self.engine.table();
        let held = table.local_slots();
        let of_owner = held
            .iter()
            .filter(|slot| table.position(*slot).epoch.node == owner);
        of_owner.collect()
    }

    /// The newest link from an owner.
    pub(super) fn visit(&self, owner: NodeId) -> Option<Arc<InboundStream>> {
        self.visits.lock().get(&owner).cloned()
    }

    /// R1: from here on takes in what the owners of these slots commit in these reigns.
    pub(super) fn follow(&self, slots: &[(Slot, Epoch)]) {
        let mut of_owners: BTreeMap<NodeId, Vec<Slot>> = BTreeMap::new();
        for &(slot, epoch) in slots {
            match self.engine.slots().follow(&[(slot, epoch)]) {
                Ok(()) => of_owners.entry(epoch.node).or_default().push(slot),
                Err(error) => {
                    tracing::warn!(%slot, %error, "a slot does not follow; it catches up anew");
                    self.fall_behind(epoch.node, &std::iter::once(slot).collect());
                }
            }
        }
        for (owner, slots) in of_owners {
            // Without a link there is nothing to take in; a new one begins with all slots behind.
            if let Some(visit) = self.visit(owner) {
                visit.follow(&self.engine, &slots);
            }
        }
    }

    /// Slots lack something that this owner has committed, though they may follow it.
    fn fall_behind(&self, owner: NodeId, slots: &SlotSet) {
        // First: what follows is left out of what is told.
        self.restart(owner, slots);
        self.events.behind(owner, slots);
    }

    /// Leaves out those of the slots that follow this owner: they were behind before they did.
    pub(super) fn leave_out_followed(&self, owner: NodeId, behind: &mut SlotSet) {
        let Some(visit) = self.visit(owner) else {
            return;
        };
        let table = self.engine.table();
        let followed = behind.iter().map(|slot| (slot, table.position(slot)));
        let mut followed: Vec<_> = followed.collect();
        visit.still_follow(&mut followed);
        for (slot, _) in followed {
            behind.remove(slot);
        }
    }

    /// Slots of this owner are about to be copied.
    pub(super) fn restart(&self, owner: NodeId, slots: &SlotSet) {
        if let Some(visit) = self.visit(owner) {
            visit.restart(slots);
        }
    }

    /// Slots were sealed or dropped here.
    pub(super) fn close(&self, slots: &SlotSet) {
        let visits: Vec<_> = self.visits.lock().values().cloned().collect();
        for visit in visits {
            visit.close(slots);
        }
    }

    /// Has an owner told what was promised here above its reigns.
    pub(super) fn deaf(&self, owner: NodeId, slots: &[(Slot, Epoch)]) {
        if let Some(visit) = self.visit(owner) {
            visit.deaf(slots);
        }
    }
}

impl LinkHandler for Replica {
    fn serve(&self, link: InboundLink) -> LinkFuture<'_> {
        Box::pin(async move {
            if let Some(old) = self.visit(link.peer.node) {
                if old.link > link.id {
                    return Some(CloseCode::Replaced);
                }
                // Its thread may be reading rows: `begin` would wait for that on this worker.
                drop(tokio::task::spawn_blocking(move || old.end()).await);
            }
            // The owner may have given this link up meanwhile, and have dialled another one.
            let Some(present) = self.begin(&link) else {
                return Some(CloseCode::Replaced);
            };
            ReplicationReceiver::new(self, &present.visit, link)
                .serve()
                .await
        })
    }
}
