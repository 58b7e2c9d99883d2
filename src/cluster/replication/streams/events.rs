//! What links tell the control loop: who is in sync, who is not, and what is behind here.
//!
//! What has not been taken yet is merged: of each slot the newest word counts. So nothing is lost,
//! nobody waits, and it is never more than a set of slots for each peer.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::replication::ReplicaReport;
use crate::types::{Epoch, NodeId, Slot, SlotSet};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct StreamEvents {
    waiting: Mutex<Waiting>,
    ready: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    peers: BTreeMap<NodeId, OfPeer>,
}

#[derive(Debug, Default)]
struct OfPeer {
    /// Slots that do not follow it here.
    behind: SlotSet,
    in_sync: SlotSet,
    out_of_sync: SlotSet,
    deaf: BTreeMap<Slot, Epoch>,
}

impl StreamEvents {
    /// Slots do not follow this owner here.
    pub(super) fn behind(&self, owner: NodeId, slots: &SlotSet) {
        let mut waiting = self.waiting.lock();
        let of_peer = waiting.peers.entry(owner).or_default();
        of_peer.behind.extend(slots.iter());
        drop(waiting);
        self.ready.notify_one();
    }

    /// What the replication has to tell; that a peer is behind is for the peer, and ignored here.
    pub(super) fn report(&self, report: ReplicaReport) {
        let mut waiting = self.waiting.lock();
        match report {
            ReplicaReport::InSync { peer, slots } => {
                let of_peer = waiting.peers.entry(peer).or_default();
                of_peer.in_sync.extend(slots.iter());
                of_peer.out_of_sync.remove_all(&slots);
            }
            ReplicaReport::OutOfSync { peer, slots } => {
                let of_peer = waiting.peers.entry(peer).or_default();
                of_peer.out_of_sync.extend(slots.iter());
                of_peer.in_sync.remove_all(&slots);
            }
            ReplicaReport::StaleEpoch { peer, slots } => {
                let deaf = &mut waiting.peers.entry(peer).or_default().deaf;
                for (slot, promised) in slots {
                    let known = deaf.entry(slot).or_default();
                    *known = promised.max(*known);
                }
            }
            ReplicaReport::Behind { .. } => return,
        }
        drop(waiting);
        self.ready.notify_one();
    }

    /// The next thing to know. For one listener; cancel safe.
    pub(super) async fn next(&self) -> ConsensusEvent {
        loop {
            if let Some(event) = self.waiting.lock().next() {
                return event;
            }
            self.ready.notified().await;
        }
    }
}

impl Waiting {
    fn next(&mut self) -> Option<ConsensusEvent> {
        while let Some(mut first) = self.peers.first_entry() {
            let (peer, told) = (*first.key(), first.get_mut());
            if let Some(slots) = take(&mut told.behind) {
                return Some(ConsensusEvent::FellBehind { owner: peer, slots });
            }
            if let Some(slots) = take(&mut told.out_of_sync) {
                return Some(ConsensusEvent::OutOfSync { peer, slots });
            }
            if let Some(slots) = take(&mut told.in_sync) {
                return Some(ConsensusEvent::InSync { peer, slots });
            }
            if !told.deaf.is_empty() {
                let slots = std::mem::take(&mut told.deaf).into_iter().collect();
                return Some(ConsensusEvent::StaleEpoch { peer, slots });
            }
            first.remove();
        }
        None
    }
}

/// All of the set, if it is not empty; then it is.
fn take(slots: &mut SlotSet) -> Option<SlotSet> {
    let taken = std::mem::take(slots);
    (!taken.is_empty()).then_some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(numbers: &[u16]) -> SlotSet {
        numbers.iter().map(|n| Slot::new(*n).unwrap()).collect()
    }

    #[tokio::test]
    async fn of_each_slot_the_newest_word_is_told_once() {
        let events = StreamEvents::default();
        let peer = NodeId(7);
        let slots = set(&[1, 2, 3]);
        events.report(ReplicaReport::InSync { peer, slots });
        let slots = set(&[2]);
        events.report(ReplicaReport::OutOfSync { peer, slots });
        events.behind(peer, &set(&[9]));
        events.behind(peer, &set(&[10]));
        for counter in [5, 4] {
            let epoch = Epoch {
                counter,
                node: peer,
            };
            let slots = vec![(Slot::new(1).unwrap(), epoch)];
            events.report(ReplicaReport::StaleEpoch { peer, slots });
        }
        let (owner, slots) = (peer, set(&[9, 10]));
        assert_eq!(
            events.next().await,
            ConsensusEvent::FellBehind { owner, slots }
        );
        let slots = set(&[2]);
        assert_eq!(
            events.next().await,
            ConsensusEvent::OutOfSync { peer, slots }
        );
        let slots = set(&[1, 3]);
        assert_eq!(events.next().await, ConsensusEvent::InSync { peer, slots });
        let epoch = Epoch {
            counter: 5,
            node: peer,
        };
        let slots = vec![(Slot::new(1).unwrap(), epoch)];
        assert_eq!(
            events.next().await,
            ConsensusEvent::StaleEpoch { peer, slots }
        );
        assert_eq!(events.waiting.lock().next(), None);
        assert!(events.waiting.lock().peers.is_empty());
    }
}
