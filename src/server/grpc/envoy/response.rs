//! Builds a `RateLimitResponse` from the outcomes of its descriptors.

use ratelimit_core::protocol::client::{WireDecision, WireSource};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::{FailPoint, fail_point};
use ratelimit_core::types::{HeaderStyle, Quota, QuotaUsage, ceil_seconds, render_quotas};
use ratelimit_engine::CheckResult;

use super::messages::{
    Code, DescriptorStatus, HeaderValue, Kind, ProtoDuration, RateLimit, RateLimitResponse, Struct,
    Unit, Value,
};
use crate::grpc::call::GrpcCheck;

pub(super) const DAY_MS: u64 = 24 * 3_600_000;

/// The result for one descriptor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DescriptorOutcome {
    over_limit: bool,
    remaining: u64,
    /// `None` if no limit applies, or the check failed and is not [refused](is_refusal).
    limit: Option<DecidingLimit>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct DecidingLimit {
    policy: String,
    permits: u64,
    window_ms: u64,
    /// The key's counts were unavailable, so its usage is unknown.
    degraded: bool,
    /// A block or a pause has denied the descriptor.
    is_blocked: bool,
    reset_after_ms: u64,
    replenish_after_ms: u64,
    /// Set if the descriptor is denied and can be retried.
    retry_after_ms: Option<u64>,
}

impl DescriptorOutcome {
    /// For a descriptor that no limit was applied to.
    pub(super) const fn allowed() -> Self {
        Self {
            over_limit: false,
            remaining: 0,
            limit: None,
        }
    }

    /// Reports the maximum as remaining, like Envoy's reference service.
    pub(super) const fn unlimited() -> Self {
        Self {
            over_limit: false,
            remaining: u64::MAX,
            limit: None,
        }
    }

    /// Reports a limit of zero, like Envoy's reference service. Without `retry_after_ms` it resets
    /// in a day, because a client that gets no reset time retries immediately.
    pub(super) fn blocked(policy: &str, retry_after_ms: Option<u64>) -> Self {
        Self {
            over_limit: true,
            remaining: 0,
            limit: Some(DecidingLimit {
                policy: policy.to_owned(),
                permits: 0,
                window_ms: DAY_MS,
                degraded: false,
                is_blocked: true,
                reset_after_ms: retry_after_ms.unwrap_or(DAY_MS),
                replenish_after_ms: retry_after_ms.unwrap_or(DAY_MS),
                retry_after_ms,
            }),
        }
    }

    pub(super) fn decided(check: &GrpcCheck, result: &CheckResult) -> Self {
        let policy = check.policy_name();
        let limit = match result {
            Ok(decision) if decision.source == WireSource::Unlimited => return Self::unlimited(),
            Ok(decision) if decision.source == WireSource::Blocked => {
                return if decision.allowed {
                    Self::allowed()
                } else {
                    Self::blocked(policy, Some(decision.retry_after_ms))
                };
            }
            Ok(decision) => Some(DecidingLimit::new(policy, decision)),
            Err(error) => is_refusal(error).then(|| DecidingLimit {
                policy: policy.to_owned(),
                permits: 0,
                window_ms: 0,
                degraded: true,
                is_blocked: false,
                reset_after_ms: 0,
                replenish_after_ms: 0,
                retry_after_ms: error.retry_after_ms(),
            }),
        };
        Self {
            over_limit: is_over_limit(result),
            remaining: result.as_ref().map_or(0, |decision| decision.remaining),
            limit,
        }
    }

    fn into_status(self) -> DescriptorStatus {
        // Envoy derives its own headers from `current_limit`, which would be wrong if the usage is
        // unknown.
        let limit = self.limit.filter(|limit| !limit.degraded);
        // Envoy drops fractions of a second, so round up.
        let duration_until_reset = limit.as_ref().map(|limit| {
            let seconds = ceil_seconds(limit.retry_after_ms.unwrap_or(limit.reset_after_ms));
            ProtoDuration {
                seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
                nanos: 0,
            }
        });
        DescriptorStatus {
            code: status_code(self.over_limit),
            limit_remaining: saturate_u32(self.remaining),
            duration_until_reset,
            current_limit: limit.map(|limit| RateLimit {
                requests_per_unit: saturate_u32(limit.permits),
                unit: unit(limit.window_ms) as i32,
                name: limit.policy,
            }),
        }
    }
}

