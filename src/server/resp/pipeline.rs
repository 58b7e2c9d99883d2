//! Collects consecutive checks into one batch, and encodes their replies.

use ratelimit_algorithm::real_to_slot_ms;
use ratelimit_core::policy::RawLimit;
use ratelimit_core::protocol::client::{
    CheckRequest, Namespace, PolicyKey, PolicyRef, WireDecision,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::MAX_FRAME_BYTES;
use ratelimit_core::runtime::containment::{Panicked, contain, contain_append};
use ratelimit_core::runtime::{FailPoint, fail_point};
use ratelimit_core::types::{HumanDuration, ceil_seconds, validate_key};
use ratelimit_engine::CheckResult;

use super::codec::{Arguments, ParseError, Parser, write_array, write_error, write_integer};
use super::session::{RespCommand, RespError, RespSession, SessionCommand};
use crate::auth::Permission;
use crate::dispatch::Dispatcher;

/// A pipeline ends after this much input, so that its checks can be forwarded in one frame. If they
/// were split over two frames, the checks of one key could overtake each other.
const MAX_PIPELINE_BYTES: usize = MAX_FRAME_BYTES * 3 / 4;

/// The approximate size of one check command, by which a pipeline is allocated in one step.
const TYPICAL_CHECK_BYTES: usize = 32;

/// Limits that allocation, since the input may hold other commands.
const MAX_INITIAL_CHECKS: usize = 64;

/// The largest `CL.THROTTLE` parameter. It keeps the limit within a RESP integer.
const MAX_THROTTLE_PARAM: u64 = 1_000_000_000_000_000;

/// The inline policy of every `CL.THROTTLE`. As in redis-cell, the key alone identifies the counts.
const THROTTLE_POLICY: &str = "throttle";

/// What the connection does after a pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// The input holds no further complete command.
    ReadMore,
    /// The pipeline was full, or ended with a barrier.
    ParseMore,
    Quit,
    Invalid(ParseError),
}

/// Consecutive checks, which are decided as one batch, and the command that has ended them.
#[derive(Debug)]
pub(super) struct Pipeline<'a> {
    dispatcher: &'a Dispatcher,
    checks: Vec<PipelinedCheck<'a>>,
    /// One for each check and each refused command, in order.
    replies: Vec<Reply>,
    barrier: Option<BarrierCommand<'a>>,
}

/// A command other than a check. All earlier checks finish before it, and later ones start after it.
#[derive(Debug)]
pub(super) enum BarrierCommand<'a> {
    /// It needs nothing from the limiter, and has this reply.
    Reply(Vec<u8>),
    /// A `DEL` of these keys.
    Delete(Vec<PolicyKey<'a>>),
}

#[derive(Debug)]
struct PipelinedCheck<'a> {
    policy: CheckPolicy<'a>,
    key: &'a str,
    cost: u64,
}

/// A reply that has its place among those of the checks.
#[derive(Debug)]
pub(super) enum Reply {
    /// The result of the next check.
    Result(DecisionFormat),
    /// The command was refused, and so holds up nothing.
    Refusal(Box<RespError>),
}

/// Which command a decision is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DecisionFormat {
    RateLimit,
    /// See [`Throttle::never_allowed`].
    Throttle {
        never_allowed: bool,
    },
}

#[derive(Debug, Clone, Copy)]
enum CheckPolicy<'a> {
    Named(&'a str),
    Throttle(Throttle),
}

impl<'a> Pipeline<'a> {
    pub(super) const fn new(dispatcher: &'a Dispatcher) -> Self {
        Self {
            dispatcher,
            checks: Vec::new(),
            replies: Vec::new(),
            barrier: None,
        }
    }

