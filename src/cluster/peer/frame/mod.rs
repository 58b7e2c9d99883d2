//! The frames on a control connection.

use ratelimit_core::encoding::bounded;
use ratelimit_core::protocol::admin::DiskSpace;
use ratelimit_core::protocol::peer::Generation;
use ratelimit_core::types::{NodeId, SlotSet};
use ratelimit_engine::ClockReport;
use serde::{Deserialize, Serialize};

use crate::consensus::ConsensusMessage;
use crate::gossip::history::RosterHistory;
use crate::gossip::roster::RosterEntry;
use crate::revision::Revision;

/// Maximum entries per [`PeerFrame::Generations`]. Each takes up to 39 bytes.
pub(crate) const MAX_GENERATIONS: usize = 1024;

/// Maximum entries per [`PeerFrame::Roster`]. This many maximum-size entries fit in a frame.
const MAX_ROSTER_ENTRIES: usize = 48;

/// A frame on a control connection. The order of variants and fields is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "most frames are consensus messages"
)]
pub(crate) enum PeerFrame {
    Consensus(ConsensusMessage),
    /// Entries of the sender's roster. They are validated when they are merged.
    Roster(
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_ROSTER_ENTRIES>")]
        Vec<RosterEntry>,
    ),
    /// Part of the history in the sender's roster.
    RosterHistory(RosterHistory),
    /// A hash of the sender's roster. A receiver with a different hash replies with its roster.
    RosterDigest(u64),
    /// Identifies the sender's copy of the catalog. A receiver with an older one fetches it.
    Catalog {
        revision: Revision,
        /// The hash of its policies, for status reports.
        policy_hash: u64,
    },
    /// The sender's clocks. It travels with the digests. The first one is answered at once.
    Clock(ClockReport),
    /// Generations that nodes have synced: all that the sender knows when it connects, and then its
    /// own.
    Generations(
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_GENERATIONS>")]
        Vec<(NodeId, Generation)>,
    ),
    /// How well the sender is. It travels with the digests.
    Health(HealthReport),
    /// How long a member has been down, as far as the sender knows. It travels with the digests.
    Down {
        node: NodeId,
        for_ms: u64,
    },
    /// The slots whose checks the sender can relay. It goes to the peers in the sender's
    /// zone, on each new connection and whenever it changes.
    RelayOffer(SlotSet),
    /// Whether the sender holds any key. It is sent on each new connection and whenever it changes.
    HoldsKeys(bool),
    /// The message that `ClusterVersion::INVENTED` adds. It says nothing, and travels with the
    /// digests. It must stay the last variant, so that the others are encoded as they are shipped.
    #[cfg(any(test, feature = "test-util"))]
    Invented,
}

/// What a node's neighbours compare themselves with, to tell whether they are fit to own slots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HealthReport {
    /// Whether at least half of the links to its neighbours lose next to no packets.
    pub(crate) hears_peers_well: bool,
    /// `None` if its file system reports no size.
    pub(crate) disk_space: Option<DiskSpace>,
    pub(crate) trusts_clock: bool,
    /// The share of the last few seconds in which it waited for the CPU or for a slow disk.
    pub(crate) stall_percent: u8,
    /// The checks that it was offered in those seconds, including forwarded and refused ones.
    pub(crate) checks_per_second: u64,
}

/// Splits a consensus message into one or more frames.
pub(crate) fn consensus_frames(message: &ConsensusMessage) -> Vec<PeerFrame> {
    let parts = message.clone().split();
    parts.into_iter().map(PeerFrame::Consensus).collect()
}

/// Splits roster entries into zero or more frames.
pub(crate) fn roster_frames<'a>(
    entries: impl IntoIterator<Item = &'a RosterEntry>,
) -> Vec<PeerFrame> {
    let entries: Vec<RosterEntry> = entries.into_iter().cloned().collect();
    entries
        .chunks(MAX_ROSTER_ENTRIES)
        .map(|chunk| PeerFrame::Roster(chunk.to_vec()))
        .collect()
}

#[cfg(test)]
mod tests;
