//! Slot transfers: copying the state of slots between nodes.
//!
//! A node that should hold a slot *catches up* without pausing the owner. The owner subscribes it
//! to the slot's commits, records the slot's position, and then sends a *fuzzy snapshot*, which
//! holds every commit up to that position and possibly later ones. Commits carry absolute counts,
//! so the receiver installs the snapshot, replays the buffered commits on top, and follows from
//! there. A new replica and a new owner both get their data this way.
//!
//! A follower that was only briefly away needs no snapshot. If its copy is complete and of the
//! current epoch, the owner sends the commits that it has missed, provided that they are still in
//! the backlog. The follower applies them under the same rule as any other commit (R1). Consensus
//! then sees a copy that is up to date.
//!
//! A proposer that lacks the newest data (T5) requests the same kind of snapshot from an acceptor.
//! The slot is frozen then, so the snapshot is exact, and is sent without a rate limit.
//!
//! Each slot's rows are verified against the sender's digest before consensus sees them.
//!
//! Consensus receives a transfer in *parts* of a few thousand keys, because the controller handles
//! no other input while it installs a part. A slot is never split between parts.
//!
//! [`sender`] and [`receiver`] handle the chunks of a single transfer. [`OutgoingTransfers`] and
//! [`IncomingTransfers`] run them as tasks on the controller's thread.

mod incoming;
mod outgoing;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;

pub(crate) use incoming::{IncomingTransfers, TransferPart, TransferRequest};
pub(crate) use outgoing::OutgoingTransfers;
