//! Who is not believed. What peers send and what cannot be is left aside by the rooms that it was for,
//! and counted and logged here. And this node itself, if its peers say that it is none of them any
//! more: it grants nothing from then on, and leaves them.

use std::fmt::Display;

use super::control::Controller;
use super::stored::EVICTED_KEY;
use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::consensus::message::ConsensusMessage;
use crate::cluster::consensus::{IgnoreReason, IgnoredCounts};
use crate::cluster::gossip::swim::SwimEvent;
use crate::cluster::transfer::receiver::TransferError;
use crate::protocol::peer::PeerRejection;
use crate::types::{NodeId, Slot, SlotSet};

/// Messages about slots that were left aside, so far.
#[derive(Debug, Clone, Copy)]
struct Refused {
    /// Those that cannot be.
    senseless: u64,
    /// Those that come too late, or too many at once.
    unawaited: u64,
}

impl Controller {
    /// Takes in a message about slots.
    pub(super) async fn hear(&mut self, from: NodeId, message: ConsensusMessage) {
        self.note_became(from, &message);
        let before = self.messages_refused();
        self.ownership(ConsensusEvent::Received { from, message })
            .await;
        let after = self.messages_refused();
        if after.senseless > before.senseless {
            self.net
                .report_violation(from, "a message about slots that cannot be");
        } else if after.unawaited > before.unawaited {
            // That is normal: after a restart answers come to what was asked before it.
            tracing::debug!(peer = %from, "left aside: a message about slots that is late or one too many");
        }
    }

    /// Takes in gossip.
    pub(super) fn overhear(&mut self, from: NodeId, bytes: Vec<u8>) {
        let before = self.gossip_refused();
        self.swim(SwimEvent::Datagram { from, bytes });
        if self.gossip_refused() > before {
            self.net.report_violation(from, "gossip that cannot be");
        }
    }

    /// Takes notice of a transfer that failed, if what was told cannot be.
    pub(super) fn judge_transfer(&self, from: NodeId, error: &TransferError) {
        if let TransferError::ProtocolViolation(_) | TransferError::Staging(_) = error {
            self.net.report_violation(from, &error.to_string());
        }
    }

    /// A peer does not let this node in. If it says that this node is none of the cluster any more,
    /// or not the one that it was, others may by now grant what this one would: it must not.
    pub(super) async fn turned_away(&mut self, peer: &dyn Display, refusal: &PeerRejection) {
        match refusal {
            PeerRejection::Removed { .. } => {
                // Remembered, so that the next start does not even begin to serve.
                if self.roster.remove(self.engine.info().node) {
                    self.roster_changed().await;
                }
                self.shut_out(&refusal.to_string()).await;
            }
            PeerRejection::StaleDataDir { .. } => {
                let reason = refusal.to_string();
                // Remembered too: after some more starts its boot counter would look right, and its peers
                // would believe it. But who was let in before is not the copy: another one runs.
                if !self.was_let_in {
                    // A failure closes the fence, which logs it.
                    self.engine.put_meta(EVICTED_KEY, reason.as_bytes()).ok();
                }
                self.shut_out(&reason).await;
            }
            PeerRejection::ClusterMismatch { .. } => tracing::error!(
                from = %peer,
                %refusal,
                "a node is of another cluster; this one goes on in its own, and both together let more \
                 through than a limit"
            ),
            PeerRejection::VersionMismatch { .. }
            | PeerRejection::Malformed { .. }
            | PeerRejection::SlotCountMismatch { .. }
            | PeerRejection::NotAdmitted { .. }
            | PeerRejection::SameNode { .. }
            | PeerRejection::DuplicateNodeId => {
                tracing::error!(from = %peer, %refusal, "a node does not let this one in");
            }
        }
    }

    /// Ceases to grant, for the rest of this life. It also goes, as if it had died: some nodes may still take
    /// it for a member, and while they hear it, nobody takes its slots over.
    pub(super) async fn shut_out(&mut self, reason: &str) {
        if self.shut_out.is_some() {
            return;
        }
        self.shut_out = Some(reason.to_owned());
        self.cluster.forwarder.mark_evicted();
        self.net.mark_evicted();
        // A failure has closed the fence, and nothing is granted either.
        let all: SlotSet = Slot::all().collect();
        self.engine.slots().freeze(&all).await.ok();
        self.replicator.stop_serving(&all);
        self.links.close(&all);
        self.swim(SwimEvent::Leave);
        self.net.shut_down();
        tracing::error!(
            reason,
            "the cluster has shut this node out: it grants nothing any more"
        );
        self.changed = true;
    }

    fn messages_refused(&self) -> Refused {
        let refusals = self.ownership.ignored();
        let (senseless, unawaited): (Vec<IgnoreReason>, Vec<IgnoreReason>) = IgnoredCounts::ALL
            .into_iter()
            .partition(|it| it.is_protocol_violation());
        let count = |kinds: Vec<IgnoreReason>| kinds.into_iter().map(|it| refusals.count(it)).sum();
        Refused {
            senseless: count(senseless),
            unawaited: count(unawaited),
        }
    }

    fn gossip_refused(&self) -> u64 {
        let it = self.swim.dropped();
        let kinds = [it.forged, it.malformed, it.over_capacity, it.invalid];
        kinds.into_iter().fold(0, u64::saturating_add)
    }
}
