//! What replicas say. Each word is checked before anything moves: a number that was never sent, a
//! link that is not the peer's, a slot or reign that is not served here are refused and counted.

use super::progress::PeerNo;
use super::tracker::QuorumTracker;
use crate::cluster::replication::rejection::AckRejection;
use crate::types::{Epoch, NodeId, Position, Slot, SlotSet};

impl QuorumTracker {
    /// O3: the peer has dealt with all commits up to `through` that were sent to it, and what it took
    /// in is appended there. It took in all of them but what is of the slots `refused`, and of slots
    /// for which it was not in sync.
    ///
    /// False if no peer that works as it should says so on its link: the link is to be closed.
    pub(crate) fn on_applied(
        &mut self,
        peer: NodeId,
        link: u64,
        through: u64,
        refused: &SlotSet,
    ) -> bool {
        let may = self.peers.linked(peer, link).and_then(|place| {
            let peer = self.peers.get(place).ok_or(AckRejection::StaleStream)?;
            peer.may_apply(through)?;
            Ok(place)
        });
        let place = match may {
            Ok(place) => place,
            Err(refusal) => return self.refuse(refusal),
        };
        // First: the number counts for nothing where something was refused.
        for slot in refused.iter() {
            self.fall_behind(place, slot);
        }
        if let Some(peer) = self.peers.get_mut(place) {
            peer.apply(through);
        }
        self.advance();
        true
    }

    /// What the peer took in up to `through` is synced there. False as for [`QuorumTracker::applied`].
    pub(crate) fn on_synced(&mut self, peer: NodeId, link: u64, through: u64) -> bool {
        let done = self.peers.linked(peer, link).and_then(|place| {
            let peer = self.peers.get_mut(place).ok_or(AckRejection::StaleStream)?;
            peer.sync(through)
        });
        match done {
            Ok(()) => self.advance(),
            Err(refusal) => return self.refuse(refusal),
        }
        true
    }

    /// Counts it; whether a peer that works as it should may have said so.
    fn refuse(&mut self, refusal: AckRejection) -> bool {
        self.rejections.add(refusal);
        refusal == AckRejection::StaleStream
    }

    /// The peer has all of these slots up to these positions, synced, and takes in what comes next:
    /// from here on its acknowledgements count for them, if it is a replica.
    pub(crate) fn on_in_sync(&mut self, peer: NodeId, link: u64, slots: &[(Slot, Position)]) {
        let place = match self.peers.linked(peer, link) {
            Ok(place) => place,
            Err(refusal) => return self.rejections.add(refusal),
        };
        for &(slot, at) in slots {
            match self.come_into_sync(place, slot, at) {
                Ok(()) => {
                    self.rank(slot);
                    self.reports.in_sync(peer, slot);
                }
                Err(AckRejection::NotServed | AckRejection::WrongEpoch)
                    if self.is_early(slot, at) =>
                {
                    if let Some(peer) = self.peers.get_mut(place) {
                        peer.early.insert(slot, at);
                    }
                }
                Err(refusal) => {
                    self.rejections.add(refusal);
                    // One that learns is not fed on a link that was made anew after its copy began.
                    if matches!(
                        refusal,
                        AckRejection::InvalidPosition | AckRejection::NotSubscribed
                    ) {
                        self.reports.behind(peer, link, slot);
                    }
                }
            }
        }
        self.advance();
    }

    /// Whether it is of a reign of this node that may be told next: who became the reign's may say so
    /// before the reign is chosen.
    fn is_early(&self, slot: Slot, at: Position) -> bool {
        let served = self.slots.get(slot.index()).and_then(Option::as_ref);
        let begins = at.epoch.node == self.me && at.index == 0;
        begins && served.is_none_or(|served| served.epoch < at.epoch)
    }