    /// Parses commands from `input` until the pipeline has `max_replies` replies or a barrier.
    ///
    /// Returns the number of bytes consumed, and what to do next.
    pub(super) fn fill(
        &mut self,
        mut input: &'a mut [u8],
        parser: &mut Parser,
        session: &mut RespSession,
        max_replies: usize,
    ) -> (usize, NextStep) {
        let expected_checks = (input.len() / TYPICAL_CHECK_BYTES).min(MAX_INITIAL_CHECKS);
        self.checks.reserve(expected_checks);
        self.replies.reserve(expected_checks);

        let mut consumed = 0;
        let next = loop {
            let is_full = self.replies.len() >= max_replies || consumed >= MAX_PIPELINE_BYTES;
            if is_full || self.barrier.is_some() {
                break NextStep::ParseMore;
            }
            let length = match contain(|| parser.next(input)) {
                Ok(Ok(Some(length))) => length,
                Ok(Ok(None)) => break NextStep::ReadMore,
                Ok(Err(error)) => break NextStep::Invalid(error),
                // Nothing tells where the next command begins, so this reply is the last.
                Err(Panicked) => {
                    self.replies
                        .push(Reply::Refusal(Box::new(RespError::Internal)));
                    break NextStep::Quit;
                }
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
            match self.push_contained(&arguments, session) {
                Ok(RespCommand::Session(SessionCommand::Quit)) => break NextStep::Quit,
                Ok(_) => {}
                Err(error) => self.replies.push(Reply::Refusal(Box::new(error))),
            }
            if session.is_locked_out() {
                break NextStep::Quit;
            }
        };
        (consumed, next)
    }

    /// Pushes one command. If that panics, the command is refused, and the others go on.
    fn push_contained(
        &mut self,
        arguments: &Arguments<'a, '_>,
        session: &mut RespSession,
    ) -> Result<RespCommand, RespError> {
        let checks = self.checks.len();
        let replies = self.replies.len();
        contain(|| self.push(arguments, session)).unwrap_or_else(|Panicked| {
            self.checks.truncate(checks);
            self.replies.truncate(replies);
            self.barrier = None;
            Err(RespError::Internal)
        })
    }

    /// Queues a check or a `DEL`, or executes any other command.
    fn push(
        &mut self,
        arguments: &Arguments<'a, '_>,
        session: &mut RespSession,
    ) -> Result<RespCommand, RespError> {
        let command = RespCommand::lookup(arguments)?;
        session.check_state(command)?;
        match command {
            RespCommand::RateLimit => self.push_rate_limit(arguments, session)?,
            RespCommand::Throttle => {
                self.dispatcher
                    .gate()
                    .authorize_check(session.caller()?, THROTTLE_POLICY, true)?;
                self.push_throttle(arguments)?;
            }
            RespCommand::Delete => {
                session
                    .caller()?
                    .authorize(Permission::Check(THROTTLE_POLICY))?;
                // An invalid key cannot exist, so it is not an error.
                let keys = (1..arguments.len())
                    .filter_map(|index| parse_str(arguments.get(index)).ok())
                    .filter(|key| validate_key(key).is_ok());
                let targets = keys.map(|key| PolicyKey {
                    policy: PolicyRef::with_unknown_limits(Namespace::Redis, THROTTLE_POLICY),
                    key,
                });
                self.barrier = Some(BarrierCommand::Delete(targets.collect()));
            }
            RespCommand::Session(command) => {
                let mut reply = Vec::new();
                session.execute(command, arguments, &mut reply)?;
                self.barrier = Some(BarrierCommand::Reply(reply));
            }
        }
        fail_point(FailPoint::Parse);
        Ok(command)
    }

    /// `RATELIMIT policy key [cost]`
    fn push_rate_limit(
        &mut self,
        arguments: &Arguments<'a, '_>,
        session: &RespSession,
    ) -> Result<(), RespError> {
        let cost = match arguments.len() {
            3 => 1,
            4 => parse_u64(arguments.get(3))?,
            _ => return Err(RespError::Arity("ratelimit")),
        };
        let policy = parse_str(arguments.get(1))?;
        self.dispatcher
            .gate()
            .authorize_check(session.caller()?, policy, false)?;
        self.checks.push(PipelinedCheck {
            policy: CheckPolicy::Named(policy),
            key: parse_str(arguments.get(2))?,
            cost,
        });
        self.replies.push(Reply::Result(DecisionFormat::RateLimit));
        Ok(())
    }

    /// `CL.THROTTLE key max_burst count period [quantity]`
    fn push_throttle(&mut self, arguments: &Arguments<'a, '_>) -> Result<(), RespError> {
        let quantity = match arguments.len() {
            5 => 1,
            6 => parse_u64(arguments.get(5))?,
            _ => return Err(RespError::Arity("cl.throttle")),
        };
        let max_burst = parse_u64(arguments.get(2))?;
        let count = parse_u64(arguments.get(3))?;
        let period_s = parse_u64(arguments.get(4))?;
        let throttle = Throttle::new(max_burst, count, period_s, quantity)?;
        self.checks.push(PipelinedCheck {
            policy: CheckPolicy::Throttle(throttle),
            key: parse_str(arguments.get(1))?,
            cost: if throttle.never_allowed { 0 } else { quantity },
        });
        let never_allowed = throttle.never_allowed;
        let format = DecisionFormat::Throttle { never_allowed };
        self.replies.push(Reply::Result(format));
        Ok(())
    }

    pub(super) fn checks(&self) -> Vec<CheckRequest<'_>> {
        self.checks
            .iter()
            .map(|check| {
                CheckRequest::new(
                    PolicyKey {
                        policy: match check.policy {
                            CheckPolicy::Named(name) => PolicyRef::Named(name),
                            CheckPolicy::Throttle(throttle) => throttle.policy(),
                        },
                        key: check.key,
                    },
                    check.cost,
                )
            })
            .collect()
    }

