//! The rate-limiting algorithms, and the state that they keep for a key.
//!
//! This module does no I/O and reads no clock; the current time is always an argument.
//!
//! Each type of limit implements [`counter::Counter`] in a file of its own, whose documentation
//! states its guarantee and proves it:
//!
//! - [`window`]: the sliding window. Start here.
//! - [`token_bucket`]: a rate with bursts (GCRA).
//! - [`calendar`]: a quota per day, month or other period of a time zone.
//! - [`concurrency`]: a number of open reservations.
//!
//! The rest of the node sees only these:
//!
//! - [`KeyState`]: one key's counts and [`layers`], and the operations on them. It is either
//!   [`window_counts`], which is compact, or [`extended`], which can hold anything.
//! - [`reservation`]: permits that are counted up front and settled later.
//! - [`layout`]: the windows and bucket widths under which compact counts were taken.
//! - [`Quarantine`]: how long a key gets no grants after its counts were lost.
//! - [`SlotClock`]: the time base, which never runs ahead of real time.

#![allow(
    missing_docs,
    unnameable_types,
    clippy::missing_errors_doc,
    reason = "internal to the workspace"
)]

pub mod backlog;
mod block;
mod buckets;
mod calendar;
mod concurrency;
mod context;
mod counter;
mod extended;
mod key_name;
mod key_state;
mod layers;
pub mod layout;
mod lease;
mod low_water;
mod quarantine;
pub mod reservation;
mod slot_clock;
#[cfg(test)]
mod tests;
mod token_bucket;
mod verdict;
pub mod window;
mod window_counts;

pub use block::Block;
pub use context::LimitContext;
pub use context::{CalendarTime, OpenReservations, WallClock, WallTime};
pub use extended::ExtendedState;
pub use key_name::KeyNameRef;
pub use key_state::KeyState;
pub use layers::Layers;
pub use lease::LeaseTerms;
pub use quarantine::Quarantine;
pub use slot_clock::{ClockStamp, SlotClock, StartupClocks, resume_slot_clock};
pub use slot_clock::{real_to_slot_ms, slot_to_real_ms};
pub use verdict::{CostAboveLimit, Verdict};
pub use verdict::{LimitUsage, to_real_ms};