    /// What replicas said on their links of the reign that has begun holds now, and is told with what
    /// was known of them before.
    pub(super) fn begin_in_sync(&mut self, slot: Slot) {
        let Some(Some(served)) = self.slots.get(slot.index()) else {
            return;
        };
        let (epoch, copies) = (served.epoch, served.copies.clone());
        for copy in copies {
            let Some(peer) = self.peers.get_mut(copy.peer) else {
                continue;
            };
            let (node, early) = (peer.node, peer.early.remove(&slot));
            let early = early.filter(|at| at.epoch == epoch);
            let came = early.is_some_and(|at| self.come_into_sync(copy.peer, slot, at).is_ok());
            if copy.in_sync || came {
                self.reports.in_sync(node, slot);
            }
        }
    }

    /// The peer does not follow these slots any more.
    pub(crate) fn on_out_of_sync(&mut self, peer: NodeId, link: u64, slots: &SlotSet) {
        match self.peers.linked(peer, link) {
            Ok(place) => {
                slots.iter().for_each(|slot| self.fall_behind(place, slot));
                self.advance();
            }
            Err(refusal) => self.rejections.add(refusal),
        }
    }

    /// The peer takes in nothing more of these slots' reigns: it has promised higher ones.
    pub(crate) fn on_stale_epoch(&mut self, peer: NodeId, link: u64, slots: &[(Slot, Epoch)]) {
        let place = match self.peers.linked(peer, link) {
            Ok(place) => place,
            Err(refusal) => return self.rejections.add(refusal),
        };
        for &(slot, promised) in slots {
            if let Some(peer) = self.peers.get_mut(place)
                && peer.early.get(&slot).is_some_and(|at| at.epoch < promised)
            {
                peer.early.remove(&slot);
            }
            // Who gets no commits may promise what it likes: the slot moves to it, or has. And a reign that
            // was promised to this node may have begun when the word of it comes.
            if self.is_deafened(place, slot, promised) {
                self.fall_behind(place, slot);
                self.reports.deaf(peer, slot, promised);
            }
        }
        self.advance();
    }

    /// The peer's acknowledgements do not count for the slot any more. Of one that has moved away they
    /// did not: who was its replica says so with what it acknowledges next, however late.
    pub(super) fn fall_behind(&mut self, place: PeerNo, slot: Slot) {
        if let Some(peer) = self.peers.get_mut(place) {
            peer.early.remove(&slot);
        }
        let Some(Some(served)) = self.slots.get_mut(slot.index()) else {
            return;
        };
        let Some(copy) = served.copy_mut(place) else {
            return self.rejections.add(AckRejection::NotSubscribed);
        };
        if std::mem::take(&mut copy.in_sync) {
            let peer = self.peers.node(place);
            self.reports.out_of_sync(peer, slot);
            self.rank(slot);
        }
    }

    fn come_into_sync(
        &mut self,
        place: PeerNo,
        slot: Slot,
        at: Position,
    ) -> Result<(), AckRejection> {
        let Some(Some(served)) = self.slots.get_mut(slot.index()) else {
            return Err(AckRejection::NotServed);
        };
        if at.epoch != served.epoch {
            return Err(AckRejection::WrongEpoch);
        }
        let n = served.n;
        let copy = served.copy_mut(place).filter(|copy| copy.fed);
        let copy = copy.ok_or(AckRejection::NotSubscribed)?;
        let has_gap = copy.from.is_some_and(|from| at.index < from);
        let has_more = n.is_some_and(|n| at.index > n);
        if has_gap || has_more {
            return Err(AckRejection::InvalidPosition);
        }
        copy.in_sync = true;
        Ok(())
    }

    /// Whether a promise keeps the peer from what it gets of the slot.
    fn is_deafened(&self, place: PeerNo, slot: Slot, promised: Epoch) -> bool {
        let served = self.slots.get(slot.index()).and_then(Option::as_ref);
        served.is_some_and(|served| {
            promised > served.epoch && served.copies.iter().any(|copy| copy.peer == place)
        })
    }
}
