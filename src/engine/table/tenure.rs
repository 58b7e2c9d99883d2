//! The tags that keep a refund from taking the permits of another grant.
//!
//! A refund lowers the bucket that contains its grant's time. That is right only if the grant is
//! still counted there, which can fail in three ways:
//!
//! | what has happened | why the refund is ignored |
//! |---|---|
//! | A restart or a failover has lost the grant. | The tag has another [`Tenure`]. |
//! | The key has other sliding windows, which may have missed the grant. | The tag has other windows. |
//! | The key's counts were replaced, or its windows have changed back. | The key has a [reset marker](ratelimit_algorithm::reservation). |
//!
//! A marker alone would miss a key whose state had expired before its windows changed. Token
//! buckets and calendar quotas need neither: they know since when they have been counting.

use ratelimit_core::types::{RefundTag, SplitMix64, StateId};

use ratelimit_algorithm::layout::WindowSpec;

/// One process's unbroken service of one slot, identified by a random number.
///
/// No grant is lost within a tenure, except to a corrupt row. That quarantines its key for longer
/// than the lost grants would have counted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tenure(pub(crate) u32);

impl Tenure {
    /// The tag of the grants that the key `id` gets under these sliding `windows`. Only their
    /// lengths matter.
    #[inline]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "any bits of a hash will do"
    )]
    pub(super) fn tag(self, id: StateId, windows: impl Iterator<Item = WindowSpec>) -> RefundTag {
        let hash = |spec: WindowSpec| SplitMix64::new(spec.window_ms).next();
        let windows = windows.map(hash).fold(0, u64::wrapping_add);
        let bits = self.0 ^ (id.0 as u32) ^ (windows as u32);
        RefundTag(bits.to_le_bytes())
    }
}
