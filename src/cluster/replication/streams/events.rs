//! What the streams report to the controller.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use ratelimit_core::types::{Epoch, NodeId, Slot, SlotSet};
use tokio::sync::Notify;

use crate::consensus::ConsensusEvent;

/// A coalescing queue of events for consensus.
///
/// Only the latest state per peer and slot is kept. Producers therefore never block, and the queue
/// is bounded by a few slot sets per peer.
#[derive(Debug, Default)]
pub(super) struct StreamEvents {
    pending: Mutex<BTreeMap<NodeId, PeerEvents>>,
    ready: Notify,
    /// Whether each peer has echoed its latest ping.
    heartbeats: Mutex<BTreeMap<NodeId, bool>>,
    heartbeat_ready: Notify,
}

#[derive(Debug, Default)]
struct PeerEvents {
    /// The peer's slots for which this node is behind.
    behind: SlotSet,
    in_sync: SlotSet,
    out_of_sync: SlotSet,
    /// The slots for which the peer has promised a newer epoch than this node's, each with the
    /// highest such epoch.
    stale_epoch: BTreeMap<Slot, Epoch>,
}

impl StreamEvents {
    /// Reports that this node has stopped following `slots` of `owner`.
    pub(super) fn fell_behind(&self, owner: NodeId, slots: &SlotSet) {
        self.update(owner, |events| events.behind.extend(slots.iter()));
    }

    pub(super) fn in_sync(&self, peer: NodeId, slots: &SlotSet) {
        self.update(peer, |events| {
            events.in_sync.extend(slots.iter());
            events.out_of_sync.remove_all(slots);
        });
    }

    pub(super) fn out_of_sync(&self, peer: NodeId, slots: &SlotSet) {
        self.update(peer, |events| {
            events.out_of_sync.extend(slots.iter());
            events.in_sync.remove_all(slots);
        });
    }

    pub(super) fn stale_epoch(&self, peer: NodeId, slots: &[(Slot, Epoch)]) {
        self.update(peer, |events| {
            for &(slot, promised) in slots {
                let highest = events.stale_epoch.entry(slot).or_default();
                *highest = promised.max(*highest);
            }
        });
    }

    pub(super) fn heartbeat(&self, peer: NodeId, is_responsive: bool) {
        self.heartbeats.lock().insert(peer, is_responsive);
        self.heartbeat_ready.notify_one();
    }

    /// Reports that `peer` is still responsive. That is no news, so it does not wake the
    /// controller.
    pub(super) fn routine_heartbeat(&self, peer: NodeId) {
        self.heartbeats.lock().insert(peer, true);
    }

    pub(super) fn take_heartbeat(&self) -> Option<ConsensusEvent> {
        let (peer, is_responsive) = self.heartbeats.lock().pop_first()?;
        Some(ConsensusEvent::Heartbeat {
            peer,
            is_responsive,
        })
    }

    /// Waits for the result of the next ping. Supports a single consumer. Cancel safe.
    pub(super) async fn next_heartbeat(&self) -> ConsensusEvent {
        loop {
            if let Some(heartbeat) = self.take_heartbeat() {
                return heartbeat;
            }
            self.heartbeat_ready.notified().await;
        }
    }

    fn update(&self, peer: NodeId, update: impl FnOnce(&mut PeerEvents)) {
        update(self.pending.lock().entry(peer).or_default());
        self.ready.notify_one();
    }

    /// Waits for the next event. Supports a single consumer. Cancel safe.
    pub(super) async fn next(&self) -> ConsensusEvent {
        loop {
            if let Some(event) = self.try_next() {
                return event;
            }
            self.ready.notified().await;
        }
    }

    fn try_next(&self) -> Option<ConsensusEvent> {
        let mut pending = self.pending.lock();
        while let Some(mut entry) = pending.first_entry() {
            let peer = *entry.key();
            let events = entry.get_mut();
            if let Some(slots) = take_non_empty(&mut events.behind) {
                return Some(ConsensusEvent::FellBehind { owner: peer, slots });
            }
            if let Some(slots) = take_non_empty(&mut events.out_of_sync) {
                return Some(ConsensusEvent::OutOfSync { peer, slots });
            }
            if let Some(slots) = take_non_empty(&mut events.in_sync) {
                return Some(ConsensusEvent::InSync { peer, slots });
            }
            if !events.stale_epoch.is_empty() {
                let slots = std::mem::take(&mut events.stale_epoch)
                    .into_iter()
                    .collect();
                return Some(ConsensusEvent::StaleEpoch { peer, slots });
            }
            entry.remove();
        }
        None
    }
}

fn take_non_empty(slots: &mut SlotSet) -> Option<SlotSet> {
    (!slots.is_empty()).then(|| std::mem::take(slots))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(numbers: &[u16]) -> SlotSet {
        numbers.iter().map(|n| Slot::new(*n).unwrap()).collect()
    }

    #[tokio::test]
    async fn the_latest_state_of_each_slot_is_reported_once() {
        let events = StreamEvents::default();
        let peer = NodeId(7);
        let promised = |counter| {
            let epoch = Epoch {
                counter,
                node: peer,
            };
            vec![(Slot::new(1).unwrap(), epoch)]
        };
        events.in_sync(peer, &set(&[1, 2, 3]));
        events.out_of_sync(peer, &set(&[2]));
        events.fell_behind(peer, &set(&[9]));
        events.fell_behind(peer, &set(&[10]));
        events.stale_epoch(peer, &promised(5));
        events.stale_epoch(peer, &promised(4));

        let owner = peer;
        let slots = set(&[9, 10]);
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
        let slots = promised(5);
        assert_eq!(
            events.next().await,
            ConsensusEvent::StaleEpoch { peer, slots }
        );
        assert_eq!(events.try_next(), None);
        assert!(events.pending.lock().is_empty());
    }
}
