//! `envoy.service.ratelimit.v3.RateLimitService`, which Envoy's rate limit filters call.
//!
//! Each descriptor of a request is mapped to a [`DescriptorAction`] by the rules of its domain. The
//! actions run in this order:
//!
//! 1. Descriptors with their own `hits_addend` are charged: counted in full, even beyond the limit,
//!    and never rolled back. Envoy uses them to report usage after a response, when nobody reads
//!    the result and only later requests can be denied. A rule can instead say that its hits are
//!    a [cost](Hits::Cost), which moves them to the next step.
//! 2. All other descriptors are counted together or not at all ([`Dispatcher::check_atomic`]).
//! 3. If nothing was over its limit and nothing failed, negative hits are refunded from the oldest
//!    grants. Callers should not refund hits that are older than the window, because newer grants
//!    would be refunded instead.
//!
//! A request can ask for half of this with its [`QuotaMode`]. `CHECK` only reads the usage. Under
//! `CONSUME`, all hits are charged, and refunds do not depend on the result.

mod json;
pub(crate) mod messages;
mod proto;
mod refusal;
mod response;
#[cfg(test)]
pub(crate) mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use http::Version;
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::policy::RawLimit;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::descriptors::{
    DescriptorRule, DomainRules, EntryMatch, Hits, MAX_ENTRIES, RuleAction, ValueMatch, join_values,
};
use ratelimit_core::protocol::admin::FailureReason;
use ratelimit_core::protocol::client::{
    MAX_BATCH_SIZE, Namespace, PolicyRef, WireDecision, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_core::types::{MonoTime, header_key, lacks_credential, names_credential};
use ratelimit_engine::{CheckMode, CheckResult, Resolver};
use tonic::{Request, Response, Status};

pub(crate) use self::json::describe;
pub(super) use self::json::json_routes;
use self::messages::{
    QuotaMode, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, RateLimitResponse, Unit,
};
pub(super) use self::proto::{GRPC_PATH, should_rate_limit};
pub(super) use self::refusal::{Encoding, refuse_after_panic, refuse_json_after_panic};
pub(crate) use self::refusal::{is_envoy_call, refuse_as_overloaded};
use self::response::{
    DAY_MS, DescriptorOutcome, build_refusal, build_response, is_degraded, is_over_limit,
    is_refusal,
};
use super::call::{GrpcCheck, call_timeout, decision_deadline, to_status};
use super::failures::Failures;
use crate::auth::Caller;
use crate::dispatch::Dispatcher;

/// Longest prefix of a domain name that is logged.
const MAX_LOGGED_DOMAIN_CHARS: usize = 64;

/// Counts the requests and descriptors that no policy decides.
#[derive(Debug, Default)]
pub(crate) struct EnvoyCounters {
    pub(crate) failures: Arc<Failures>,
    unknown_domains: AtomicU64,
    unmatched_descriptors: AtomicU64,
    blocked_descriptors: AtomicU64,
}

impl EnvoyCounters {
    pub(crate) fn unknown_domains(&self) -> u64 {
        self.unknown_domains.load(Ordering::Relaxed)
    }

    pub(crate) fn unmatched_descriptors(&self) -> u64 {
        self.unmatched_descriptors.load(Ordering::Relaxed)
    }

    pub(crate) fn blocked_descriptors(&self) -> u64 {
        self.blocked_descriptors.load(Ordering::Relaxed)
    }
}

/// What a descriptor requires.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DescriptorAction {
    /// No rule matches, so it is allowed.
    Unmatched,
    Unlimited,
    Blocked,
    /// Counted atomically with the request's other descriptors.
    Consume(GrpcCheck),
    /// Reports usage in its own `hits_addend`, or asks with zero hits whether any permit is left.
    Report(GrpcCheck),
    Refund(GrpcCheck),
}

#[derive(Debug)]
pub(super) struct EnvoyService {
    dispatcher: Dispatcher,
    counters: Arc<EnvoyCounters>,
    ambiguity_log: Mutex<LogThrottle>,
    unmatched_log: Mutex<LogThrottle>,
}

