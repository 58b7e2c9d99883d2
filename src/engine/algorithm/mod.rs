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

pub(crate) mod backlog;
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
pub(crate) mod layout;
mod lease;
mod low_water;
mod quarantine;
pub(crate) mod reservation;
mod slot_clock;
#[cfg(test)]
mod tests;
mod token_bucket;
mod verdict;
pub(crate) mod window;
mod window_counts;

pub(crate) use block::Block;
pub use context::LimitContext;
pub(crate) use context::{CalendarTime, OpenReservations, WallClock, WallTime};
pub(crate) use extended::ExtendedState;
pub(crate) use key_name::KeyNameRef;
pub use key_state::KeyState;
pub(crate) use layers::Layers;
pub(crate) use lease::LeaseTerms;
pub use quarantine::Quarantine;
pub(crate) use slot_clock::{ClockStamp, SlotClock, StartupClocks, resume_slot_clock};
pub use slot_clock::{real_to_slot_ms, slot_to_real_ms};
pub use verdict::{CostAboveLimit, Verdict};
pub(crate) use verdict::{LimitUsage, to_real_ms};
