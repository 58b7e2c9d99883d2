//! Slot snapshots: copying the state of slots between nodes.
//!
//! There are two protocols.
//!
//! **Hand-off** moves slots to a new owner in two steps. The *pre-copy* is taken while the old
//! owner still serves the slots, and the receiver writes it to disk ahead of time. After the old
//! owner has promised the new ballot and frozen the slots, the *final delta* brings the changes
//! since the pre-copy, with a digest of each slot. Grants pause for the second step only.
//!
//! **Catch-up** brings a replica up to date without pausing the owner. The owner subscribes the
//! replica to the slots' commits, records their positions, and then sends a *fuzzy snapshot*, which
//! holds every commit up to those positions and possibly later ones. Commits carry absolute counts,
//! so the replica can replay the buffered ones on top.
//!
//! [`sender`] and [`receiver`] handle the chunks of a single transfer. [`OutgoingTransfers`] and
//! [`IncomingTransfers`] run them as tasks on the controller's thread, and hold the state that
//! outlives one transfer.

mod incoming;
mod outgoing;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;

pub(super) use incoming::{FinishedTransfer, IncomingTransfers};
pub(super) use outgoing::{OutgoingTransfers, SentPreCopy};
pub(super) use receiver::{CatchUpRequest, fetch_policies};