impl EnvoyService {
    async fn should_rate_limit(
        &self,
        request: Request<RateLimitRequest>,
    ) -> Result<Response<RateLimitResponse>, Status> {
        let mut response = self.decide(&request).await.inspect_err(|status| {
            self.counters.failures.record_error(status);
        })?;
        response.quota_mode = request.get_ref().quota_mode;
        Ok(response.into())
    }

    /// Decides a request. Envoy may allow it after an error, so this fails only if there is nothing
    /// to limit, or if the error [may fail open](WireError::may_fail_open).
    async fn decide(
        &self,
        request: &Request<RateLimitRequest>,
    ) -> Result<RateLimitResponse, Status> {
        let deadline = decision_deadline(self.dispatcher.now(), call_timeout(request.metadata()));
        let caller = Caller::of(request.extensions());
        let request = request.get_ref();
        validate(request)?;
        let count = request.descriptors.len();
        if count > MAX_BATCH_SIZE {
            let problem =
                format!("the request has {count} descriptors; the maximum is {MAX_BATCH_SIZE}");
            return Ok(self.refuse(0, &Status::invalid_argument(problem)));
        }

        let rules = self.dispatcher.policies(Resolver::descriptor_rules);
        let Some(domain) = rules.domain(&request.domain) else {
            self.record_unknown_domain(caller, &request.domain);
            let problem = format!(
                "the domain `{}` has no rules; correct it in Envoy's filter, or add an [[envoy]] \
                 table for it to limits.toml",
                loggable_domain(&request.domain).escape_debug()
            );
            return Ok(self.refuse(count, &Status::not_found(problem)));
        };

        let ipv6_prefix = self.dispatcher.policies(Resolver::ipv6_prefix);
        let tolerates_ambiguity = |policy: &str| self.tolerates_ambiguity(policy);
        let actions = match plan_request(request, domain, ipv6_prefix, tolerates_ambiguity) {
            Ok(actions) => actions,
            Err(status) => return Ok(self.refuse(count, &status)),
        };
        // A domain without rules is the way to allow all of its requests on purpose.
        if !domain.rules().is_empty() {
            let has_matched = actions.iter().any(|it| *it != DescriptorAction::Unmatched);
            let activity = self.dispatcher.recorder().activity();
            activity.record_envoy_request(loggable_domain(&request.domain), has_matched);
        }
        for (action, descriptor) in actions.iter().zip(&request.descriptors) {
            self.record_action(action, descriptor, &request.domain);
            if let DescriptorAction::Consume(check)
            | DescriptorAction::Report(check)
            | DescriptorAction::Refund(check) = action
                && let Err(error) = self.dispatcher.gate().authorize_check(
                    &caller,
                    check.policy_name(),
                    check.is_inline(),
                )
            {
                return Ok(self.refuse(count, &error.into()));
            }
        }
        let outcomes = self
            .execute(&actions, request.quota_mode(), deadline)
            .await?;
        Ok(build_response(outcomes, domain.headers()))
    }

    /// Fails unless a gRPC call has arrived over HTTP/2. Otherwise its status, which is in the
    /// trailers, would be lost. Envoy would let the request pass, although it had been counted.
    fn require_http2(&self, version: Version, caller: Caller) -> Result<(), Status> {
        if version == Version::HTTP_2 {
            return Ok(());
        }
        let dispatcher = self.dispatcher.for_caller(caller, Hop::Client);
        dispatcher
            .recorder()
            .record_failure(FailureReason::NeedsHttp2, "");
        let status = Status::failed_precondition(
            "gRPC needs HTTP/2, but this call arrived over HTTP/1; change the proxy's protocol",
        );
        self.counters.failures.record_error(&status);
        Err(status)
    }

    /// Answers a request that cannot be decided with a marked `OVER_LIMIT`.
    fn refuse(&self, descriptors: usize, status: &Status) -> RateLimitResponse {
        if status.code() == tonic::Code::ResourceExhausted {
            self.dispatcher.recorder().record_unread();
        }
        self.counters.failures.record_refusal(status);
        build_refusal(descriptors, status.message())
    }

