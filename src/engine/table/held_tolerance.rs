//! [`HeldTolerance`]: the reserve that the [escrow](crate::escrow) has promised for one policy.

use std::sync::atomic::{AtomicU16, Ordering};

use ratelimit_core::policy::Tolerance;

/// The tolerance whose reserve the decisions of one policy keep. They read it under the key's lock.
#[derive(Debug)]
pub(crate) struct HeldTolerance(AtomicU16);

impl Default for HeldTolerance {
    fn default() -> Self {
        Self::new()
    }
}

impl HeldTolerance {
    pub(crate) const fn new() -> Self {
        Self(AtomicU16::new(0))
    }

    #[inline]
    pub(crate) fn get(&self) -> Option<Tolerance> {
        self.0.load(Ordering::SeqCst).try_into().ok()
    }

    pub(crate) fn set(&self, tolerance: Option<Tolerance>) {
        self.0
            .store(tolerance.map_or(0, u16::from), Ordering::SeqCst);
    }
}
