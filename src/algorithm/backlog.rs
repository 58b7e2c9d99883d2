//! A lower bound on the time that a key's limits need to grant a backlog of permits.

use ratelimit_core::policy::{Algorithm, Limit, Limits};

use super::context::LimitContext;
use super::key_state::KeyState;

/// The least time in which `permits` more can be granted, in milliseconds, if nothing is refunded.
/// `permits` may exceed the limits. Concurrency limits are ignored.
pub fn drain_ms(state: &KeyState, limits: &Limits, permits: u64, context: LimitContext<'_>) -> u64 {
    let under_limit = |&limit: &Limit| {
        let backlog = Backlog::split(limit, permits)?;
        let cost = backlog.first.min(context.max_cost(limits));
        let verdict = state.peek(limits, cost, context).ok()?;

        // The verdict's delay may be that of another limit. Both limits recover at the same time,
        // so add the delay only if it is this limit's own.
        let first_ms = if verdict.is_about(limit) {
            verdict.retry_after_ms
        } else {
            0
        };
        Some(first_ms.saturating_add(backlog.rest_ms))
    };
    let bounds = limits.as_slice().iter().filter_map(under_limit);
    bounds.max().unwrap_or(0)
}

/// A backlog under one limit. For example, 25 permits under `10/min` take until there is room for
/// the first 5, and then two more minutes.
struct Backlog {
    /// The permits whose time depends on the key's counts. At most the limit.
    first: u64,
    /// The least time that the others take afterwards.
    rest_ms: u64,
}

impl Backlog {
    fn split(limit: Limit, permits: u64) -> Option<Self> {
        let further_windows = permits.saturating_sub(1) / limit.permits();
        let within_limit = permits.min(limit.permits());
        match limit.algorithm() {
            Algorithm::SlidingWindow => Some(Self {
                first: permits - further_windows * limit.permits(),
                rest_ms: further_windows.saturating_mul(limit.window_ms()),
            }),
            Algorithm::TokenBucket(rate) => Some(Self {
                first: within_limit,
                rest_ms: (permits - within_limit).saturating_mul(rate.period_ms.get())
                    / rate.permits,
            }),
            Algorithm::CalendarQuota(_) => {
                // The current period may be about to end. Later ones can be shorter than their
                // nominal length, as in February or when the clocks change, so each counts half.
                let whole_periods = further_windows.saturating_sub(1);
                Some(Self {
                    first: within_limit,
                    rest_ms: whole_periods.saturating_mul(limit.window_ms() / 2),
                })
            }
            Algorithm::Concurrency => None,
        }
    }
}
