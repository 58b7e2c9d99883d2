//! Inspects a SWIM packet before it is passed to `foca`.
//!
//! ```text
//! packet = header (sender, its incarnation, receiver, message)
//!          [update count (u16, big-endian), updates (identity, incarnation, state)]
//! ```
//!
//! `Announce` and `TurnUndead` carry no updates. Trailing bytes are an error.

use foca::{Header, Member, Message};
use ratelimit_core::types::NodeId;

use super::identity::MemberId;

/// The nodes that appear in a packet.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PacketSummary {
    /// The claimed sender.
    pub(super) sender: MemberId,
    /// The subjects of the updates. May contain duplicates.
    pub(super) mentioned: Vec<NodeId>,
}

/// Returns `None` unless `bytes` is exactly one valid packet.
pub(super) fn inspect(bytes: &[u8]) -> Option<PacketSummary> {
    let (header, mut rest) = postcard::take_from_bytes::<Header<MemberId>>(bytes).ok()?;
    let mut mentioned = Vec::new();
    let header_only = match header.message {
        Message::Announce | Message::TurnUndead => true,
        // We never send custom broadcasts.
        Message::Broadcast => return None,
        Message::Ping(_)
        | Message::Ack(_)
        | Message::PingReq { .. }
        | Message::IndirectPing { .. }
        | Message::IndirectAck { .. }
        | Message::ForwardedAck { .. }
        | Message::Feed
        | Message::Gossip => rest.is_empty(),
    };
    if !header_only {
        let (count, members) = rest.split_first_chunk::<2>()?;
        rest = members;
        for _ in 0..u16::from_be_bytes(*count) {
            let (member, remaining) = postcard::take_from_bytes::<Member<MemberId>>(rest).ok()?;
            mentioned.push(member.id().node);
            rest = remaining;
        }
    }
    rest.is_empty().then_some(PacketSummary {
        sender: header.src,
        mentioned,
    })
}

/// Whether the packet notifies its receiver that it was declared down.
pub(super) fn is_down_notice(bytes: &[u8]) -> bool {
    let header = postcard::take_from_bytes::<Header<MemberId>>(bytes);
    header.is_ok_and(|(header, _)| header.message == Message::TurnUndead)
}
