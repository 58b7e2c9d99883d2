//! How long a key gets no grants after its counts were lost.

use crate::policy::MAX_WINDOW_MS;
use crate::types::SlotTime;

/// A loss of counts. An affected key may already have used its whole limit, so it gets no grants
/// until one window of its current policy has passed since the loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Quarantine {
    /// When the counts were lost.
    pub(crate) since: SlotTime,
    /// When all of them would have expired. The quarantine ends then, even for a longer window.
    pub(crate) until: SlotTime,
}

impl Quarantine {
    /// A loss of counts whose windows are unknown.
    pub(crate) const fn new(since: SlotTime) -> Self {
        Self::with_window(since, MAX_WINDOW_MS)
    }

    /// A loss of counts whose windows were at most `window_ms` long.
    pub(crate) const fn with_window(since: SlotTime, window_ms: u64) -> Self {
        let until = since.plus_ms(window_ms).plus_ms(1);
        Self { since, until }
    }

    /// The time left, or 0, for a key whose longest window is `window_ms`.
    pub(crate) fn left_ms(self, window_ms: u64, now: SlotTime) -> u64 {
        let window_end = Self::with_window(self.since, window_ms).until;
        window_end.min(self.until).ms_since(now)
    }

    /// A quarantine that lasts at least as long as both, for every window.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            since: self.since.max(other.since),
            until: self.until.max(other.until),
        }
    }
}