    pub(super) fn new(dispatcher: Dispatcher, counters: Arc<EnvoyCounters>) -> Self {
        Self {
            dispatcher,
            counters,
            ambiguity_log: Mutex::default(),
            unmatched_log: Mutex::default(),
        }
    }

    /// Executes `actions` in the order given in the module documentation, and returns one outcome
    /// for each.
    async fn execute(
        &self,
        actions: &[DescriptorAction],
        mode: QuotaMode,
        mut deadline: MonoTime,
    ) -> Result<Vec<DescriptorOutcome>, Status> {
        let mut reports = Vec::new();
        let mut checks = Vec::new();
        let mut refunds = Vec::new();
        for action in actions {
            match action {
                DescriptorAction::Report(check) => reports.push(check),
                DescriptorAction::Consume(check) => checks.push(check),
                DescriptorAction::Refund(check) => refunds.push(check),
                DescriptorAction::Unmatched
                | DescriptorAction::Unlimited
                | DescriptorAction::Blocked => {}
            }
        }

        // Step 1: descriptors with their own hits.
        let reported = join_all(reports.iter().map(|check| self.report(check, deadline))).await;
        for (check, result) in reports.iter().zip(&reported) {
            if let Ok(decision) = result {
                self.dispatcher
                    .recorder()
                    .record_denial(&check.request(), decision);
            }
        }
        let denied_early =
            actions.contains(&DescriptorAction::Blocked) || reported.iter().any(is_over_limit);

        // Step 2: the atomic check. A request that is already denied only reads the usage.
        let mut decided = if denied_early {
            deadline = self.deadline_after_denial(deadline);
            self.peek_all(&checks, GrpcCheck::cost, deadline).await
        } else {
            fail_on_error(&reported)?;
            if mode == QuotaMode::Check {
                self.peek_all(&checks, GrpcCheck::cost, deadline).await
            } else {
                self.consume_all(&checks, deadline).await
            }
        };

        let denied_now = !denied_early && decided.iter().any(is_over_limit);
        if denied_now {
            deadline = self.deadline_after_denial(deadline);
        }

        // Step 3: refunds, unless the request is denied.
        if (denied_early || denied_now) && mode != QuotaMode::Consume {
            self.replace_cost_errors(&checks, &mut decided, deadline)
                .await;
        } else {
            fail_on_error(&decided)?;
            for check in &refunds {
                match check.refund(&self.dispatcher, deadline).await {
                    Ok(_) => {}
                    Err(error) if error.may_fail_open() => return Err(to_status(&error)),
                    Err(error) => {
                        self.counters.failures.record_refusal(&to_status(&error));
                        return Ok(vec![
                            DescriptorOutcome::decided(check, &Err(error));
                            actions.len()
                        ]);
                    }
                }
            }
        }

        let mut errors = reported
            .iter()
            .chain(&decided)
            .filter_map(|result| result.as_ref().err());
        if let Some(error) = errors.find(|error| is_refusal(error)) {
            self.counters.failures.record_refusal(&to_status(error));
        }
        let after_refunds = self.peek_all(&refunds, |_| 0, deadline).await;

        // Put the results back into the order of the descriptors.
        let mut reported = reported.iter();
        let mut decided = decided.iter();
        let mut after_refunds = after_refunds.iter();
        let outcomes = actions.iter().map(|action| {
            let (check, result, was_peek) = match action {
                DescriptorAction::Unmatched => return DescriptorOutcome::allowed(),
                DescriptorAction::Unlimited => return DescriptorOutcome::unlimited(),
                DescriptorAction::Blocked => return DescriptorOutcome::blocked("blocked", None),
                DescriptorAction::Report(check) => (check, reported.next(), false),
                DescriptorAction::Consume(check) => (check, decided.next(), denied_early),
                DescriptorAction::Refund(check) => (check, after_refunds.next(), true),
            };
            let result = result.expect("one result per check");
            if was_peek && is_degraded(result) {
                // The request was decided without this descriptor, which must not appear to have
                // denied it.
                return DescriptorOutcome::allowed();
            }
            DescriptorOutcome::decided(check, result)
        });
        Ok(outcomes.collect())
    }

