//! The rate-limiting algorithm: a conservative sliding window over one key's buckets.
//!
//! This module does no I/O and reads no clock; the current time is always an argument.
//!
//! - [`window`]: the sliding window, and the proof that it never over-admits. Start here.
//! - [`KeyState`]: one key's counts, and the check, peek and refund operations on them.
//! - [`reservation`]: permits that are counted up front and settled later.
//! - [`layout`]: the windows and bucket widths under which a key was counted.
//! - [`Quarantine`]: how long a key gets no grants after its counts were lost.
//! - [`SlotClock`]: the time base, which never runs ahead of real time.

mod buckets;
mod window_counts;
pub(crate) mod layout;
mod quarantine;
pub(crate) mod reservation;
mod slot_clock;
pub(crate) mod window;

pub(crate) use window_counts::LimitUsage;
pub use window_counts::{CostAboveLimit, KeyState, Verdict};
pub(crate) use quarantine::Quarantine;
pub(crate) use slot_clock::{
    ClockStamp, SlotClock, StartupClocks, resume_slot_clock, slot_to_real_ms,
};
