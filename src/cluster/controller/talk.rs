//! What peers say and ask.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::control::{Controller, TransferOutcome};
use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::gossip::roster::RosterEntry;
use crate::cluster::gossip::swim::SwimEvent;
use crate::cluster::peer::frame::PeerFrame;
use crate::cluster::peer::{ChunkWriter, PeerEvent};
use crate::cluster::transfer::receiver as pull;
use crate::cluster::transfer::receiver::CatchUpRequest;
use crate::cluster::transfer::sender::{CatchUpPlan, SnapshotSender};
use crate::engine::clock;
use crate::protocol::snapshot::{SnapshotRejection, SnapshotRequest};
use crate::table::{SlotExport, Table};
use crate::transport::error_chain;
use crate::types::{Epoch, MonoTime, NodeId, Position, Slot, SlotSet};

/// What a replica asks for of a slot.
type WireAsked = (u16, Epoch, Option<Position>);

/// Most copies that are remembered for peers who have not asked for the rest yet.
const EXPORTS_MAX: usize = 32;

/// How long each is. Who goes on with it seals the slots as soon as the copy is there, and asks for the rest
/// within seconds.
const EXPORT_KEPT_FOR: Duration = Duration::from_secs(300);

impl Controller {
    /// Takes notice of what came from a peer.
    pub(super) async fn peer(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Connected { peer } => {
                let node = peer.node;
                self.links.heard().record(node);
                self.links.connect(&peer);
                self.cluster.forwarder.mark_reachable(node);
                self.connected.insert(node);
                self.was_let_in = true;
                self.met_at = clock::mono_now();
                self.changed = true;
                self.swim(SwimEvent::Announce { to: peer });
                self.tell_roster(node);
                self.tell_policies(Some(node));
                self.tell_settings(Some(node));
                self.ownership(ConsensusEvent::Connected { peer: node })
                    .await;
                self.retarget().await;
            }
            PeerEvent::Disconnected { peer } => self.lost(peer).await,
            PeerEvent::Frame { from, frame } => {
                self.links.heard().record(from);
                self.frame(from, frame).await;
            }
            PeerEvent::Datagram { from, bytes } => {
                self.links.heard().record(from);
                self.overhear(from, bytes);
            }
            PeerEvent::SnapshotRequested {
                from,
                request,
                chunks,
            } => self.bulk(from, request, chunks),
            PeerEvent::Rejected {
                peer,
                reason: refusal,
                by_peer: true,
            } => self.turned_away(&peer, &refusal).await,
            PeerEvent::RejectedBySeed {
                seed,
                reason: refusal,
            } => self.turned_away(&seed, &refusal).await,
            PeerEvent::Rejected {
                peer,
                reason: refusal,
                ..
            } => {
                tracing::warn!(%peer, %refusal, "a node is not let in");
            }
        }
    }

    /// The session with a peer has ended.
    pub(super) async fn lost(&mut self, peer: NodeId) {
        self.links.disconnect(peer);
        self.forget_became(peer);
        self.connected.remove(&peer);
        self.lines.remove(&peer);
        self.end_export(peer);
        self.changed = true;
        if self.misses(peer) {
            self.swim(SwimEvent::Suspect { node: peer });
        }
        self.ownership(ConsensusEvent::Disconnected { peer }).await;
        self.retarget().await;
    }

    async fn frame(&mut self, from: NodeId, frame: PeerFrame) {
        match frame {
            PeerFrame::Consensus(message) => self.hear(from, message).await,
            PeerFrame::Roster(nodes) => self.learn_nodes(from, nodes).await,
            PeerFrame::RosterDigest(digest) => {
                if digest != self.roster.digest() {
                    self.tell_roster(from);
                }
            }
            PeerFrame::Settings { version, replicas } => {
                self.learn_settings(from, version, replicas).await;
            }
            PeerFrame::Policies { version, hash } => {
                let lacks = self.cluster.lacks_policies(version, hash);
                if lacks && self.sought.try_fetch((version, hash), clock::mono_now()) {
                    self.fetch_policies(from);
                }
            }
        }
    }

    async fn learn_nodes(&mut self, from: NodeId, nodes: Vec<RosterEntry>) {
        let known = self.roster.entries().len();
        let mut news = Vec::new();
        for entry in nodes {
            let node = entry.node;
            match self.roster.merge(entry) {
                Ok(true) => news.push(node),
                Ok(false) => {}
                Err(error) => self.net.report_violation(from, &error.to_string()),
            }
        }
        if let Some(possible) = self.roster.capacity_warning(known) {
            tracing::warn!(
                possible,
                "soon no new nodes can join, since the cluster remembers all that it ever had; have machines \
                 that come and go keep their data directories"
            );
        }
        if !news.is_empty() {
            self.roster_changed().await;
            // What others think that this node is may be of an earlier life.
            self.publish_self().await;
            self.pass_on(&news);
        }
    }

    fn bulk(&mut self, from: NodeId, request: SnapshotRequest, chunks: ChunkWriter) {
        let rate = self.settings.config.hand_off_bytes_per_second;
        let push = SnapshotSender::new(Arc::clone(&self.engine), chunks, rate);
        match request {
            SnapshotRequest::PreCopy { slots } => {
                if self.exports.len() >= EXPORTS_MAX && !self.exports.contains_key(&from) {
                    self.tasks.spawn_local(push.reject(SnapshotRejection::Busy));
                    return;
                }
                self.end_export(from);
                let export = self.engine.table().begin_export(slots);
                let done = self.done.clone();
                self.tasks.spawn_local(async move {
                    let export = push.send_pre_copy(export).await;
                    // Fails only when the node stops.
                    done.send(TransferOutcome::Told { peer: from, export })
                        .await
                        .ok();
                });
            }
            SnapshotRequest::FinalDelta {
                ballot,
                slots,
                copied,
            } => {
                let slots = slots.iter().filter_map(|(slot, _)| Slot::new(*slot));
                self.tell_rest(from, ballot, slots.collect(), copied, push);
            }
            SnapshotRequest::CatchUp { slots } => self.tell_served(from, slots, push),
            SnapshotRequest::Policies => {
                let bytes = self.cluster.active_policies().encode();
                self.tasks
                    .spawn_local(async move { push.send_policies(&bytes).await });
            }
        }
    }

    /// Tells the rest of sealed slots to the node that sealed them.
    fn tell_rest(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        slots: SlotSet,
        copied: bool,
        push: SnapshotSender,
    ) {
        let mut export = self.exports.remove(&from).map(|it| it.0);
        if export
            .as_ref()
            .is_some_and(|it| !copied || *it.slots() != slots)
            && let Some(unfit) = export.take()
        {
            self.engine.table().end_export(&unfit);
        }
        // R3: the state below a promised ballot cannot change, so it is told to who holds the ballot.
        let not_sealed = slots.iter().find(|slot| {
            let promised = self.ownership.acceptor_state(*slot).promised;
            promised != ballot || ballot.node != from || self.engine.table().is_served(*slot)
        });
        // R5: damage may have been found since the seal was answered.
        let damaged = slots
            .iter()
            .find(|slot| !self.ownership.acceptor_state(*slot).has_data());
        let first = slots.iter().next().filter(|_| copied && export.is_none());
        if let Some(slot) = not_sealed.or(damaged).or(first) {
            if not_sealed.is_some() {
                self.net
                    .report_violation(from, "a request for slots that it has not sealed");
            }
            let slot = slot.number();
            self.tasks
                .spawn_local(push.reject(SnapshotRejection::NotHeld { slot }));
            return;
        }
        let export = export.unwrap_or_else(|| self.engine.table().begin_export(slots));
        self.tasks.spawn_local(push.send_final_delta(export));
    }

    /// Tells a replica slots that go on being served here, and feeds it their commits.
    fn tell_served(&mut self, from: NodeId, asked: Vec<WireAsked>, push: SnapshotSender) {
        let known = asked.into_iter().map(|(slot, epoch, at)| {
            let own = at;
            Some((Slot::new(slot)?, (epoch, own)))
        });
        let Some(asked) = known.collect::<Option<CatchUpRequest>>() else {
            let reason = "there is no such slot".to_owned();
            let refusal = SnapshotRejection::Malformed { reason };
            self.tasks.spawn_local(push.reject(refusal));
            return;
        };
        let place = Arc::clone(&self.copies).try_acquire_owned().ok();
        let told = place.and_then(|place| {
            let feed = |slots: &SlotSet| self.links.add_learner(from, slots);
            Some((place, CatchUpPlan::as_asked(&self.engine, &asked, feed)?))
        });
        let Some((place, served)) = told else {
            self.tasks.spawn_local(push.reject(SnapshotRejection::Busy));
            return;
        };
        self.tasks.spawn_local(async move {
            push.send_catch_up(served).await;
            drop(place);
        });
    }

    pub(super) fn end_export(&mut self, peer: NodeId) {
        if let Some((export, _)) = self.exports.remove(&peer) {
            self.engine.table().end_export(&export);
        }
    }

    fn fetch_policies(&mut self, from: NodeId) {
        let fetcher = self.net.snapshot_client();
        let (cluster, engine) = (Arc::clone(&self.cluster), Arc::clone(&self.engine));
        self.tasks.spawn_local(async move {
            let set = match fetcher.fetch(from, &SnapshotRequest::Policies).await {
                Ok(reader) => pull::receive_policies(reader).await,
                Err(error) => Err(error.into()),
            };
            match set {
                Ok(set) => cluster.policies(&engine, |sets| sets.on_received(set, from)),
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::warn!(
                        peer = %from,
                        error,
                        "the cluster's policies were not fetched; a node that joins takes no slots before \
                         it has them. If they have more than 1 MiB, apply shorter ones to another node \
                         (`ratelimitctl policy apply`)"
                    );
                }
            }
        });
    }
}

