//! Deciding a request while each sliding window keeps the reserve of a [`Tolerance`] unused.

use std::iter::zip;

use ratelimit_core::policy::{Limits, Tolerance};

use super::verdict::Verdict;

/// A key's limits, with and without their reserves. Both count in the same buckets.
pub(crate) struct TolerantLimits<'a> {
    pub(crate) whole: &'a Limits,
    pub(crate) usable: Limits,
}

impl<'a> TolerantLimits<'a> {
    pub(crate) fn new(whole: &'a Limits, tolerance: Tolerance) -> Self {
        let usable = tolerance.usable(whole);
        Self { whole, usable }
    }

    /// Makes a verdict under the usable limits name the whole limit. Its `remaining` and its times
    /// go on leaving out the reserve.
    pub(crate) fn restore(&self, verdict: Verdict) -> Verdict {
        let mut pairs = zip(self.usable.as_slice(), self.whole.as_slice());
        let deciding = pairs.find(|&(&usable, _)| verdict.is_about(usable));
        let (_, whole) = deciding.expect("one of the limits has decided");
        Verdict {
            limit: whole.permits(),
            ..verdict
        }
    }
}
