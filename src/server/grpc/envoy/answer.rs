//! What is told of each descriptor, and of the request.

use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitResponse;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::rate_limit::Unit;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::{
    Code, DescriptorStatus, RateLimit,
};
use envoy_types::pb::google::protobuf::Duration as ProtoDuration;

use super::headers::{headers, seconds};
use super::plan::DAY_MS;
use crate::policy::{Limit, Limits};
use crate::protocol::client::WireSource;
use crate::server::Dispatcher;
use crate::server::grpc::all::is_over;
use crate::server::grpc::ask::{Part, Policy};
use crate::server::service::{Backend, CheckResult};
use crate::types::HeaderStyle;

/// What is told of a descriptor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Told {
    pub(super) over: bool,
    /// Absent where no limit applies, or it is not known.
    pub(super) limit: Option<ToldLimit>,
    /// As Envoy's own service tells it: all there is where nothing is counted without a limit.
    remaining: u64,
}

/// The limit that decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ToldLimit {
    pub(super) policy: String,
    pub(super) permits: u64,
    pub(super) window_ms: u64,
    /// Whether the counts decided; if not, nothing is known of what is left.
    pub(super) known: bool,
    pub(super) remaining: u64,
    pub(super) reset_after_ms: u64,
    /// 0 unless it is over the limit.
    pub(super) retry_after_ms: u64,
}

impl ToldLimit {
    /// Until more may pass if it is over the limit, else until all is free again.
    pub(super) const fn more_after_ms(&self) -> u64 {
        if self.retry_after_ms > 0 {
            self.retry_after_ms
        } else {
            self.reset_after_ms
        }
    }
}

/// Of a descriptor that denies nothing: no rule is there for it, or its counts could not be asked.
pub(super) const fn passing() -> Told {
    Told {
        over: false,
        limit: None,
        remaining: 0,
    }
}

/// Of one that always passes.
pub(super) const fn unlimited() -> Told {
    Told {
        over: false,
        limit: None,
        remaining: u64::MAX,
    }
}

/// Of one that never passes: a limit of 0, as Envoy's own service has it. It is one of a day, since who is
/// told no time asks again at once.
pub(super) fn blocked() -> Told {
    let limit = ToldLimit {
        policy: "blocked".to_owned(),
        permits: 0,
        window_ms: DAY_MS,
        known: true,
        remaining: 0,
        reset_after_ms: DAY_MS,
        retry_after_ms: 0,
    };
    Told {
        over: true,
        limit: Some(limit),
        remaining: 0,
    }
}

/// Of one that was decided.
pub(super) fn counted<S: Backend>(desk: &Dispatcher<S>, part: &Part, answer: &CheckResult) -> Told {
    let over = is_over(answer);
    let (name, limits) = match &part.policy {
        Policy::Named(name) => (name, desk.limits(name, &part.key).ok()),
        Policy::Carried { name, limit } => {
            let (permits, window_ms) = *limit;
            (
                name,
                Limit::from_millis(permits, window_ms).map(Limits::from),
            )
        }
    };
    let limit = limits.map(|limits| told_limit(name, &limits, answer));
    Told {
        over,
        remaining: limit.as_ref().map_or(0, |limit| limit.remaining),
        limit,
    }
}

/// Whether nothing is known of what is left: the counts could not be asked.
pub(super) fn is_unknown(answer: &CheckResult) -> bool {
    match answer {
        Ok(decision) => decision.source == WireSource::Degraded,
        Err(_) => true,
    }
}

/// Where there is no decision, the smallest limit is the one.
fn told_limit(name: &str, limits: &Limits, answer: &CheckResult) -> ToldLimit {
    let decision = answer.as_ref().ok();
    let permits = decision.map_or_else(|| limits.min_permits(), |decision| decision.limit);
    let deciding = limits
        .as_slice()
        .iter()
        .find(|limit| limit.permits() == permits);
    let window_ms = deciding.map_or(0, |limit| limit.window_ms());
    let reset_after_ms = match decision {
        // More than the whole limit was wanted, and nothing counts: who is told 0 asks again at once.
        Some(denied) if !denied.allowed && denied.reset_after_ms == 0 => window_ms,
        Some(decision) => decision.reset_after_ms,
        None => 0,
    };
    ToldLimit {
        policy: name.to_owned(),
        permits,
        window_ms,
        known: !is_unknown(answer),
        remaining: decision.map_or(0, |decision| decision.remaining.min(permits)),
        reset_after_ms,
        retry_after_ms: decision.map_or(0, |decision| decision.retry_after_ms),
    }
}

/// The answer to a request.
pub(super) fn response(told: Vec<Told>, style: HeaderStyle) -> RateLimitResponse {
    let over = told.iter().any(|told| told.over);
    RateLimitResponse {
        overall_code: code(over),
        response_headers_to_add: headers(&told, style),
        statuses: told.into_iter().map(descriptor_status).collect(),
        ..RateLimitResponse::default()
    }
}

const fn code(over: bool) -> i32 {
    let code = if over { Code::OverLimit } else { Code::Ok };
    code as i32
}

fn descriptor_status(told: Told) -> DescriptorStatus {
    // Envoy makes headers of its own of the limits that it is told.
    let limit = told.limit.filter(|limit| limit.known);
    let duration_until_reset = limit.as_ref().map(|limit| duration(limit.more_after_ms()));
    DescriptorStatus {
        code: code(told.over),
        limit_remaining: narrow(told.remaining),
        duration_until_reset,
        current_limit: limit.map(|limit| RateLimit {
            requests_per_unit: narrow(limit.permits),
            unit: unit(limit.window_ms) as i32,
            name: limit.policy,
        }),
        ..DescriptorStatus::default()
    }
}

/// The unit of a window; unknown for one that Envoy has no word for.
const fn unit(window_ms: u64) -> Unit {
    match window_ms {
        1000 => Unit::Second,
        60_000 => Unit::Minute,
        3_600_000 => Unit::Hour,
        DAY_MS => Unit::Day,
        604_800_000 => Unit::Week,
        2_592_000_000 => Unit::Month,
        31_536_000_000 => Unit::Year,
        _ => Unit::Unknown,
    }
}

/// In whole seconds: Envoy tells its clients no more of it.
fn duration(ms: u64) -> ProtoDuration {
    ProtoDuration {
        seconds: i64::try_from(seconds(ms)).unwrap_or(i64::MAX),
        nanos: 0,
    }
}

fn narrow(permits: u64) -> u32 {
    u32::try_from(permits).unwrap_or(u32::MAX)
}
