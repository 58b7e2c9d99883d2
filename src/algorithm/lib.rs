//! The rate-limiting algorithms, and the state that they keep for a key.
//!
//! This crate does no I/O and reads no clock; the current time is always an argument.
//!
//! # The sliding window
//!
//! "2 per minute" means at most two grants in *any* minute, not in each minute of the clock:
//!
//! ```
//! use ratelimit_algorithm::KeyState;
//! use ratelimit_core::policy::Limits;
//! use ratelimit_core::types::SlotTime;
//!
//! let limits: Limits = "2/min".parse().unwrap();
//! let mut key = KeyState::new();
//! let mut is_granted_at = |second: u64| {
//!     let now = SlotTime::from_ms(second * 1000);
//!     key.check(&limits, 1, now).unwrap().granted
//! };
//!
//! assert!(is_granted_at(50));
//! assert!(is_granted_at(55));
//! assert!(!is_granted_at(61)); // A fixed window would have started afresh.
//! assert!(is_granted_at(111)); // The first grant is over a minute old.
//! assert!(!is_granted_at(112)); // The second is not.
//! ```
//!
//! A key counts its grants in *buckets* of time. Up to a limit of 64 permits, a bucket is one
//! millisecond wide, so the key has an exact log. Above that, it is 1/120 of the window, which
//! bounds the memory of a key whatever its limit.
//!
//! A request is granted if its cost, plus the permits in every bucket that overlaps the last
//! window, is at most the limit. The oldest of those buckets counts in full, even if part of it has
//! left the window. So a permit may return up to one bucket late, but never early.
//!
//! In the code, this rule is `peek_limit` in `key_state/window_counts/mod.rs`.
//!
//! ## Why no window exceeds the limit
//!
//! Take any interval `(s, s + window]`, and let `t` be the time of its last grant. Every other
//! grant in it was made after `s`, and `s >= t - window`. So the buckets of all those grants
//! overlapped the window that ended at `t`, and were in the sum when that last grant was decided.
//! That sum, with the last grant's cost, was at most the limit.
//!
//! # Where things are
//!
//! - [`key_state`]: all that is known about one key, and the operations on it. Start here. It also
//!   follows a key through a change of its limits.
//! - [`counters`]: the sliding window, the token bucket, the calendar quota and the concurrency
//!   limit, each with its guarantee.
//! - [`overrides`]: a key's own limits, and its blocks.
//! - [`reservation`]: permits that are counted up front and settled later.
//! - [`margin`]: what a quota stores in advance, so that its grants need not wait for the disk.
//! - [`Quarantine`]: how long a key gets no grants after its counts were lost.
//! - [`SlotClock`]: the time base, which never runs ahead of real time.

#![allow(
    missing_docs,
    unnameable_types,
    clippy::missing_errors_doc,
    reason = "internal to the workspace"
)]

pub mod backlog;
mod buckets;
mod context;
mod counters;
mod key_state;
mod lease;
pub mod margin;
mod overrides;
mod quarantine;
pub mod reservation;
mod reserve;
mod slot_clock;
#[cfg(test)]
mod tests;
mod verdict;

pub use context::LimitContext;
pub use context::{CalendarTime, OpenReservations, RetiredCapacity, WallClock, WallTime};
pub use counters::any_counter::CounterSpec;
pub use counters::inheritance::Dating;
pub use counters::window;
pub use key_state::KeyState;
pub use key_state::encoding;
pub use key_state::key_name::{KeyName, KeyNameRef};
pub use lease::LeaseTerms;
pub use overrides::block::Block;
pub use overrides::layers::{LastBlock, Layers};
pub use quarantine::{Quarantine, QuarantineEnd};
pub use slot_clock::{ClockStamp, SlotClock, StartupClocks, resume_slot_clock};
pub use slot_clock::{real_to_slot_ms, slot_to_real_ms};
pub use verdict::{BlockForEffect, CostAboveLimit, Verdict};
pub use verdict::{LimitUsage, to_real_ms};
