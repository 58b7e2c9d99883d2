//! MAY IT PASS: policies, the sliding window, key states and the table that holds them.
//!
//! - [`policy`]: the limits that hold for a key; [`descriptors`]: which policy and key Envoy means;
//!   [`longest_prefix`]: which of many prefixes holds for a key.
//! - [`window`]: how a limit holds in every real interval; [`slot_clock`]: the time by which it does.
//! - [`key_state`]: what is counted of one key, in [`bucket_lists`], and its [`reservation`]s;
//!   [`shape`]: the windows under which it was counted.
//! - [`table`]: the states of all keys, where checks are decided; [`slot_clocks`], [`slot_bits`]: what is
//!   read of slots without its locks.
//! - [`codec`]: a state as bytes; [`commit_record`]: all that has changed since the last commit, and
//!   [`one_bucket`]: what most groups of it say.
//! - [`installed`], [`positions`]: what is stored of whole slots; [`transfer`]: how one goes to another node.
//! - [`top_keys`]: which keys are asked for most.
#![cfg_attr(
    not(test),
    warn(clippy::arithmetic_side_effects, clippy::float_arithmetic)
)]
#![warn(clippy::wildcard_enum_match_arm)]

#[cfg(feature = "server")]
mod bucket_lists;
#[cfg(feature = "server")]
pub(crate) mod codec;
#[cfg(feature = "server")]
pub(crate) mod commit_record;
pub mod descriptors;
#[cfg(feature = "server")]
pub(crate) mod installed;
#[cfg(feature = "server")]
mod key_state;
pub(crate) mod longest_prefix;
#[cfg(feature = "server")]
mod one_bucket;
pub mod policy;
#[cfg(feature = "server")]
pub(crate) mod positions;
#[cfg(feature = "server")]
pub(crate) mod reservation;
#[cfg(feature = "server")]
pub(crate) mod shape;
#[cfg(feature = "server")]
mod slot_bits;
#[cfg(feature = "server")]
mod slot_clock;
#[cfg(feature = "server")]
mod slot_clocks;
#[cfg(feature = "server")]
pub(crate) mod table;
#[cfg(feature = "server")]
pub(crate) mod top_keys;
#[cfg(feature = "server")]
pub(crate) mod transfer;
#[cfg(feature = "server")]
pub(crate) mod window;

#[cfg(feature = "server")]
pub(crate) use reservation::MAX_RESERVATIONS;
#[cfg(feature = "server")]
pub(crate) use slot_bits::AtomicSlotSet;
#[cfg(feature = "server")]
pub(crate) use slot_clock::{
    ClockStamp, SlotClock, StartupClocks, resume_slot_clock, slot_to_real_ms,
};
#[cfg(feature = "server")]
pub(crate) use slot_clocks::SlotClocks;

#[cfg(feature = "server")]
pub use key_state::{CostAboveLimit, KeyState, Verdict};
