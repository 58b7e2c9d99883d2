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
#![warn(clippy::wildcard_enum_match_arm)]

#[cfg(feature = "server")]
mod buckets;
#[cfg(feature = "server")]
mod key_state;
#[cfg(feature = "server")]
pub(crate) mod layout;
#[cfg(feature = "server")]
pub(crate) mod reservation;
#[cfg(feature = "server")]
mod slot_clock;
#[cfg(feature = "server")]
pub(crate) mod window;

#[cfg(feature = "server")]
pub(crate) use key_state::StateFlags;
#[cfg(feature = "server")]
pub use key_state::{CostAboveLimit, KeyState, Verdict};
#[cfg(feature = "server")]
pub(crate) use slot_clock::{
    ClockStamp, SlotClock, StartupClocks, resume_slot_clock, slot_to_real_ms,
};
