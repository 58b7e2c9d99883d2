//! The in-memory table of all key states on a node, and their disk and wire formats.
//!
//! [`Table`] owns the parts. Keys are spread over 256 lock stripes by the top bits of their
//! hash, so each slot lies within one stripe.
//!
//! | module | responsibility |
//! |---|---|
//! | [`query`], [`key`] | checks, peeks, reservations, refunds, resets and overrides of one key |
//! | [`key_index`], [`slot_reader`] | finding and reading the keys of a listing |
//! | [`commit`] | commit sequence numbers; collects changed keys into a commit record |
//! | [`stripes`], [`stripe`], [`record_map`] | the locks, one stripe's data, and its hash table |
//! | [`slots`], [`slot_states`], [`slot_clocks`] | whether each slot is served, its clock and its log position |
//! | [`quarantines`], [`quarantine_map`] | keys and slots that get no grants because their counts were lost |
//! | [`shadow_counts`] | the counts of shadow limits, which are kept apart from all of the above |
//! | [`tenure`] | the tags that keep a refund from taking the permits of another grant |
//! | [`system_rows`], [`system_row_map`] | the cluster's own rows, which hold its policies |
//! | [`evictor`], [`memory`] | expiry, eviction to the store, and memory accounting |
//! | [`key_budget`], [`census`] | bounding and counting each policy's keys |
//! | [`checkpoint`], [`load`] | rows written to and read from the store |
//! | [`apply`] | commit records replayed from the WAL or received from a slot's owner |
//! | [`fuzzy_snapshot`], [`staging`] | slot snapshots: taking one, and verifying it on receipt |
//! | [`codec`], [`commit_record`], [`manifest`], [`positions`] | binary formats |
//!
//! # Invariants
//!
//! **Locking.** At most one stripe is locked at a time, and nothing blocks under its lock once the
//! node has started. The layout registry's lock may be taken under a stripe lock, never the
//! reverse.
//!
//! **Serving.** Whether a slot is served is checked under its stripe's lock, so nothing is granted
//! in a slot after [`slots::Slots::freeze`] returns. A slot is served at most once per
//! installation: it must be installed again after a freeze or a restart.
//!
//! **Time.** Callers pass the node's clock, and the table converts it to the slot's. Each stripe
//! remembers the latest time it has seen and never uses an earlier one, so a caller may read the
//! clock once for a whole batch, before taking any lock.

pub(crate) mod apply;
mod census;
pub(crate) mod checkpoint;
pub mod codec;
mod commit;
pub mod commit_record;
mod evictor;
mod fuzzy_snapshot;
pub(crate) mod key;
mod key_budget;
mod key_index;
mod key_table;
pub(crate) mod load;
pub(crate) mod manifest;
mod memory;
pub(crate) mod positions;
mod prefetch;
mod quarantine_map;
mod quarantines;
mod query;
mod record_map;
mod row_store;
mod shadow_counts;
pub(crate) mod slot_clocks;
mod slot_reader;
mod slot_states;
mod slots;
pub mod staging;
mod stripe;
mod stripes;
mod sync;
mod system_row_map;
pub mod system_rows;
mod tenure;
#[cfg(test)]
mod tests;
pub(crate) mod top_keys;

pub(crate) use apply::{GroupOutcome, ReplicaApplier};
pub(crate) use census::Census;
pub(crate) use checkpoint::CheckpointCursor;
pub(crate) use commit::TakenCommit;
pub(crate) use evictor::TableCapacity;
pub use fuzzy_snapshot::FuzzySnapshot;
pub(crate) use key::LockedKey;
pub(crate) use key_budget::KeyBudget;
pub(crate) use key_index::{IdRange, IndexQuery, Property};
pub use key_table::Table;
pub(crate) use load::{PreparedSlot, ReloadOutcome, TableLoadError};
pub(crate) use prefetch::prefetch_str;
pub(crate) use query::{
    AppliedUpdate, CheckOutcome, Decided, KeyDetails, KeyQuery, KeyUpdate, KeyUsage, LayerChange,
    LimitDetails, NoVerdict, Turn, Unusable, UpdateError, WaiterQuery,
};
pub(crate) use row_store::RowStore;
pub(crate) use shadow_counts::RequestKind;
pub(crate) use slot_reader::{KeyCopy, SlotReader};
pub(crate) use slot_states::NotInstalled;
pub(crate) use tenure::Tenure;

pub(crate) use ratelimit_algorithm::reservation::ReservationRequest;
