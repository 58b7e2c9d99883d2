//! Bounds the number of keys that one policy may have on this node.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use ratelimit_core::protocol::error::KeyRefusal;

const UNBOUNDED: u64 = u64::MAX;

/// An estimate of a policy's number of keys, and how far the disk lets it grow.
///
/// Checks add the keys that they create. Keys also expire and move, so the maintenance thread
/// corrects the estimate with a [census](super::census).
#[derive(Debug)]
pub(crate) struct KeyBudget {
    /// Kept up to date only while some bound applies.
    keys: AtomicU64,
    /// The value of `keys` from which new keys would endanger the disk.
    disk_ceiling: AtomicU64,
}

impl KeyBudget {
    pub(crate) const fn new() -> Self {
        Self {
            keys: AtomicU64::new(0),
            disk_ceiling: AtomicU64::new(UNBOUNDED),
        }
    }

    /// Counts a new key, unless the policy has `max_keys` already or the disk has no room for it.
    #[inline]
    pub(super) fn admit(&self, max_keys: Option<u64>) -> Result<(), KeyRefusal> {
        if self.is_unbounded(max_keys) {
            // The common case writes no shared memory.
            return Ok(());
        }
        let mut admitted = Ok(());
        let increment = |keys| {
            admitted = self.require_room_beside(keys, max_keys);
            admitted.is_ok().then_some(keys + 1)
        };
        self.keys.try_update(Relaxed, Relaxed, increment).ok();
        admitted
    }

    /// Whether no new key is refused.
    #[inline]
    pub(super) fn is_unbounded(&self, max_keys: Option<u64>) -> bool {
        max_keys.is_none() && self.disk_ceiling.load(Relaxed) == UNBOUNDED
    }

    /// Fails as [`Self::admit`] would, but counts nothing.
    pub(super) fn require_room(&self, max_keys: Option<u64>) -> Result<(), KeyRefusal> {
        self.require_room_beside(self.keys(), max_keys)
    }

    fn require_room_beside(&self, keys: u64, max_keys: Option<u64>) -> Result<(), KeyRefusal> {
        if max_keys.is_some_and(|max_keys| keys >= max_keys) {
            return Err(KeyRefusal::MaxKeys);
        }
        if keys >= self.disk_ceiling.load(Relaxed) {
            return Err(KeyRefusal::DiskSpace);
        }
        Ok(())
    }

    pub(crate) fn keys(&self) -> u64 {
        self.keys.load(Relaxed)
    }

    /// Replaces the `estimated` number of keys at the start of a census with the `counted` one.
    /// Keys that were admitted meanwhile stay added.
    pub(crate) fn correct(&self, estimated: u64, counted: u64) {
        let correct = |keys: u64| Some(keys.saturating_sub(estimated) + counted);
        self.keys.try_update(Relaxed, Relaxed, correct).ok();
    }

    /// Lets the policy create `new_keys` more keys, or with `None` any number.
    pub(crate) fn set_disk_room(&self, new_keys: Option<u64>) {
        let ceiling = new_keys.map_or(UNBOUNDED, |new_keys| self.keys() + new_keys);
        self.disk_ceiling.store(ceiling, Relaxed);
    }
}

impl Default for KeyBudget {
    fn default() -> Self {
        Self::new()
    }
}