/// Ends the copies whose peers have given them up without a word: each takes memory for all that was told
/// and for what changes, and the place of another.
pub(super) fn end_abandoned(
    exports: &mut BTreeMap<NodeId, (SlotExport, MonoTime)>,
    table: &Table,
    now: MonoTime,
) {
    exports.retain(|_, (export, told_at)| {
        let is_kept = now.since(*told_at) <= EXPORT_KEPT_FOR;
        if !is_kept {
            table.end_export(export);
        }
        is_kept
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::TableCapacity;

    #[test]
    fn a_copy_ends_when_nobody_has_asked_for_its_rest_for_long() {
        let capacity = TableCapacity {
            max_keys: 1,
            max_bytes: 1,
            can_evict: false,
        };
        let table = Table::new(capacity, 1, NodeId(1), Arc::default());
        let told_at = |n: u32| MonoTime::default().plus(EXPORT_KEPT_FOR * n);
        let export = |n: u32| {
            let slots = Slot::all().take(2).collect();
            (NodeId(n.into()), (table.begin_export(slots), told_at(n)))
        };
        let mut exports = (0..2).map(export).collect();
        end_abandoned(&mut exports, &table, told_at(1));
        assert_eq!(exports.len(), 2);
        let later = told_at(1).plus(Duration::from_nanos(1));
        end_abandoned(&mut exports, &table, later);
        assert!(exports.keys().eq([&NodeId(1)]));
    }
}
