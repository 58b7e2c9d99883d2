//! What a decision depends on besides the key's counts.

use std::fmt::Debug;

use ratelimit_core::policy::{Limits, MAX_LIMITS, TimeZone, Tolerance};
use ratelimit_core::types::SlotTime;

/// The circumstances of one operation on a key. A [`SlotTime`] converts into a context that
/// suffices for sliding windows and token buckets.
#[derive(Debug, Clone, Copy)]
pub struct LimitContext<'a> {
    pub now: SlotTime,
    /// Required to decide a calendar quota. Without it, a quota stays in its stored period.
    pub calendar: Option<CalendarTime<'a>>,
    /// Required to decide a concurrency limit.
    pub open: OpenReservations,
    /// If set, each sliding window keeps this share of its permits in reserve.
    pub tolerance: Option<Tolerance>,
    /// How many retired counters a change of limits may leave.
    pub retired_capacity: RetiredCapacity,
}

impl<'a> LimitContext<'a> {
    /// Creates a context for calendar quotas, in which it is exactly `unix_ms` by the wall clock.
    pub const fn with_wall_time(now: SlotTime, unix_ms: u64, zone: &'a TimeZone) -> Self {
        let wall = WallTime {
            unix_ms,
            max_error_ms: 0,
            is_confirmed: false,
        };
        Self {
            now,
            calendar: Some(CalendarTime {
                wall,
                zone,
                reset_day: 1,
            }),
            open: OpenReservations::NONE,
            tolerance: None,
            retired_capacity: RetiredCapacity::Small,
        }
    }
}

impl LimitContext<'_> {
    /// The highest cost that `limits` can ever grant.
    pub(crate) fn max_cost(&self, limits: &Limits) -> u64 {
        match self.tolerance {
            Some(tolerance) => tolerance.usable(limits).min_permits(),
            None => limits.min_permits(),
        }
    }
}

impl From<SlotTime> for LimitContext<'_> {
    #[inline]
    fn from(now: SlotTime) -> Self {
        Self {
            now,
            calendar: None,
            open: OpenReservations::NONE,
            tolerance: None,
            retired_capacity: RetiredCapacity::Small,
        }
    }
}

/// How many [retired](crate::KeyState::has_retired_counters) counters a key has room for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetiredCapacity {
    /// For inline limits, which any caller can change, and for rows before cluster version 3.
    Small,
    /// About as many as fit into a row.
    Large,
}

impl RetiredCapacity {
    pub(crate) const fn max_counters(self) -> usize {
        match self {
            Self::Small => 2 * MAX_LIMITS,
            Self::Large => 12 * MAX_LIMITS,
        }
    }
}

/// A reading of the wall clock. The true time is within `max_error_ms` of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WallTime {
    pub unix_ms: u64,
    pub max_error_ms: u64,
    /// Whether a majority of the cluster, or the operator, has confirmed the clock.
    pub is_confirmed: bool,
}

impl WallTime {
    pub(super) const fn earliest_ms(self) -> u64 {
        self.unix_ms.saturating_sub(self.max_error_ms)
    }

    pub const fn latest_ms(self) -> u64 {
        self.unix_ms.saturating_add(self.max_error_ms)
    }
}

/// The source of [`WallTime`].
pub trait WallClock: Debug + Send + Sync {
    /// Returns `None` while the clock cannot be trusted. Must not block.
    fn read(&self) -> Option<WallTime>;
}

/// The wall time, and the calendar of one key.
#[derive(Debug, Clone, Copy)]
pub struct CalendarTime<'a> {
    pub wall: WallTime,
    pub zone: &'a TimeZone,
    /// The day on which months start, from 1 to 31.
    pub reset_day: u8,
}

/// A summary of the reservations that a key has open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenReservations {
    pub count: u64,
    pub(super) first_expiry: SlotTime,
    pub(super) last_expiry: SlotTime,
}

impl OpenReservations {
    pub(super) const NONE: Self = Self {
        count: 0,
        first_expiry: SlotTime::ZERO,
        last_expiry: SlotTime::ZERO,
    };
}