    /// Charges the hits that a descriptor reports. Zero hits ask whether any permit is left.
    async fn report(&self, check: &GrpcCheck, deadline: MonoTime) -> CheckResult {
        if check.cost() == 0 {
            return check.peek(1, &self.dispatcher, deadline).await;
        }
        match check.charge(&self.dispatcher, deadline).await {
            // These need not be outages, and never fail open.
            Err(error @ (WireError::Internal | WireError::Unknown)) => Err(error),
            Err(outage) if outage.is_counting_failure() => {
                self.decide_uncharged(check, outage, deadline).await
            }
            result => result,
        }
    }

    /// Answers for hits whose charge has failed with `outage`.
    ///
    /// A charge ignores `on_failure`, but Envoy may be holding a request until it has this answer.
    /// So it gets what a check would: a key that is known to be blocked, exhausted or unlimited is
    /// answered as usual, and any other passes only if its policy fails open.
    async fn decide_uncharged(
        &self,
        check: &GrpcCheck,
        outage: WireError,
        deadline: MonoTime,
    ) -> CheckResult {
        let policy = check.request().target.policy;
        let fails_open = self.dispatcher.policies(|it| it.fails_open(&policy))?;
        let is_shadow = !self.dispatcher.policies(|it| it.is_enforced(&policy))?;
        let has_evidence =
            outage == WireError::StorageFailed || self.dispatcher.gate().trusts_silence();
        let deadline = self.deadline_after_denial(deadline);
        match check.peek(1, &self.dispatcher, deadline).await {
            Ok(peeked) if !peeked.allowed || peeked.source == WireSource::Unlimited => Ok(peeked),
            Ok(peeked) if fails_open && (has_evidence || is_shadow) => Ok(WireDecision {
                source: WireSource::Degraded,
                remaining: 0,
                cause: None,
                ..peeked
            }),
            _ => Err(outage),
        }
    }

    async fn consume_all(&self, checks: &[&GrpcCheck], deadline: MonoTime) -> Vec<CheckResult> {
        let requests: Vec<_> = checks.iter().map(|check| check.request()).collect();
        let timeout = self.dispatcher.time_until(deadline);
        self.dispatcher.check_atomic(&requests, timeout).await
    }

    async fn peek_all(
        &self,
        checks: &[&GrpcCheck],
        cost: fn(&GrpcCheck) -> u64,
        deadline: MonoTime,
    ) -> Vec<CheckResult> {
        let requests: Vec<_> = checks
            .iter()
            .map(|check| check.request_with_cost(cost(check)))
            .collect();
        let timeout = self.dispatcher.time_until(deadline);
        self.dispatcher
            .decide(&requests, CheckMode::Peek, timeout)
            .await
    }

    /// Replaces each `CostAboveLimit` error with a denial that reports the key's current usage.
    async fn replace_cost_errors(
        &self,
        checks: &[&GrpcCheck],
        results: &mut [CheckResult],
        deadline: MonoTime,
    ) {
        let peeks = checks
            .iter()
            .zip(results)
            .filter(|(_, result)| matches!(result, Err(WireError::CostAboveLimit { .. })))
            .map(|(check, result)| async move {
                if let Ok(current) = check.peek(0, &self.dispatcher, deadline).await {
                    *result = Ok(as_denial(current));
                }
            });
        join_all(peeks).await;
    }

    fn deadline_after_denial(&self, deadline: MonoTime) -> MonoTime {
        let timeout = timeout_after_denial(self.dispatcher.time_until(deadline));
        self.dispatcher.now().plus(timeout)
    }

    fn record_unknown_domain(&self, caller: Caller, domain: &str) {
        let dispatcher = self.dispatcher.for_caller(caller, Hop::Client);
        dispatcher
            .recorder()
            .record_failure(FailureReason::UnknownDomain, domain);
        self.counters
            .unknown_domains
            .fetch_add(1, Ordering::Relaxed);
    }

