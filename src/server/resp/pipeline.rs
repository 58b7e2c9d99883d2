//! Collects pipelined commands into one batch of checks, and writes their replies in command order.

use super::codec::{Arguments, ParseError, Parser, write_array, write_error, write_integer};
use super::session::{RespCommand, RespError, RespSession};
use crate::engine::CheckResult;
use crate::policy::RawLimit;
use crate::protocol::client::{CheckRequest, Namespace, PolicyKey, PolicyRef, WireDecision};
use crate::protocol::error::WireError;
use crate::types::{ceil_seconds, validate_key};

/// A pipeline ends once its immediate replies exceed this size, because a short command can have a
/// long reply.
const MAX_IMMEDIATE_REPLY_BYTES: usize = 64 * 1024;

/// The largest `CL.THROTTLE` parameter. It keeps the window's computation from overflowing.
const MAX_THROTTLE_PARAM: u64 = 1_000_000_000_000_000;

/// The inline policy of every `CL.THROTTLE`. As in redis-cell, the key alone identifies the counts.
const THROTTLE_POLICY: &str = "throttle";

/// What the connection does after writing a pipeline's replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// The input holds no further complete command.
    ReadMore,
    /// The pipeline was full, or ended with a `DEL`.
    ParseMore,
    Quit,
    Invalid(ParseError),
}

/// Consecutive commands whose checks are decided as one batch.
#[derive(Debug, Default)]
pub(super) struct Pipeline<'a> {
    checks: Vec<PipelinedCheck<'a>>,
    /// The keys of a `DEL`. It ends the pipeline, because later checks must see its effect.
    deletion: Option<Vec<&'a str>>,
    /// The concatenated replies of all commands that need no decision.
    immediate_replies: Vec<u8>,
}

#[derive(Debug)]
struct PipelinedCheck<'a> {
    policy: CheckPolicy<'a>,
    key: &'a str,
    cost: u64,
    /// The requested quantity exceeds the limit. The key is only read, and the reply says that
    /// retrying is futile.
    never_allowed: bool,
    /// The length of `immediate_replies` when this check was added, which is where its reply
    /// belongs.
    reply_offset: usize,
}

#[derive(Debug)]
enum CheckPolicy<'a> {
    Named(&'a str),
    Throttle(Throttle),
}

impl<'a> Pipeline<'a> {
    /// Parses commands from `input` until the pipeline has `max_checks` checks or a `DEL`, and
    /// executes all other commands.
    ///
    /// Returns the number of bytes consumed, and what to do next.
    pub(super) fn fill(
        &mut self,
        mut input: &'a mut [u8],
        parser: &mut Parser,
        session: &mut RespSession,
        max_checks: usize,
    ) -> (usize, NextStep) {
        let mut consumed = 0;
        let next = loop {
            if self.checks.len() >= max_checks
                || self.deletion.is_some()
                || self.immediate_replies.len() > MAX_IMMEDIATE_REPLY_BYTES
            {
                break NextStep::ParseMore;
            }
            let length = match parser.next(input) {
                Ok(Some(length)) => length,
                Ok(None) => break NextStep::ReadMore,
                Err(error) => break NextStep::Invalid(error),
            };
            let (command, rest) = std::mem::take(&mut input).split_at_mut(length);
            input = rest;
            consumed += length;
            let arguments = Arguments::new(command, parser);
            if arguments.len() == 0 {
                continue;
            }
            // As Redis does, stop before the body of an HTTP request, which a malicious web page
            // could control.
            if arguments.is(0, "post") || arguments.is(0, "host:") {
                break NextStep::Invalid(ParseError::Http);
            }
            let command = self.push(&arguments, session);
            if let Err(error) = &command {
                write_error(&mut self.immediate_replies, error);
            }
            if command == Ok(RespCommand::Quit) || session.is_locked_out() {
                break NextStep::Quit;
            }
        };
        (consumed, next)
    }

    /// Queues a check or a `DEL`, or executes any other command.
    fn push(
        &mut self,
        arguments: &Arguments<'a, '_>,
        session: &mut RespSession,
    ) -> Result<RespCommand, RespError> {
        let command = RespCommand::lookup(arguments)?;
        session.authorize(command)?;
        match command {
            RespCommand::RateLimit => self.push_rate_limit(arguments)?,
            RespCommand::Throttle => self.push_throttle(arguments)?,
            RespCommand::Delete => {
                // An invalid key cannot exist, so it is not an error.
                let keys = (1..arguments.len())
                    .filter_map(|index| parse_str(arguments.get(index)).ok())
                    .filter(|key| validate_key(key).is_ok());
                self.deletion = Some(keys.collect());
            }
            _ => session.execute(command, arguments, &mut self.immediate_replies)?,
        }
        Ok(command)
    }