    pub(super) fn take_replies(&mut self) -> Vec<Reply> {
        std::mem::take(&mut self.replies)
    }

    pub(super) fn into_barrier(self) -> Option<BarrierCommand<'a>> {
        self.barrier
    }
}

/// Appends `replies`, given the `results` of their pipeline's checks.
pub(super) fn write_replies(out: &mut Vec<u8>, replies: &[Reply], results: &[CheckResult]) {
    let mut results = results.iter();
    for reply in replies {
        let written = contain_append(out, |out| match reply {
            Reply::Refusal(error) => write_error(out, error),
            &Reply::Result(format) => match results.next().expect("one result per check") {
                Ok(decision) => write_decision(out, decision, format),
                Err(error) => write_limiter_error(out, error),
            },
        });
        if let Err(panicked) = written {
            write_limiter_error(out, &panicked.into());
        }
    }
}

fn parse_str(argument: &[u8]) -> Result<&str, RespError> {
    std::str::from_utf8(argument).map_err(|_| RespError::NotUtf8)
}

fn parse_u64(argument: &[u8]) -> Result<u64, RespError> {
    std::str::from_utf8(argument)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or(RespError::NotAnInteger)
}

/// Appends redis-cell's reply: limited (0 or 1), limit, remaining, seconds until a retry can
/// succeed (-1 if allowed or never), and seconds until the limit is fully reset.
///
/// RESP3 gets the same array, because many clients negotiate it by default.
fn write_decision(out: &mut Vec<u8>, decision: &WireDecision, format: DecisionFormat) {
    let never_allowed =
        matches!(format, DecisionFormat::Throttle { never_allowed } if never_allowed);
    let seconds = |ms| match format {
        DecisionFormat::RateLimit => ceil_seconds(ms),
        // A decision's times include a margin for the slow slot clock, which would round each of
        // redis-cell's whole seconds up to the next.
        DecisionFormat::Throttle { .. } => ceil_seconds(real_to_slot_ms(ms)),
    };
    write_array(out, 5);
    fail_point(FailPoint::Render);
    write_integer(out, u8::from(never_allowed || !decision.allowed));
    write_integer(out, decision.limit);
    write_integer(out, decision.remaining);
    if never_allowed || decision.allowed {
        write_integer(out, -1);
    } else {
        write_integer(out, seconds(decision.retry_after_ms).max(1));
    }
    write_integer(out, seconds(decision.reset_after_ms));
}

pub(super) fn write_limiter_error(out: &mut Vec<u8>, error: &WireError) {
    if let WireError::Overloaded { retry_ms } = error {
        let retry_after = HumanDuration::from_ms(u64::from(*retry_ms));
        write_error(out, format_args!("OVERLOADED retry in {retry_after}"));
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
        WireError::ReservationRequired => "RESERVATIONREQUIRED",
        WireError::Overloaded { .. } => "OVERLOADED",
        WireError::KeyOverloaded { .. } => "KEYOVERLOADED",
        WireError::NewKeyRefused { .. } => "NEWKEYREFUSED",
        WireError::QueueFull { .. } => "QUEUEFULL",
        WireError::DeadlineExceeded => "TIMEOUT",
        // Redis clients know nothing about owners, and can simply retry.
        WireError::Unavailable
        | WireError::NotOwner { .. }
        | WireError::CountsUnavailable { .. } => "UNAVAILABLE",
        WireError::StorageFailed => "STORAGEFAILED",
        WireError::InlineLimitsDisabled => "NOINLINELIMITS",
        WireError::InvalidInlineLimit { .. } => "BADLIMIT",
        WireError::RoleRefused { .. } => "NOPERM",
        WireError::ResponseLost => "RESPONSELOST",
        WireError::Internal | WireError::Unknown => "INTERNAL",
        _ => "ERR",
    }
}

/// The arguments of a `CL.THROTTLE`, which describe a token bucket.
#[derive(Debug, Clone, Copy)]
struct Throttle {
    limit: RawLimit,
    /// The quantity exceeds the bucket's size. The key is only read, and the reply says that
    /// retrying is futile.
    never_allowed: bool,
}

impl Throttle {
    /// The bucket holds `max_burst + 1` permits, and regains `count` every `period_s` seconds.
    fn new(max_burst: u64, count: u64, period_s: u64, quantity: u64) -> Result<Self, RespError> {
        if max_burst.max(count).max(period_s) > MAX_THROTTLE_PARAM {
            return Err(RespError::TooLarge {
                max: MAX_THROTTLE_PARAM,
            });
        }
        if count == 0 || period_s == 0 {
            return Err(RespError::ZeroRate);
        }
        let burst = max_burst + 1;
        Ok(Self {
            limit: RawLimit::TokenBucket {
                permits: count,
                period_ms: period_s * 1000,
                burst,
            },
            never_allowed: quantity > burst,
        })
    }

