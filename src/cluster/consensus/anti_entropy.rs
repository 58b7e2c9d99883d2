//! Spreads chosen configurations to nodes that missed their broadcast.
//!
//! Each node sends a digest to one peer at a time, round-robin. The peer replies with its
//! configurations for the groups of slots that differ, and the node learns those that are newer.
//!
//! A node also sends a digest on every new connection, and proposes nothing to the peer before it
//! has the reply. Suppose that it returns after its slots have failed over. It still takes itself
//! for their owner, and its `Prepare` would stop the real owners for a second.

use std::collections::BTreeMap;
use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId, Slot};

use super::context::RoleContext;
use super::ignored::IgnoreReason;
use super::message::{ConsensusMessage, DIGEST_GROUP_SLOTS, DIGEST_GROUPS};

/// The time to transmit one record: about 100 bytes at 20 kB/s.
const RECORD_TRANSMISSION_TIME: Duration = Duration::from_millis(5);

/// Schedules digests and throttles the replies to them.
#[derive(Debug, Default)]
pub(super) struct AntiEntropy {
    next_digest_at: MonoTime,
    last_peer: Option<NodeId>,
    /// Until when the last reply to each peer may still be in flight.
    reply_in_flight_until: BTreeMap<NodeId, MonoTime>,
}

impl AntiEntropy {
    /// Sends a digest to the next peer, if one is due.
    pub(super) fn on_tick(&mut self, cx: &mut RoleContext) {
        if cx.now() < self.next_digest_at {
            return;
        }
        self.next_digest_at = cx.now().plus(cx.config().digest_interval);

        // Peers take turns in the order of their ids.
        let peers = cx.peers().connected();
        let next = peers.iter().find(|&&peer| Some(peer) > self.last_peer);
        if let Some(&peer) = next.or_else(|| peers.first()) {
            self.last_peer = Some(peer);
            send_digest(cx, peer);
        }
    }

    /// Replies with the configurations of all groups that differ.
    ///
    /// Digests are ignored while a large reply may still be in flight. On a slow path, repeating it
    /// every second would delay all other messages.
    pub(super) fn on_digest(&mut self, cx: &mut RoleContext, from: NodeId, remote: &[u64]) {
        if remote.len() != DIGEST_GROUPS {
            cx.ignore(IgnoreReason::WrongSize);
            return;
        }
        let in_flight_until = self.reply_in_flight_until.get(&from);
        if in_flight_until.is_some_and(|&until| cx.now() < until) {
            return;
        }

        let local = cx.slots_mut().digest();
        let mut sent: usize = 0;
        for slot in Slot::all() {
            let group = slot.index() / DIGEST_GROUP_SLOTS;
            if local[group] != remote[group] && cx.slots().chosen(slot).is_some() {
                cx.outbox().send_chosen(from, slot);
                sent += 1;
            }
        }
        cx.outbox().end_digest_reply(from);

        // A reply of up to one group is not throttled.
        let excess = u32::try_from(sent.saturating_sub(DIGEST_GROUP_SLOTS)).unwrap_or(u32::MAX);
        let until = cx.now().plus(RECORD_TRANSMISSION_TIME * excess);
        self.reply_in_flight_until.insert(from, until);
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.reply_in_flight_until.remove(&peer);
    }
}

pub(super) fn send_digest(cx: &mut RoleContext, peer: NodeId) {
    let groups = cx.slots_mut().digest();
    cx.outbox().send(peer, ConsensusMessage::Digest { groups });
}
