//! What a node does whose storage has failed while other nodes hold its slots too: it goes, as if it had
//! died, so that they take the slots over.
//!
//! It grants nothing any more, but it would still be heard, and so keep the others from replacing it.
//! A node that holds slots alone stays: nobody could take them, and it says to whoever asks what is
//! wrong, and answers as `on_failure` says.
//!
//! Where the disk takes no writes and does not fail either, nobody knows yet whether it will go on. For as
//! long the node only says nothing to the others. To them it stands still: they replace it, and it learns of
//! that when it speaks again. It is the same where only syncs do not end, if a client waits for one and the
//! other nodes end theirs and can do without this one. Else it would stop grants that need no sync, and gain
//! nothing for the rest.
//!
//! A disk may go on and hang again at once. The node would take its slots back, sealed for as long as its
//! slow writes take, only to lose them again. So it leaves them to the others until its disk is well.
//!
//! It does so too where each sync takes seconds, though nothing hangs. No slot would be installed in time, and
//! the mere attempt disturbs its owner: who has promised a ballot does not follow the owner any more, which
//! then seals the slot for a new reign. The pause after a failed attempt is no help against that: it holds for
//! that slot alone, and there are hundreds to try.

use super::control::Controller;
use crate::cluster::gossip::swim::SwimEvent;
use crate::types::{Slot, SlotConfig};

impl Controller {
    /// Goes if the storage has failed and others hold slots of this node; whether it did, and the loop
    /// is to end.
    pub(super) fn stands_down(&mut self) -> bool {
        if !self.engine.fail_stop().is_tripped() || !self.is_replica() {
            return false;
        }
        tracing::error!(
            "the storage failed, and other nodes hold the slots of this one: it stops, so that they \
             take its slots over; correct the storage and start it again"
        );
        self.swim(SwimEvent::Leave);
        self.net.shut_down();
        self.cluster.notify_stepped_down();
        true
    }

    /// Whether the disk hangs while others could take over.
    pub(super) fn is_to_be_silent(&self) -> bool {
        self.engine.committer().disk_blocks_grants() && self.is_replica()
    }

    /// Has clients ask others who serves their keys; until the next [`Controller::time`].
    pub(super) fn falls_silent(&self) {
        self.cluster.forwarder.set_partitioned(true);
    }

    /// Whether slots that this node should own stay with others: its disk hangs or is slow, or just was.
    pub(super) fn takes_no_slots(&self) -> bool {
        self.engine.committer().disk_is_slow() && self.is_replica()
    }

    /// Whether any slot is on this node and on others.
    fn is_replica(&self) -> bool {
        let me = self.engine.info().node;
        let shared = |it: &SlotConfig| it.replicas.quorum() > 1 && it.replicas.contains(me);
        Slot::all().any(|slot| self.ownership.chosen(slot).as_ref().is_some_and(shared))
    }
}
