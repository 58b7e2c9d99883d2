//! The wall clock as calendar quotas see it.

use std::time::Duration;

use super::clock;
use crate::algorithm::{WallClock, WallTime};

/// Decides whether the wall clock can be trusted.
#[derive(Debug)]
pub(crate) struct WallClockMonitor {
    /// `None` if the operator does not trust the wall clock at all.
    max_error_ms: Option<u64>,
}

impl WallClockMonitor {
    pub(super) fn new(max_error: Option<Duration>) -> Self {
        Self {
            max_error_ms: max_error.and_then(|error| error.as_millis().try_into().ok()),
        }
    }
}

impl WallClock for WallClockMonitor {
    fn read(&self) -> Option<WallTime> {
        Some(WallTime {
            unix_ms: clock::wall_now_ms(),
            max_error_ms: self.max_error_ms?,
        })
    }
}