    /// `RATELIMIT policy key [cost]`
    fn push_rate_limit(&mut self, arguments: &Arguments<'a, '_>) -> Result<(), RespError> {
        let cost = match arguments.len() {
            3 => 1,
            4 => parse_u64(arguments.get(3))?,
            _ => return Err(RespError::Arity("ratelimit")),
        };
        self.checks.push(PipelinedCheck {
            policy: CheckPolicy::Named(parse_str(arguments.get(1))?),
            key: parse_str(arguments.get(2))?,
            cost,
            never_allowed: false,
            reply_offset: self.immediate_replies.len(),
        });
        Ok(())
    }

    /// `CL.THROTTLE key max_burst count period [quantity]`
    fn push_throttle(&mut self, arguments: &Arguments<'a, '_>) -> Result<(), RespError> {
        let quantity = match arguments.len() {
            5 => 1,
            6 => parse_u64(arguments.get(5))?,
            _ => return Err(RespError::Arity("cl.throttle")),
        };
        let params = ThrottleParams {
            max_burst: parse_u64(arguments.get(2))?,
            count: parse_u64(arguments.get(3))?,
            period_s: parse_u64(arguments.get(4))?,
        };
        let key = parse_str(arguments.get(1))?;
        let throttle = Throttle::new(params)?;
        let never_allowed = quantity > throttle.permits;
        self.checks.push(PipelinedCheck {
            policy: CheckPolicy::Throttle(throttle),
            key,
            cost: if never_allowed { 0 } else { quantity },
            never_allowed,
            reply_offset: self.immediate_replies.len(),
        });
        Ok(())
    }

    pub(super) fn checks(&self) -> Vec<CheckRequest<'_>> {
        self.checks
            .iter()
            .map(|check| CheckRequest {
                target: PolicyKey {
                    policy: match check.policy {
                        CheckPolicy::Named(name) => PolicyRef::Named(name),
                        CheckPolicy::Throttle(throttle) => throttle.policy(),
                    },
                    key: check.key,
                },
                cost: check.cost,
            })
            .collect()
    }

    /// The keys to reset after the checks, if the pipeline ends with a `DEL`.
    pub(super) fn deletion(&self) -> Option<Vec<PolicyKey<'a>>> {
        let targets = self.deletion.as_ref()?.iter().map(|&key| PolicyKey {
            policy: PolicyRef::for_reset(Namespace::Redis, THROTTLE_POLICY),
            key,
        });
        Some(targets.collect())
    }

    /// Appends all replies but that of a `DEL`, given the `results` of [`Pipeline::checks`].
    pub(super) fn write_replies(&self, results: &[CheckResult], out: &mut Vec<u8>) {
        assert_eq!(results.len(), self.checks.len(), "one result per check");
        let mut written = 0;
        for (check, result) in self.checks.iter().zip(results) {
            out.extend_from_slice(&self.immediate_replies[written..check.reply_offset]);
            written = check.reply_offset;
            match result {
                Ok(decision) => write_decision(out, decision, check.never_allowed),
                Err(error) => write_limiter_error(out, error),
            }
        }
        out.extend_from_slice(&self.immediate_replies[written..]);
    }
}

fn parse_str(argument: &[u8]) -> Result<&str, RespError> {
    std::str::from_utf8(argument).map_err(|_| RespError::NotUtf8)
}

fn parse_u64(argument: &[u8]) -> Result<u64, RespError> {
    std::str::from_utf8(argument)
        .ok()
        .filter(|text| !text.starts_with('+'))
        .and_then(|text| text.parse().ok())
        .ok_or(RespError::NotAnInteger)
}

/// Appends redis-cell's reply: limited (0 or 1), limit, remaining, seconds until a retry can
/// succeed (-1 if allowed or never), and seconds until the limit is fully reset.
///
/// RESP3 gets the same array, because many clients negotiate it by default.
fn write_decision(out: &mut Vec<u8>, decision: &WireDecision, never_allowed: bool) {
    write_array(out, 5);
    write_integer(out, u8::from(never_allowed || !decision.allowed));
    write_integer(out, decision.limit);
    write_integer(out, decision.remaining);
    if never_allowed || decision.allowed {
        write_integer(out, -1);
    } else {
        write_integer(out, ceil_seconds(decision.retry_after_ms).max(1));
    }
    write_integer(out, ceil_seconds(decision.reset_after_ms));
}

pub(super) fn write_limiter_error(out: &mut Vec<u8>, error: &WireError) {
    if let WireError::Overloaded { retry_ms } = error {
        write_error(out, format_args!("OVERLOADED retry in {retry_ms} ms"));
    } else {
        write_error(out, format_args!("{} {error}", error_prefix(error)));
    }
}