impl DecidingLimit {
    fn new(policy: &str, decision: &WireDecision) -> Self {
        let reset_after_ms = match decision.reset_after_ms {
            // The cost exceeds the limit and the window is empty. A reset time of zero would cause
            // a retry loop.
            0 if !decision.allowed => decision.window_ms,
            ms => ms,
        };
        Self {
            policy: policy.to_owned(),
            permits: decision.limit,
            window_ms: decision.window_ms,
            degraded: decision.source == WireSource::Degraded,
            is_blocked: decision.is_blocked(),
            reset_after_ms,
            replenish_after_ms: decision.replenish_after_ms,
            retry_after_ms: Some(decision.retry_after_ms).filter(|&ms| ms > 0),
        }
    }
}

/// Whether the check was denied, its cost exceeds the limit, or it is refused. Reporting that as an
/// error would make Envoy fail open.
pub(super) const fn is_over_limit(result: &CheckResult) -> bool {
    match result {
        Ok(decision) => !decision.allowed,
        Err(error) => !error.may_fail_open(),
    }
}

/// Whether `error` is answered with an `OVER_LIMIT` that is marked, because it says nothing about
/// the key's usage.
pub(super) const fn is_refusal(error: &WireError) -> bool {
    !error.may_fail_open() && !matches!(error, WireError::CostAboveLimit { .. })
}

/// A marked `OVER_LIMIT` for a request of which no descriptor was counted.
pub(super) fn build_refusal(descriptors: usize, reason: &str) -> RateLimitResponse {
    let status = DescriptorStatus {
        code: status_code(true),
        ..DescriptorStatus::default()
    };
    let fields = [
        ("degraded", Kind::BoolValue(true)),
        ("error", Kind::StringValue(reason.to_owned())),
    ];
    let fields = fields.map(|(name, kind)| (name.to_owned(), Value { kind: Some(kind) }));
    RateLimitResponse {
        overall_code: status_code(true),
        statuses: vec![status; descriptors],
        dynamic_metadata: Some(Struct {
            fields: fields.into(),
        }),
        ..RateLimitResponse::default()
    }
}

/// Whether the result is not based on the key's counts.
pub(super) fn is_degraded(result: &CheckResult) -> bool {
    match result {
        Ok(decision) => decision.source == WireSource::Degraded,
        Err(_) => true,
    }
}

pub(super) fn build_response(
    outcomes: Vec<DescriptorOutcome>,
    style: HeaderStyle,
) -> RateLimitResponse {
    fail_point(FailPoint::Render);
    // Envoy's own headers describe the limit with the fewest permits left, even if another has denied
    // the request. With 58 requests and 4,000 credits left, a cost of 6,000 must show the credits.
    let denials = outcomes.iter().filter(|outcome| outcome.over_limit);
    let left_at_denial = denials.map(|outcome| outcome.remaining).min();
    let into_status = |mut outcome: DescriptorOutcome| {
        if !outcome.over_limit && left_at_denial.is_some_and(|left| outcome.remaining <= left) {
            outcome.limit = None;
        }
        outcome.into_status()
    };
    RateLimitResponse {
        overall_code: status_code(left_at_denial.is_some()),
        response_headers_to_add: response_headers(&outcomes, style),
        dynamic_metadata: outage_metadata(&outcomes),
        statuses: outcomes.into_iter().map(into_status).collect(),
        ..RateLimitResponse::default()
    }
}

/// `degraded: true` if any descriptor was decided without its counts, for Envoy's access log.
fn outage_metadata(outcomes: &[DescriptorOutcome]) -> Option<Struct> {
    let is_degraded = outcomes
        .iter()
        .filter_map(|outcome| outcome.limit.as_ref())
        .any(|limit| limit.degraded);
    let kind = Some(Kind::BoolValue(true));
    is_degraded.then(|| Struct {
        fields: [("degraded".to_owned(), Value { kind })].into(),
    })
}

