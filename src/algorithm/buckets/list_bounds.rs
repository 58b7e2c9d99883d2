//! Locates each limit's buckets in a shared array.

use std::ops::Range;

use ratelimit_core::policy::MAX_LIMITS;

/// The lengths of [`MAX_LIMITS`] lists that are stored back to back.
#[derive(Debug, Clone, Copy)]
pub(super) struct ListBounds {
    lens: [u8; MAX_LIMITS],
}

impl ListBounds {
    pub(super) const EMPTY: Self = Self {
        lens: [0; MAX_LIMITS],
    };

    /// Maximum length of one list.
    pub(super) const MAX_LEN: usize = u8::MAX as usize;

    /// The combined length of all lists.
    #[inline]
    pub(super) fn total(self) -> usize {
        self.lens.into_iter().map(usize::from).sum()
    }

    #[inline]
    pub(super) fn range(self, list: usize) -> Range<usize> {
        let start = self.lens[..list].iter().copied().map(usize::from).sum();
        start..start + usize::from(self.lens[list])
    }

    pub(super) const fn increment(&mut self, list: usize) {
        self.lens[list] += 1;
    }

    pub(super) fn decrease(&mut self, list: usize, count: usize) {
        self.lens[list] -= u8::try_from(count).expect("count is at most the list's length");
    }
}
