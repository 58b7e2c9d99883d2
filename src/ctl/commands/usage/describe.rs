//! The words that both forms of `usage` print.

use ratelimit_core::policy::Algorithm;
use ratelimit_presentation::json::{BlockBody, LimitUsage};

use crate::format::duration;

pub(super) fn kind(usage: &LimitUsage) -> String {
    usage.kind.as_str().replace('_', " ")
}

pub(super) fn window(usage: &LimitUsage) -> String {
    match usage.definition.algorithm() {
        Algorithm::SlidingWindow | Algorithm::TokenBucket(_) => duration(usage.window_ms),
        Algorithm::CalendarQuota(period) => period.to_string(),
        Algorithm::Concurrency => String::new(),
    }
}

/// The name by which an import finds a calendar quota. Other limits have none.
pub(super) fn quota(usage: &LimitUsage) -> String {
    match usage.definition.algorithm() {
        Algorithm::CalendarQuota(period) => format!("calendar-{period}"),
        _ => String::new(),
    }
}

pub(super) fn block(block: &BlockBody) -> String {
    match block.expires_in_ms {
        Some(ms) => format!("blocked for {}", duration(ms)),
        None => "blocked".to_owned(),
    }
}