    fn policy(self) -> PolicyRef<'static> {
        PolicyRef::Inline {
            namespace: Namespace::Redis,
            name: THROTTLE_POLICY,
            limits: vec![self.limit],
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_algorithm::{KeyState, slot_to_real_ms};
    use ratelimit_core::policy::{Limit, Limits};
    use ratelimit_core::protocol::client::WireSource;
    use ratelimit_core::types::SlotTime;

    use super::*;
    use crate::auth::Authenticator;
    use crate::tests::{LOCALHOST, idle_dispatcher};

    /// Runs `CL.THROTTLE key ARGUMENTS` at a slot time, and returns the integers of the reply.
    fn throttle(state: &mut KeyState, at_ms: u64, arguments: &str) -> String {
        let mut input = format!("CL.THROTTLE key {arguments}\r\n").into_bytes();
        let mut parser = Parser::default();
        let mut session = RespSession::new(1, Authenticator::default(), LOCALHOST);
        let dispatcher = idle_dispatcher();
        let mut pipeline = Pipeline::new(&dispatcher);
        pipeline.fill(&mut input, &mut parser, &mut session, 1);

        let check = pipeline.checks().remove(0);
        let PolicyRef::Inline { limits, .. } = check.target.policy else {
            panic!("{arguments} has no inline limit");
        };
        let limits = Limits::from(Limit::try_from(limits[0]).unwrap());
        let verdict = state
            .check(&limits, check.cost, SlotTime::from_ms(at_ms))
            .unwrap();
        let decision = WireDecision {
            allowed: verdict.granted,
            shadow_denied: false,
            limit: verdict.limit,
            window_ms: verdict.window_ms,
            remaining: verdict.remaining,
            reset_after_ms: slot_to_real_ms(verdict.reset_after_ms),
            replenish_after_ms: slot_to_real_ms(verdict.replenish_after_ms),
            retry_after_ms: slot_to_real_ms(verdict.retry_after_ms),
            source: WireSource::Owner,
            receipt: None,
            cause: None,
            limits: None,
            permanent_block: false,
        };

        let mut reply = Vec::new();
        write_replies(&mut reply, &pipeline.take_replies(), &[Ok(decision)]);
        let reply = String::from_utf8(reply).unwrap();
        let integers: Vec<_> = reply.lines().skip(1).map(|line| &line[1..]).collect();
        integers.join(" ")
    }

    #[test]
    fn throttle_refills_gradually_and_rounds_like_redis_cell() {
        // Four permits, of which one returns every 2 s.
        let mut state = KeyState::new();
        for (at_ms, quantity, expected) in [
            (0, 5, "1 4 4 -1 0"),
            (0, 0, "0 4 4 -1 0"),
            (0, 1, "0 4 3 -1 2"),
            (0, 2, "0 4 1 -1 6"),
            (0, 1, "0 4 0 -1 8"),
            (0, 1, "1 4 0 2 8"),
            (0, 0, "0 4 0 -1 8"),
            (0, 5, "1 4 0 -1 8"),
            // Just before a permit returns, and exactly then.
            (1999, 1, "1 4 0 1 7"),
            (2000, 1, "0 4 0 -1 8"),
            // A fraction of a permit is not reported, but is not lost either.
            (6300, 1, "0 4 1 -1 6"),
            (8000, 1, "0 4 1 -1 6"),
            // An idle bucket does not overflow.
            (14_000, 1, "0 4 3 -1 2"),
            (60_700, 1, "0 4 3 -1 2"),
            // A denied quantity takes nothing, and waits for all that it lacks.
            (60_700, 2, "0 4 1 -1 6"),
            (60_700, 4, "1 4 1 6 6"),
            (66_700, 4, "0 4 0 -1 8"),
        ] {
            let reply = throttle(&mut state, at_ms, &format!("3 30 60 {quantity}"));
            assert_eq!(reply, expected, "{quantity} at {at_ms} ms");
        }
    }

    #[test]
    fn throttle_reports_long_times_to_the_second() {
        for period_s in [1, 1999, 2000, 2001, 86_400, 366 * 86_400] {
            let mut state = KeyState::new();
            let arguments = format!("0 1 {period_s}");
            let replies = [0, 0].map(|at_ms| throttle(&mut state, at_ms, &arguments));
            assert_eq!(replies[0], format!("0 1 0 -1 {period_s}"));
            assert_eq!(replies[1], format!("1 1 0 {period_s} {period_s}"));
        }
    }
}