/// Returns the first word of an error reply, by which clients tell errors apart.
const fn error_prefix(error: &WireError) -> &'static str {
    match error {
        WireError::UnknownPolicy { .. } => "NOPOLICY",
        WireError::KeyEmpty | WireError::KeyTooLong { .. } => "BADKEY",
        WireError::CostAboveLimit { .. } => "COSTABOVELIMIT",
        WireError::Overloaded { .. } => "OVERLOADED",
        WireError::DeadlineExceeded => "TIMEOUT",
        // Redis clients know nothing about owners, and can simply retry.
        WireError::Unavailable
        | WireError::NotOwner { .. }
        | WireError::CountsUnavailable { .. } => "UNAVAILABLE",
        WireError::StorageFailed => "STORAGEFAILED",
        WireError::InlineLimitsDisabled => "NOREQUESTLIMITS",
        WireError::InvalidInlineLimit { .. } => "BADLIMIT",
        WireError::RoleRefused { .. } => "NOPERM",
        WireError::ResponseLost => "ANSWERLOST",
        WireError::VersionMismatch { .. }
        | WireError::Malformed { .. }
        | WireError::TooManyReservations { .. }
        | WireError::UnknownReservation
        | WireError::ReservationRequired
        | WireError::InvalidArgument { .. }
        | WireError::BatchTooLarge { .. }
        | WireError::CommandRefused { .. } => "ERR",
    }
}

/// redis-cell allows `max_burst + 1` permits at once, and replenishes `count` of them every
/// `period_s` seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ThrottleParams {
    max_burst: u64,
    count: u64,
    period_s: u64,
}

/// The sliding window that approximates redis-cell's GCRA for some [`ThrottleParams`].
///
/// The limit is `max_burst + 1`, and the window is the time that redis-cell needs to replenish that
/// many permits, rounded up to a millisecond. Whatever is allowed here, redis-cell would allow too:
/// in any time `t` this grants at most `limit * (floor(t / window) + 1)` permits, and redis-cell up
/// to `limit + floor(t * count / period)`.
///
/// The converse does not hold. redis-cell replenishes a burst gradually, whereas here each permit
/// returns only when it is a whole window old. Windows of a few milliseconds also reduce the
/// long-run rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Throttle {
    permits: u64,
    window_ms: u64,
}

impl Throttle {
    fn new(params: ThrottleParams) -> Result<Self, RespError> {
        let ThrottleParams {
            max_burst,
            count,
            period_s,
        } = params;
        if max_burst.max(count).max(period_s) > MAX_THROTTLE_PARAM {
            return Err(RespError::TooLarge {
                max: MAX_THROTTLE_PARAM,
            });
        }
        if count == 0 || period_s == 0 {
            return Err(RespError::ZeroRate);
        }
        let permits = max_burst + 1;
        let window_ms =
            (u128::from(permits) * u128::from(period_s) * 1000).div_ceil(u128::from(count));
        Ok(Self {
            permits,
            // The engine rejects a window that is too long.
            window_ms: u64::try_from(window_ms).unwrap_or(u64::MAX),
        })
    }

    fn policy(self) -> PolicyRef<'static> {
        PolicyRef::Inline {
            namespace: Namespace::Redis,
            name: THROTTLE_POLICY,
            limits: vec![RawLimit::window(self.permits, self.window_ms)],
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn throttle(max_burst: u64, count: u64, period_s: u64) -> Result<Throttle, RespError> {
        Throttle::new(ThrottleParams {
            max_burst,
            count,
            period_s,
        })
    }

    #[test]
    fn window_is_the_time_to_replenish_a_full_burst() {
        for ((max_burst, count, period_s), limit) in [
            ((15, 30, 60), (16, 32_000)),
            ((0, 1, 1), (1, 1000)),
            ((99, 100, 60), (100, 60_000)),
            // 3333.3 ms, rounded up.
            ((9, 3, 1), (10, 3334)),
            ((0, 5000, 1), (1, 1)),
        ] {
            let throttle = throttle(max_burst, count, period_s).unwrap();
            assert_eq!((throttle.permits, throttle.window_ms), limit);
        }
        let max = MAX_THROTTLE_PARAM;
        assert_eq!(throttle(max, 1, max).unwrap().window_ms, u64::MAX);
        assert_eq!(throttle(max + 1, 1, 1), Err(RespError::TooLarge { max }));
        assert_eq!(throttle(1, 0, 1), Err(RespError::ZeroRate));
        assert_eq!(throttle(1, 1, 0), Err(RespError::ZeroRate));
    }

    proptest! {
        /// Feeds every grant of an exact sliding window to GCRA.
        #[test]
        fn redis_cell_would_allow_every_grant(
            (max_burst, count, period_s) in (0_u64..6, 1_u64..9, 1_u64..5),
            gaps_ms in proptest::collection::vec(0_u64..2500, 1..80),
        ) {
            let Throttle { permits, window_ms } = throttle(max_burst, count, period_s).unwrap();
            let mut grants: Vec<u64> = Vec::new();
            let mut now_ms = 0;
            // GCRA's times are scaled by `count`, so that its emission interval is an integer.
            let interval = period_s * 1000;
            let mut theoretical_arrival = 0;
            for gap_ms in gaps_ms {
                now_ms += gap_ms;
                let in_window = grants.iter().filter(|&&at| at + window_ms > now_ms).count();
                if (in_window as u64) < permits {
                    grants.push(now_ms);
                    let now = now_ms * count;
                    theoretical_arrival = u64::max(theoretical_arrival, now) + interval;
                    prop_assert!(
                        theoretical_arrival <= now + interval * (max_burst + 1),
                        "redis-cell would deny the grant at {now_ms} ms"
                    );
                }
            }
        }
    }
}