    /// Whether `policy` counts an ambiguous credential as it is. It does in shadow mode, in which it
    /// must deny nobody, and the log then reports what enforcing it would do.
    fn tolerates_ambiguity(&self, policy: &str) -> bool {
        let named = PolicyRef::Named(policy);
        let is_shadow = self.dispatcher.policies(|it| it.is_enforced(&named)) == Ok(false);
        if is_shadow && let Some(suppressed) = self.throttle(&self.ambiguity_log) {
            tracing::warn!(
                policy,
                suppressed,
                "allowing an authorization that is not a single credential; without `shadow`, \
                 this policy would refuse it"
            );
        }
        is_shadow
    }

    fn record_action(
        &self,
        action: &DescriptorAction,
        descriptor: &RateLimitDescriptor,
        domain: &str,
    ) {
        match action {
            DescriptorAction::Unmatched => {
                self.counters
                    .unmatched_descriptors
                    .fetch_add(1, Ordering::Relaxed);
                if let Some(suppressed) = self.throttle(&self.unmatched_log) {
                    let domain = loggable_domain(domain);
                    // The values may be credentials.
                    let names = descriptor.entries.iter().take(MAX_ENTRIES);
                    let names: Vec<_> = names.map(|entry| loggable_domain(&entry.key)).collect();
                    tracing::info!(
                        domain,
                        entries = ?names,
                        suppressed,
                        "no rule matches an Envoy descriptor; allowing it"
                    );
                }
            }
            DescriptorAction::Blocked => {
                self.counters
                    .blocked_descriptors
                    .fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }
    }

    /// Returns the number of suppressed lines if a line may be logged now.
    fn throttle(&self, log: &Mutex<LogThrottle>) -> Option<u64> {
        log.lock()
            .check(Duration::from_nanos(self.dispatcher.now().as_ns()))
    }
}

/// Once a request is denied, further work only refines the response. It gets half of the remaining
/// time, because an unresponsive owner must not make Envoy time out and fail open.
fn timeout_after_denial(remaining: Duration) -> Duration {
    remaining / 2
}

fn as_denial(peeked: WireDecision) -> WireDecision {
    WireDecision {
        allowed: false,
        ..peeked
    }
}

fn loggable_domain(domain: &str) -> &str {
    let cut = domain.char_indices().nth(MAX_LOGGED_DOMAIN_CHARS);
    cut.map_or(domain, |(end, _)| &domain[..end])
}

/// Fails if any of `results` is an error. Call it only if none is over its limit.
fn fail_on_error(results: &[CheckResult]) -> Result<(), Status> {
    let error = results.iter().find_map(|result| result.as_ref().err());
    error.map_or(Ok(()), |error| Err(to_status(error)))
}

/// Rejects the requests that Envoy's reference service rejects. They have nothing to limit.
fn validate(request: &RateLimitRequest) -> Result<(), Status> {
    if request.domain.is_empty() {
        Err(Status::invalid_argument(
            "rate limit domain must not be empty",
        ))
    } else if request.descriptors.is_empty() {
        Err(Status::invalid_argument(
            "rate limit descriptor list must not be empty",
        ))
    } else if QuotaMode::try_from(request.quota_mode).is_err() {
        Err(unknown_quota_mode())
    } else {
        Ok(())
    }
}

fn unknown_quota_mode() -> Status {
    Status::invalid_argument("`quota_mode` must be DEFAULT, CHECK_AND_CONSUME, CHECK or CONSUME")
}

/// A descriptor with the rule that it matches.
struct Matched<'a> {
    descriptor: &'a RateLimitDescriptor,
    /// The names and values that were matched.
    entries: Vec<(&'a str, &'a str)>,
    rule: Option<&'a DescriptorRule>,
}

