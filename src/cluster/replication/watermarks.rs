//! A pair of commit sequence numbers, one per durability level.

use ratelimit_core::types::DurabilityLevel;

/// The highest sequence numbers up to which every commit is appended, and synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Watermarks {
    pub(crate) appended: u64,
    pub(crate) synced: u64,
}

impl Watermarks {
    /// Above every commit.
    pub(crate) const MAX: Self = Self::both(u64::MAX);

    pub(crate) const fn both(seq: u64) -> Self {
        Self {
            appended: seq,
            synced: seq,
        }
    }

    pub(crate) const fn get(self, level: DurabilityLevel) -> u64 {
        match level {
            DurabilityLevel::Appended => self.appended,
            DurabilityLevel::Synced => self.synced,
        }
    }

    /// The component-wise minimum.
    #[must_use]
    pub(crate) fn min(self, other: Self) -> Self {
        Self {
            appended: self.appended.min(other.appended),
            synced: self.synced.min(other.synced),
        }
    }

    /// The component-wise maximum.
    #[must_use]
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            appended: self.appended.max(other.appended),
            synced: self.synced.max(other.synced),
        }
    }

    /// For a slot that is replicated up to `self` and last changed in `last_commit`: raises each
    /// level that has reached that commit to `u64::MAX`, since nothing is outstanding at it.
    #[must_use]
    pub(crate) fn bound_for(self, last_commit: u64) -> Self {
        let bound = |mark| if last_commit > mark { mark } else { u64::MAX };
        Self {
            appended: bound(self.appended),
            synced: bound(self.synced),
        }
    }
}
