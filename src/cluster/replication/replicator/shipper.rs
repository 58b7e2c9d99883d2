//! A commit as frames: to each link the groups of the slots that its peer gets, as they stand in the
//! record. Never waits: a link that takes no more is given up, and its peer catches up.

use crate::cluster::replication::{CommitFanout, QuorumTracker, SyncRequest};
use crate::protocol::frame::encode_within;
use crate::protocol::replication::{MAX_GROUPS_BYTES, MAX_REPLICATION_FRAME_BYTES, OwnerFrame};
use crate::table::codec::CodecError;
use crate::table::commit_record::{SlotGroup, collect_groups, parse_unchecked};
use crate::types::{NodeId, Position, Slot};

/// The links, as the commits see them. Called under a lock: it only puts frames into queues.
pub(crate) trait FrameSink: Send + Sync {
    /// Queues a whole frame, its length included, behind those before it. False if the link is not
    /// `peer`'s current one or has no room; then nothing more of it may reach the peer.
    fn send(&self, peer: NodeId, link: u64, frame: Vec<u8>) -> bool;

    /// The link is to be closed and made anew: its peer has to catch up.
    fn close(&self, peer: NodeId, link: u64);
}

/// What is kept from commit to commit for its memory.
#[derive(Debug, Default)]
pub(super) struct LogShipper {
    positions: Vec<(Slot, Position)>,
    parts: CommitFanout,
    bytes: Vec<u8>,
    ask: Vec<SyncRequest>,
    failed: Vec<(NodeId, u64)>,
    oversized: Vec<(NodeId, u64, Slot)>,
}

/// Bytes above which the buffer of groups is given back after use.
const BYTES_KEPT: usize = 1 << 16;

impl LogShipper {
    /// Tells the tracker of a commit and puts its frames on their way.
    pub(super) fn commit(
        &mut self,
        (number, record): (u64, &[u8]),
        tracker: &mut QuorumTracker,
        outgoing: Option<&dyn FrameSink>,
    ) {
        let (stamp_ms, groups) = cut(record).unwrap_or_else(|error| {
            let error: &dyn std::error::Error = &error;
            tracing::error!(
                number,
                error,
                "a commit record cannot be cut; please report this"
            );
            (0, Vec::new())
        });
        self.positions.clear();
        let each = groups.iter().map(|group| (group.slot, group.position));
        self.positions.extend(each);
        tracker.on_commit(number, &self.positions, &mut self.parts);
        self.send_parts((number, stamp_ms), &groups, outgoing);
        self.give_up_failed(tracker, outgoing);
    }

    /// Asks peers to sync what was sent to them.
    pub(super) fn ask_sync(
        &mut self,
        somebody_waits: bool,
        tracker: &mut QuorumTracker,
        outgoing: Option<&dyn FrameSink>,
    ) {
        tracker.collect_sync_requests(somebody_waits, &mut self.ask);
        for SyncRequest {
            peer,
            stream_id: link,
            through,
        } in self.ask.drain(..)
        {
            let mut frame = Vec::new();
            let message = OwnerFrame::Sync { through };
            if !(encode(&message, &mut frame) && send(outgoing, peer, link, frame)) {
                self.failed.push((peer, link));
            }
        }
        self.give_up_failed(tracker, outgoing);
    }

    fn send_parts(
        &mut self,
        (number, stamp_ms): (u64, u64),
        groups: &[SlotGroup<'_>],
        outgoing: Option<&dyn FrameSink>,
    ) {
        for part in self.parts.iter() {
            let (peer, link) = (part.peer, part.stream_id);
            if self.parts.overflowed().contains(&(peer, link)) {
                self.failed.push((peer, link));
                continue;
            }
            self.bytes.clear();
            let flush = |bytes: &mut Vec<u8>, last| {
                let mut frame = Vec::with_capacity(bytes.len().saturating_add(32));
                let message = OwnerFrame::Commit {
                    number,
                    stamp_ms,
                    last,
                    groups: bytes,
                };
                let is_sent = encode(&message, &mut frame) && send(outgoing, peer, link, frame);
                bytes.clear();
                is_sent
            };
            let mut is_sent = true;
            for it in part.groups.iter().filter_map(|&place| groups.get(place)) {
                let group = it.raw();
                if group.len() > MAX_GROUPS_BYTES {
                    self.oversized.push((peer, link, it.slot));
                    continue;
                }
                if self.bytes.len().saturating_add(group.len()) > MAX_GROUPS_BYTES {
                    is_sent = is_sent && flush(&mut self.bytes, false);
                }
                self.bytes.extend_from_slice(group);
            }
            if !(is_sent && flush(&mut self.bytes, true)) {
                self.failed.push((peer, link));
            }
        }
        self.bytes.shrink_to(BYTES_KEPT);
    }

    fn give_up_failed(&mut self, tracker: &mut QuorumTracker, outgoing: Option<&dyn FrameSink>) {
        for (peer, link, slot) in self.oversized.drain(..) {
            tracing::warn!(%peer, %slot, "a commit of a slot is too large to send; its replica catches up");
            tracker.on_group_skipped(peer, link, slot);
        }
        for (peer, link) in self.failed.drain(..) {
            tracing::warn!(%peer, link, "a replica is too slow; its link is made anew");
            tracker.on_disconnected(peer, link);
            if let Some(outgoing) = outgoing {
                outgoing.close(peer, link);
            }
        }
    }
}

/// A record's stamp and its groups.
fn cut(record: &[u8]) -> Result<(u64, Vec<SlotGroup<'_>>), CodecError> {
    let (head, groups) = parse_unchecked(record)?;
    Ok((head.stamp.as_ms(), collect_groups(groups)?))
}

fn encode(message: &OwnerFrame<'_>, frame: &mut Vec<u8>) -> bool {
    encode_within(MAX_REPLICATION_FRAME_BYTES, message, frame).is_ok()
}

fn send(outgoing: Option<&dyn FrameSink>, peer: NodeId, link: u64, frame: Vec<u8>) -> bool {
    outgoing.is_some_and(|outgoing| outgoing.send(peer, link, frame))
}