impl<'a> Matched<'a> {
    /// Leaves out an entry that [lacks its credential](lacks_credential), as if Envoy's client had
    /// not sent that header, unless a rule asks for this very value.
    fn new(descriptor: &'a RateLimitDescriptor, rules: &'a DomainRules) -> Self {
        let entries = descriptor.entries.iter();
        let mut entries: Vec<_> = entries
            .map(|entry| (entry.key.as_str(), entry.value.as_str()))
            .collect();
        let mut rule = rules.find(&entries);

        let conditions = rule.map_or(&[][..], |rule| &rule.entries);
        let is_asked_for = |name: &str| {
            let is_exact = |it: &EntryMatch| matches!(it.value, ValueMatch::Exact(_));
            conditions.iter().any(|it| it.key == name && is_exact(it))
        };
        entries.retain(|(name, value)| !lacks_credential(name, value) || is_asked_for(name));
        if entries.len() < descriptor.entries.len() {
            rule = rules.find(&entries);
        }
        Self {
            descriptor,
            entries,
            rule,
        }
    }
}

/// Maps each descriptor to its action. Fails, before anything is counted, if one is not permitted.
///
/// `tolerates_ambiguity` says whether the policy of a name counts an ambiguous credential as it is.
fn plan_request(
    request: &RateLimitRequest,
    rules: &DomainRules,
    ipv6_prefix: Ipv6Prefix,
    tolerates_ambiguity: impl Fn(&str) -> bool,
) -> Result<Vec<DescriptorAction>, Status> {
    let matched: Vec<_> = request
        .descriptors
        .iter()
        .map(|descriptor| Matched::new(descriptor, rules))
        .collect();

    // As in envoyproxy/ratelimit, a rule that is replaced still replaces others, and a descriptor
    // with a limit override takes no part.
    let replaced: BTreeSet<&String> = matched
        .iter()
        .filter(|matched| matched.descriptor.limit.is_none())
        .filter_map(|matched| matched.rule)
        .flat_map(|rule| &rule.replaces)
        .collect();
    let actions = matched.iter().map(|matched| {
        let name = matched.rule.and_then(|rule| rule.name.as_ref());
        if matched.descriptor.limit.is_none() && name.is_some_and(|name| replaced.contains(name)) {
            return Ok(DescriptorAction::Unlimited);
        }
        plan(request, matched, ipv6_prefix, &tolerates_ambiguity)
    });
    actions.collect()
}

