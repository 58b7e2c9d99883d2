//! Tells the nodes of one zone for which slots they can use each other as relays.
//!
//! A replica that forwards a check answers after [one round trip] to the owner. Any other node
//! needs two: its own to the owner, and the owner's to a replica. So each node offers the other
//! nodes of its zone the slots that it replicates for owners in other zones.
//!
//! An offer says what a replica can relay: the slots for which it hears the owner and is not
//! behind. Whether it does so quickly is for each sender's [`RelayBreaker`] to find out.
//!
//! Like the slot map, an offer only affects routing. A stale one costs time, and never a permit.
//!
//! [`RelayBreaker`]: ratelimit_client::internal::RelayBreaker
//! [one round trip]: ratelimit_core::protocol::provisional

use std::collections::BTreeMap;
use std::sync::Arc;

use ratelimit_core::types::{NodeId, SlotSet};

use crate::controller::coordinator::Coordinator;
use crate::controller::handle::ClusterHandle;
use crate::gossip::swim::Liveness;
use crate::peer::frame::PeerFrame;

/// The latest offer to and from each peer in this node's zone.
#[derive(Debug)]
pub(in crate::controller) struct RelayOffers {
    handle: Arc<ClusterHandle>,
    /// What was sent on each peer's current connection.
    sent: BTreeMap<NodeId, SlotSet>,
    received: BTreeMap<NodeId, SlotSet>,
}

impl RelayOffers {
    pub(in crate::controller) const fn new(handle: Arc<ClusterHandle>) -> Self {
        Self {
            handle,
            sent: BTreeMap::new(),
            received: BTreeMap::new(),
        }
    }

    /// A connection can replace another one without a disconnection in between.
    pub(in crate::controller) fn on_connected(&mut self, peer: NodeId) {
        self.sent.remove(&peer);
    }

    pub(in crate::controller) fn on_disconnected(&mut self, peer: NodeId) {
        self.sent.remove(&peer);
        self.received.remove(&peer);
    }

    pub(in crate::controller) fn on_offer(&mut self, from: NodeId, slots: &SlotSet) {
        self.received.insert(from, slots.clone());
    }

    /// Sends this node's offer if it has changed, and gives the forwarder those of the peers.
    pub(in crate::controller) fn update(&mut self, coordinator: &Coordinator) {
        let members = coordinator.members();
        let mut zone_peers = members.connected().clone();
        zone_peers.retain(|&peer| members.is_in_local_zone(peer));

        let offer = own_offer(coordinator);
        for peer in zone_peers {
            if self.sent.get(&peer) != Some(&offer) {
                coordinator.send(peer, &PeerFrame::RelayOffer(offer.clone()));
                self.sent.insert(peer, offer.clone());
            }
        }

        let mut usable = self.received.clone();
        usable.retain(|&peer, _| is_in_service(peer, coordinator));
        self.handle.forwarder.set_relay_offers(usable);
    }
}

fn own_offer(coordinator: &Coordinator) -> SlotSet {
    let mut offer = SlotSet::EMPTY;
    for owner in coordinator.responsive_neighbours() {
        if !coordinator.members().is_in_local_zone(owner) {
            offer = &offer | &coordinator.consensus().replicated_for(owner);
        }
    }
    offer
}

/// Whether `peer` is up and owns slots.
///
/// Nodes of one zone share no slots, so they do not ping each other, and SWIM takes seconds to
/// notice a failure. A failover is much quicker, and leaves the node without slots of its own. So
/// does the hand-off of a node that is stopping or unfit.
fn is_in_service(peer: NodeId, coordinator: &Coordinator) -> bool {
    let is_up = coordinator.members().liveness(peer) == Some(Liveness::Up);
    is_up && coordinator.consensus().owns_slots(peer)
}