/// Describes every limit whose usage is known, and says when all denials will have ended.
fn response_headers(outcomes: &[DescriptorOutcome], style: HeaderStyle) -> Vec<HeaderValue> {
    let mut headers = Vec::new();
    if style == HeaderStyle::None {
        return headers;
    }

    let limits = outcomes
        .iter()
        .filter_map(|outcome| Some((outcome, outcome.limit.as_ref()?)));
    let quotas: Vec<_> = limits
        .clone()
        .filter(|(_, limit)| !limit.degraded)
        .map(|(outcome, limit)| Quota {
            name: limit.policy.as_str(),
            permits: limit.permits,
            // A limit of zero has a window only because Envoy's status needs a unit.
            window_ms: if limit.permits == 0 {
                0
            } else {
                limit.window_ms
            },
            is_concurrency: limit.window_ms == 0,
            usage: Some(QuotaUsage {
                remaining: outcome.remaining,
                reset_after_ms: limit.reset_after_ms,
                replenish_after_ms: limit.replenish_after_ms,
                retry_after_ms: outcome
                    .over_limit
                    .then(|| limit.retry_after_ms.unwrap_or(limit.reset_after_ms)),
                is_blocked: limit.is_blocked,
            }),
        })
        .collect();
    render_quotas(&quotas, style, |name, value| {
        headers.push(header(name, value));
    });

    let retry_after_ms = limits
        .filter(|(outcome, _)| outcome.over_limit)
        .filter_map(|(_, limit)| limit.retry_after_ms);
    if let Some(ms) = retry_after_ms.max() {
        headers.push(header("retry-after", ceil_seconds(ms).to_string()));
    }
    headers
}

fn header(name: &str, value: String) -> HeaderValue {
    HeaderValue {
        key: name.to_owned(),
        value,
    }
}

const fn status_code(over_limit: bool) -> i32 {
    if over_limit {
        Code::OverLimit as i32
    } else {
        Code::Ok as i32
    }
}

/// A month or a year has 30 or 365 days in a descriptor's limit, and 31 or 366 in a calendar quota.
const fn unit(window_ms: u64) -> Unit {
    match window_ms {
        1000 => Unit::Second,
        60_000 => Unit::Minute,
        3_600_000 => Unit::Hour,
        _ if !window_ms.is_multiple_of(DAY_MS) => Unit::Unknown,
        _ => match window_ms / DAY_MS {
            1 => Unit::Day,
            7 => Unit::Week,
            30 | 31 => Unit::Month,
            365 | 366 => Unit::Year,
            _ => Unit::Unknown,
        },
    }
}

fn saturate_u32(permits: u64) -> u32 {
    u32::try_from(permits).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(
        remaining: u64,
        reset_after_ms: u64,
        retry_after_ms: Option<u64>,
    ) -> DescriptorOutcome {
        DescriptorOutcome {
            over_limit: retry_after_ms.is_some(),
            remaining,
            limit: Some(DecidingLimit {
                policy: "login".to_owned(),
                permits: 5,
                window_ms: 60_000,
                degraded: false,
                is_blocked: false,
                reset_after_ms,
                replenish_after_ms: 1000,
                retry_after_ms,
            }),
        }
    }

    fn degraded(retry_after_ms: Option<u64>) -> DescriptorOutcome {
        let mut outcome = outcome(0, 2000, retry_after_ms);
        outcome.limit.as_mut().unwrap().degraded = true;
        outcome
    }

    #[test]
    fn duration_until_reset_is_rounded_up_and_is_the_retry_time_for_a_denial() {
        for (reset_after_ms, retry_after_ms, expected) in [
            (0, None, 0),
            (1, None, 1),
            (1000, None, 1),
            (59_001, None, 60),
            (37_000, Some(8001), 9),
        ] {
            let status = outcome(0, reset_after_ms, retry_after_ms).into_status();
            let reset = status.duration_until_reset.unwrap();
            assert_eq!((reset.seconds, reset.nanos), (expected, 0));
        }
    }

    #[test]
    fn degraded_decision_reports_no_usage() {
        let headers =
            |outcomes: &[DescriptorOutcome]| response_headers(outcomes, HeaderStyle::Both);
        assert_eq!(headers(&[degraded(None)]), []);
        let counted = headers(&[outcome(3, 2000, None)]);
        assert_eq!(counted.len(), 5);
        assert!(counted.contains(&header("ratelimit", "\"login\";r=3;t=1;a=3;w=1".to_owned())));
        assert_eq!(headers(&[degraded(None), outcome(3, 2000, None)]), counted);
        assert_eq!(degraded(None).into_status().current_limit, None);
        let denied = headers(&[degraded(Some(2000))]);
        assert_eq!(denied, [header("retry-after", "2".to_owned())]);
    }
}
