//! The in-memory table of all key states on a node, and their disk and wire formats.
//!
//! [`Table`] owns the parts. Keys are spread over 256 lock stripes by the top bits of their
//! hash, so each slot lies within one stripe.
//!
//! | module | responsibility |
//! |---|---|
//! | [`query`], [`key`] | checks, peeks, reservations, refunds, resets and overrides of one key |
//! | [`slot_reader`] | reading the keys of a listing |
//! | [`commit`] | commit sequence numbers; collects changed keys into a commit record |
//! | [`stripes`], [`stripe`] | the locks, and the data behind each |
//! | [`slots`], [`slot_clocks`] | whether each slot is served, its clock and its log position |
//! | [`quarantines`] | keys and slots that get no grants because their counts were lost |
//! | [`system_rows`] | the cluster's own rows, which hold its policies |
//! | [`cursor`] | walking through the table in short steps |
//! | [`sweep`], [`evictor`] | dropping expired states, and evicting live ones to the store |
//! | [`key_budget`], [`census`] | bounding and counting each policy's keys |
//! | [`held_tolerance`] | the reserve that each policy's decisions keep |
//! | [`key_search`] | finding a key that is in no index |
//! | [`persistence`] | copying states to and from the store and other nodes |
//! | [`codec`], [`versions`] | binary formats, and which of them may be written |
//!
//! # Invariants
//!
//! **Locking.** At most one stripe is locked at a time, and nothing blocks under its lock once the
//! node has started. Background work visits a few hundred keys per lock. Only rare work, such as a
//! resize or a snapshot, reads a whole stripe.
//!
//! **Serving.** Whether a slot is served is checked under its stripe's lock, so nothing is granted
//! in a slot after [`slots::Slots::freeze`] returns. A slot is served at most once per
//! installation: it must be installed again after a freeze or a restart.
//!
//! **Time.** Callers pass the node's clock, and the table converts it to the slot's. Each stripe
//! remembers the latest time it has seen and never uses an earlier one, so a caller may read the
//! clock once for a whole batch, before taking any lock.

mod census;
pub mod codec;
mod commit;
mod cursor;
mod evictor;
mod held_tolerance;
pub(crate) mod key;
mod key_budget;
mod key_search;
mod key_table;
pub mod persistence;
mod quarantines;
mod query;
pub(crate) mod slot_clocks;
mod slot_reader;
mod slots;
mod stripe;
mod stripes;
mod sweep;
mod sync;
pub mod system_rows;
#[cfg(test)]
mod tests;
mod versions;
#[cfg(test)]
pub(crate) mod visits;

pub(crate) use census::Census;
pub(crate) use commit::TakenCommit;
pub(crate) use evictor::TableCapacity;
pub(crate) use held_tolerance::HeldTolerance;
pub(crate) use key::{LockedKey, SyncedCommits};
pub(crate) use key_budget::KeyBudget;
pub(crate) use key_search::KeySearch;
pub use key_table::Table;
pub(crate) use persistence::apply::{GroupOutcome, ReplicaApplier};
pub(crate) use persistence::checkpoint::CheckpointCursor;
pub use persistence::fuzzy_snapshot::FuzzySnapshot;
pub(crate) use persistence::load::{PreparedSlot, ReloadOutcome, TableLoadError};
pub(crate) use persistence::row_store::RowStore;
pub(crate) use query::{
    AppliedUpdate, CheckOutcome, KeyDetails, KeyQuery, KeyUnavailable, KeyUpdate, KeyUsage,
    LayerChange, LimitDetails, NoVerdict, StampedVerdict, UpdateError, WaiterQuery,
};
pub(crate) use slot_reader::{KeyCopy, SlotReader};
pub(crate) use stripe::key_index::{IdRange, IndexQuery, Property};
pub(crate) use stripe::prefetch::prefetch_str;
pub(crate) use stripe::shadow_counts::RequestKind;
pub(crate) use stripe::slot_states::NotInstalled;
pub(crate) use stripe::tenure::Tenure;
pub(crate) use sweep::{Sweep, SweepBudget};
pub(crate) use versions::NodeVersions;

pub(crate) use ratelimit_algorithm::reservation::ReservationRequest;
