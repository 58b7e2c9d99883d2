//! The table of all key states of a node: striped by the top bits of their names.
//!
//! A stripe is a lock, a flat table of one-line records, and the list of those that changed since
//! the last commit. One stripe is locked at a time and nothing waits under its lock, so there is
//! no lock order to keep but one: a stripe's lock comes before that of [`crate::algorithm::layout::Shapes`].
//!
//! - [`striped`]: the table; [`stripe`], [`records`]: one stripe, and the states in it.
//! - [`stripe_slots`], [`slots`]: what is known of slots, and which are held and served.
//! - [`decide`]: checks; [`change`]: refunds, reservations and resets; [`commit`]: what a commit takes.
//! - [`load`], [`replay`]: what comes back from the store, and from the journal.
//! - [`export`], [`copying`], [`install`]: slots on their way to and from other nodes; [`follow`]: what
//!   other owners commit; [`stored_rows`]: the store, as these need it.
//! - [`upkeep`]: expiry, eviction, and what a checkpoint takes; [`pages`], [`prefetch`]: memory that is
//!   there sooner; [`sync`]: the locks and numbers of the ticket.
//!
//! **The ticket.** A change is made under its stripe's lock, which then marks the stripe in a
//! bitmap and only then reads the number of the open commit. A commit first raises that number
//! and only then reads the bitmap. So a change that read the number of a commit is swept by it or
//! by an earlier one. `storage/tests/schedules.rs` runs this very code under `shuttle`.
//!
//! **Time.** Each stripe remembers the latest time it was used at and never decides at an earlier
//! one. So time may be read before the lock is taken, once for a whole batch. Callers tell the
//! node's time; a state is judged by its slot's, which is the node's moved by the slot's offset.
//!
//! **The gate.** Whether a slot is served is decided under its stripe's lock. So once
//! [`Table::freeze`] has had that lock, nothing more is granted in the slot.

mod change;
#[cfg(feature = "server")]
pub(crate) mod codec;
mod commit;
#[cfg(feature = "server")]
pub(crate) mod commit_record;
mod copying;
mod decide;
mod export;
mod follow;
mod install;
mod load;
#[cfg(feature = "server")]
pub(crate) mod manifest;
#[cfg(feature = "server")]
pub(crate) mod one_bucket;
mod pages;
#[cfg(feature = "server")]
pub(crate) mod positions;
mod prefetch;
mod record_map;
mod replay;
mod row_store;
#[cfg(feature = "server")]
pub(crate) mod slot_clocks;
mod slot_states;
mod slots;
#[cfg(feature = "server")]
pub(crate) mod staging;
mod stripe;
mod striped;
mod sync;
#[cfg(test)]
mod tests;
#[cfg(feature = "server")]
pub(crate) mod top_keys;
mod upkeep;

pub(crate) use change::{KeyDetails, KeyUpdate, ReservationRequest, UpdateError};
pub(crate) use commit::TakenCommit;
pub(crate) use decide::{CheckOutcome, KeyQuery, quarantine_left_ms};
pub(crate) use export::{ExportError, FuzzySnapshot, SlotExport};
pub(crate) use follow::GroupOutcome;
pub(crate) use install::PreparedSlot;
pub(crate) use load::{ReloadOutcome, TableLoadError};
pub(crate) use prefetch::prefetch_str;
pub(crate) use row_store::RowStore;
pub(crate) use slots::NotInstalled;
pub(crate) use striped::{Table, TableCapacity};
pub(crate) use upkeep::CheckpointCursor;
