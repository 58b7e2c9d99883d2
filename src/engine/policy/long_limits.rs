//! The limits whose usage takes so long to expire that a change of the policies must not drop it.

use ratelimit_core::policy::{Limit, Limits, Policy};

pub(crate) const DAY_MS: u64 = 86_400_000;

/// The limits of `policy` whose window, refill or period is a day or more.
pub(crate) fn long_limits(policy: &Policy) -> impl Iterator<Item = Limit> {
    let limits = policy.all_limits().flat_map(Limits::as_slice).copied();
    limits.filter(|limit| limit.window_ms() >= DAY_MS)
}
