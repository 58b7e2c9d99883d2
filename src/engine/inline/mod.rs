//! Inline policies: limits that a request supplies instead of naming a configured policy.
//!
//! Such a policy is called `NAMESPACE/NAME`, which no configured policy can be, and its counts
//! belong to that name. Everything else is derived from the request, so any node can resolve it and
//! forgetting it loses nothing.
//!
//! Each combination of windows takes one of a fixed number of [layouts](crate::algorithm::layout)
//! for as long as a key has counts under it, which can be a year. When they get scarce, new windows
//! are [rounded up](round_windows_up) to a grid whose layouts all fit, so that no caller can leave
//! another without one. Policies with other types of limit take no layout.

use std::sync::Arc;

use quick_cache::sync::Cache;

use super::policies::{ActivePolicy, PolicyRegistry, truncate_name};
use super::quarantine::QuarantineManager;
use crate::algorithm::layout::{LayoutRegistry, WindowLayout};
use crate::policy::{Limit, LimitError, Limits, MAX_WINDOW_MS, RawLimit, is_policy_name};
use crate::protocol::client::Namespace;
use crate::protocol::error::WireError;

/// About 4 MB. A miss costs only a few allocations.
const CACHE_CAPACITY: usize = 4096;

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The window of a single limit is rounded to the largest of these steps that is at most 2 % of it.
/// Each step is a multiple of the next.
const STEPS_MS: [u64; 9] = [
    DAY,
    HOUR,
    10 * MINUTE,
    MINUTE,
    10 * SECOND,
    SECOND,
    100,
    10,
    1,
];

/// The windows for a policy of several limits. The number of their combinations grows with the
/// fourth power of this length.
#[rustfmt::skip]
const COMBINABLE_WINDOWS_MS: [u64; 25] = [
    100, SECOND, 2 * SECOND, 5 * SECOND, 10 * SECOND, 15 * SECOND, 30 * SECOND,
    MINUTE, 2 * MINUTE, 5 * MINUTE, 10 * MINUTE, 15 * MINUTE, 30 * MINUTE,
    HOUR, 2 * HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR,
    DAY, 2 * DAY, 7 * DAY, 30 * DAY, 31 * DAY, 92 * DAY, MAX_WINDOW_MS,
];

/// Resolves inline policies, and caches those in use.
#[derive(Debug)]
pub(super) struct InlinePolicies {
    /// By namespace, hash of the name, and requested limits.
    cache: Cache<(Namespace, u64, Limits), Arc<ActivePolicy>>,
    quarantine: Arc<QuarantineManager>,
}

impl InlinePolicies {
    pub(super) fn new(quarantine: Arc<QuarantineManager>) -> Self {
        Self {
            cache: Cache::new(CACHE_CAPACITY),
            quarantine,
        }
    }

    /// Returns the policy with these limits, or with longer windows if
    /// layouts are scarce. Blocks for a synced write if its window is far longer than any before.
    pub(super) fn resolve(
        &self,
        namespace: Namespace,
        name: &str,
        limits: &[RawLimit],
        registry: &PolicyRegistry,
        layouts: &LayoutRegistry,
    ) -> Result<Arc<ActivePolicy>, WireError> {
        if !registry.current().allows_inline() {
            return Err(WireError::InlineLimitsDisabled);
        }
        let invalid = |reason: &str| WireError::InvalidInlineLimit {
            name: truncate_name(name),
            reason: reason.to_owned(),
        };
        if !is_policy_name(name) {
            return Err(invalid(
                "a name must have 1 to 64 letters, digits, `-`, `_`, `.` or `:`",
            ));
        }
        let count = limits.len();
        let limits: Result<Vec<Limit>, _> = limits.iter().map(|&raw| raw.try_into()).collect();
        let mut limits = limits
            .and_then(|limits| Limits::new(limits).ok_or(LimitError::Count { count }))
            .map_err(|error| invalid(&error.to_string()))?;

        let key = (namespace, registry.hasher().policy(name), limits.clone());
        if let Some(policy) = self.cache.get(&key) {
            return Ok(policy);
        }
        if !layouts.has_room_for(&WindowLayout::from_limits(&limits)) {
            limits = round_windows_up(&limits);
        }
        // Rounded up, or a client could force one blocking sync after another with slowly growing
        // windows.
        self.quarantine
            .record_window(limits.longest_window_ms().next_power_of_two())
            .map_err(|_| WireError::StorageFailed)?;
        let policy = registry
            .new_inline(&format!("{}/{name}", namespace.as_str()), limits, layouts)
            .map_err(|error| invalid(&error.to_string()))?;
        self.cache.insert(key, Arc::clone(&policy));
        Ok(policy)
    }

    /// Forgets all policies, which unpins their layouts.
    pub(super) fn clear(&self) {
        self.cache.clear();
    }
}

/// Lengthens the windows so that the result has one of about 33,000 layouts. The same permits in a
/// longer window admit nothing that the requested limit would deny.
fn round_windows_up(limits: &Limits) -> Limits {
    let with_window = |limit: &Limit, window_ms| {
        Limit::from_millis(limit.permits(), window_ms).expect("the longest window is on both grids")
    };
    if let [limit] = limits.as_slice() {
        let window_ms = limit.window_ms();
        let step = STEPS_MS.into_iter().find(|&step| step <= window_ms / 50);
        return with_window(limit, window_ms.next_multiple_of(step.unwrap_or(1))).into();
    }
    let mut rounded: Vec<Limit> = (limits.as_slice().iter())
        .map(|limit| {
            let index = COMBINABLE_WINDOWS_MS.partition_point(|&ms| ms < limit.window_ms());
            with_window(limit, COMBINABLE_WINDOWS_MS[index]).with_wide_buckets()
        })
        .collect();
    rounded.sort_by_key(|limit| limit.window_ms());
    Limits::new(rounded).expect("the number of limits is unchanged")
}

#[cfg(test)]
mod tests;