/// Maps a descriptor to its action.
///
/// A descriptor with a limit override uses an inline policy instead of its rule's, keyed by the
/// domain and all its entries, so it cannot touch a configured policy's counts. If inline policies
/// are disabled the request is refused, because ignoring the override could over-admit.
fn plan(
    request: &RateLimitRequest,
    matched: &Matched<'_>,
    ipv6_prefix: Ipv6Prefix,
    tolerates_ambiguity: impl Fn(&str) -> bool,
) -> Result<DescriptorAction, Status> {
    let Matched {
        descriptor,
        ref entries,
        rule,
    } = *matched;
    let has_lost_all_entries = entries.is_empty() && !descriptor.entries.is_empty();
    if has_lost_all_entries {
        return Ok(DescriptorAction::Unmatched);
    }

    let names = entries.iter().map(|&(name, _)| name);
    let (policy, key) = if let Some(limit) = descriptor.limit {
        let values = key_values(entries, ipv6_prefix, |_| false)?;
        let Some(policy) = override_policy(limit)? else {
            return Ok(DescriptorAction::Blocked);
        };
        let fields = names.clone().zip(&values);
        let fields = fields.flat_map(|(name, value)| [name, &**value]);
        let key = join_values([request.domain.as_str()].into_iter().chain(fields));
        (policy, key)
    } else {
        let Some(rule) = rule else {
            return Ok(DescriptorAction::Unmatched);
        };
        let policy = match &rule.action {
            RuleAction::Limit { policy, .. } => policy,
            RuleAction::Blocked => return Ok(DescriptorAction::Blocked),
            RuleAction::Unlimited => return Ok(DescriptorAction::Unlimited),
        };
        let may_be_ambiguous = |name: &str| !rule.has_in_key(name) || tolerates_ambiguity(policy);
        let values = key_values(entries, ipv6_prefix, may_be_ambiguous)?;
        let counted: Vec<_> = names.clone().zip(values.iter().map(|it| &**it)).collect();
        let key = rule.key(&counted).expect("a rule with a policy has a key");
        (PolicyRef::Named(policy), key)
    };
    // Under a rule's policy, the policy file already shows whether the keys are credentials.
    let is_credential = descriptor.limit.is_some() && names.clone().any(names_credential);

    // Zero means "unset" in the request's `hits_addend`, but is a real value in the descriptor's.
    let cost = match descriptor.hits_addend {
        Some(hits) => hits,
        None => u64::from(request.hits_addend.max(1)),
    };

    let check = GrpcCheck::new(policy, &key, cost, is_credential);
    let hits = rule.map_or_else(Hits::default, |rule| rule.hits);
    let is_report = match (request.quota_mode(), descriptor.hits_addend) {
        // Under any rule, zero asks whether a permit is left. A cost of zero would always pass.
        (_, Some(0)) | (QuotaMode::Consume, _) => true,
        (_, None) | (QuotaMode::Check, _) => false,
        (_, Some(_)) => hits == Hits::Usage,
    };
    let action = if descriptor.is_negative_hits {
        if request.quota_mode() == QuotaMode::Check {
            return Err(Status::invalid_argument(
                "is_negative_hits changes the usage, so it cannot have the quota mode CHECK",
            ));
        }
        if !rule.is_some_and(|rule| rule.allow_refunds) {
            return Err(Status::permission_denied(
                "is_negative_hits needs a matching rule with `allow_refunds = true` in limits.toml",
            ));
        }
        DescriptorAction::Refund(check)
    } else if is_report {
        DescriptorAction::Report(check)
    } else {
        DescriptorAction::Consume(check)
    };
    Ok(action)
}

/// Returns what each entry contributes to the descriptor's key. Fails for an ambiguous credential,
/// unless the entry of that name `may_be_ambiguous`.
///
/// The engine groups IPv6 addresses by prefix only if the whole key is an address. Here an address
/// may be one of several values, so each is grouped before they are joined.
fn key_values<'a>(
    entries: &[(&str, &'a str)],
    ipv6_prefix: Ipv6Prefix,
    may_be_ambiguous: impl Fn(&str) -> bool,
) -> Result<Vec<Cow<'a, str>>, Status> {
    let values = entries
        .iter()
        .map(|&(name, value)| match header_key(name, value) {
            Ok(key) => Ok(ipv6_prefix.group(key)),
            Err(_) if may_be_ambiguous(name) => Ok(value.into()),
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        });
    values.collect()
}

/// Returns the inline policy for a limit override, or `None` if the limit is zero.
///
/// The policy is named after the unit. A new number of requests therefore keeps the usage, while a
/// descriptor that is sent with limits of two units has two counts, as in envoyproxy/ratelimit.
fn override_policy(limit: RateLimitOverride) -> Result<Option<PolicyRef<'static>>, Status> {
    let (name, window_ms) = match Unit::try_from(limit.unit) {
        Ok(Unit::Second) => ("second", 1000),
        Ok(Unit::Minute) => ("minute", 60_000),
        Ok(Unit::Hour) => ("hour", 3_600_000),
        Ok(Unit::Day) => ("day", DAY_MS),
        Ok(Unit::Month) => ("month", 30 * DAY_MS),
        Ok(Unit::Year) => ("year", 365 * DAY_MS),
        Ok(Unit::Unknown | Unit::Week) | Err(_) => {
            let problem = format!("unknown unit {} in a limit override", limit.unit);
            return Err(Status::invalid_argument(problem));
        }
    };
    let permits = u64::from(limit.requests_per_unit);
    Ok((permits > 0).then(|| PolicyRef::Inline {
        namespace: Namespace::Envoy,
        name,
        limits: vec![RawLimit::window(permits, window_ms)],
    }))
}
