//! What callers get, which can be errors although every node is well.

use std::collections::BTreeMap;

use ratelimit_client::admin::{
    CheckCounts, FailingCaller, FailureReason, PolicyActivity, RecentChecks,
};
use ratelimit_core::manual::manual_page;
use ratelimit_core::protocol::admin::{DomainActivity, UNKNOWN_POLICIES_LABEL};

use super::advice::{Finding, NextStep};
use super::format::{escape, number};
use super::redundancy::abbreviate;
use super::snapshot::ClusterSnapshot;

/// Fewer failures or refusals than this may be somebody's typing errors.
const MIN_COUNT: u64 = 10;

/// The share of a policy's checks that may fail, as in the alert `RatelimitChecksFailing`.
const TOLERATED_PERCENT: u64 = 5;

const SPAN_S: u64 = RecentChecks::SPAN.as_secs();

/// How much the reader of a verdict may learn.
#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it holds a function")]
pub struct Visibility<'a> {
    /// Whether the policy with this name may be named.
    pub policy: &'a dyn Fn(&str) -> bool,
    /// Whether callers may be named, with what they have sent. That can be a secret, if an
    /// application has swapped the policy and the key.
    pub callers: bool,
}

impl Visibility<'_> {
    pub const ALL: Self = Self {
        policy: &|_| true,
        callers: true,
    };
}

/// Returns a finding for each reason for which policies fail.
pub(super) fn failing_checks(
    cluster: &ClusterSnapshot<'_>,
    visibility: Visibility<'_>,
) -> Vec<Finding> {
    let recent: Vec<_> = cluster.statuses().map(|it| &it.recent_checks).collect();
    let mut by_reason: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for policy in PolicyActivity::merge(recent.iter().flat_map(|it| &it.policies)) {
        for reason in reasons_to_report(&policy) {
            by_reason.entry(reason).or_default().push(policy.clone());
        }
    }

    let findings = by_reason.into_iter().map(|(reason, policies)| {
        let is_shown = |it: &&FailingCaller| {
            it.reason == reason && visibility.callers && (visibility.policy)(&it.policy)
        };
        let callers = recent.iter().flat_map(|it| &it.failing_callers);
        let callers = FailingCaller::merge(callers.filter(is_shown));
        let details = if callers.is_empty() {
            let describe = |policy| describe_policy(policy, reason, visibility);
            let counts = abbreviate(policies.iter().map(describe));
            format!("{counts} in the last {SPAN_S} s")
        } else {
            let failed = policies.iter().map(|it| it.failures.0[&reason]);
            let total = number(failed.fold(0, u64::saturating_add));
            let callers = abbreviate(callers.iter().map(describe_caller));
            format!("{total} in the last {SPAN_S} s: {callers}")
        };
        Finding {
            cause: format!("checks have failed because {} ({details})", cause(reason)),
            next_step: NextStep::FixFailingChecks { reason },
        }
    });
    findings.collect()
}

/// The main reason, if too many of the policy's checks have failed. A fault of one caller counts
/// whatever its share is, because all of that caller's checks may be failing.
fn reasons_to_report(policy: &PolicyActivity) -> impl Iterator<Item = FailureReason> {
    let main_reason = policy.failures.main_reason();
    let counts = policy.failures.0.iter();
    counts.filter_map(move |(&reason, &failed)| {
        let fails_policy = Some(reason) == main_reason && is_failing(policy.checks);
        let fails_caller = reason.names_caller() && failed >= MIN_COUNT;
        (fails_policy || fails_caller).then_some(reason)
    })
}

fn describe_policy(
    activity: &PolicyActivity,
    reason: FailureReason,
    visibility: Visibility<'_>,
) -> String {
    let failed = number(activity.checks.failed);
    let total = number(activity.checks.total());
    match activity.policy.as_str() {
        UNKNOWN_POLICIES_LABEL => number(activity.failures.0[&reason]),
        name if (visibility.policy)(name) => format!("{failed} of {total} for {}", quote(name)),
        _ => "some for another policy".to_owned(),
    }
}

fn describe_caller(failing: &FailingCaller) -> String {
    let checks = number(failing.checks);
    let caller = quote(&failing.caller);
    match failing.policy.as_str() {
        "" => format!("{checks} from {caller}"),
        policy => format!("{checks} for {} from {caller}", quote(policy)),
    }
}

/// A name with a backtick could otherwise pass for a part of the advice.
fn quote(name: &str) -> String {
    format!("`{}`", escape(name).replace('`', "'"))
}

const fn is_failing(checks: CheckCounts) -> bool {
    let tolerated = checks.total().saturating_mul(TOLERATED_PERCENT) / 100;
    checks.failed >= MIN_COUNT && checks.failed > tolerated
}

const fn cause(reason: FailureReason) -> &'static str {
    match reason {
        FailureReason::UnknownPolicy => "their policy does not exist",
        FailureReason::UnknownDomain => "their Envoy domain has no rules",
        FailureReason::NotPermitted => "their token does not permit them",
        FailureReason::NeedsHttp2 => "gRPC calls arrived over HTTP/1.1",
        FailureReason::InlineLimitsDisabled => "inline limits are disabled",
        FailureReason::ReservationRequired => "a concurrency limit needs a reservation",
        FailureReason::InvalidArgument => "their time to live or their wait is too long",
        FailureReason::NewKeyRefused => "there was no room for new keys",
        FailureReason::QueueFull => "too many requests were waiting",
        FailureReason::Overloaded => "a node was overloaded",
        FailureReason::Timeout => "they timed out",
        FailureReason::Unavailable => "their counts could not be reached",
        FailureReason::Internal => "of a bug",
        _ => "of a problem that this release does not know",
    }
}

/// A notice about the Envoy domains in which nothing matches. It is no fault, because the rules of a
/// domain may be for rare requests only.
pub(super) fn unmatched_domains_notice(
    cluster: &ClusterSnapshot<'_>,
    visibility: Visibility<'_>,
) -> Option<String> {
    let reported = cluster
        .statuses()
        .flat_map(|it| &it.recent_checks.envoy_domains);
    let mut domains = DomainActivity::merge(reported);
    domains.retain(|it| {
        it.matched == 0 && it.unmatched >= MIN_COUNT && (visibility.policy)(&it.domain)
    });
    let describe =
        |it: &DomainActivity| format!("{} for {}", number(it.unmatched), quote(&it.domain));
    (!domains.is_empty()).then(|| {
        format!(
            "In some Envoy domains, no request has matched a rule, so all have passed without a \
             limit ({} in the last {SPAN_S} s).\n\
             If some should match, search the nodes' logs for `no rule matches`, and compare the \
             entries there with the `match` of your rules.",
            abbreviate(domains.iter().map(describe))
        )
    })
}

/// Notices about refused credentials and unreadable requests. They are not faults of the cluster,
/// because anybody who can reach a port can cause them.
pub(super) fn stranger_notices(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let frequent = |count_of: fn(&RecentChecks) -> u64| {
        let counts = cluster.statuses().map(|it| count_of(&it.recent_checks));
        let count = counts.fold(0, u64::saturating_add);
        (count >= MIN_COUNT).then(|| number(count))
    };

    let mut notices = Vec::new();
    if let Some(count) = frequent(|it| it.refused) {
        notices.push(format!(
            "{count} requests or connections were refused for their credentials in the last \
             {SPAN_S} s.\n\
             To see whether they are yours, search the nodes' logs for `access refused`."
        ));
    }
    if let Some(count) = frequent(|it| it.unreadable) {
        notices.push(format!(
            "{count} HTTP/2 requests could not be read in the last {SPAN_S} s.\n\
             If they come from Envoy, its requests may pass without a limit. Set `authority` in \
             its filter, as {} describes.\n\
             To see who sends them, search the nodes' logs for `cannot read`.",
            manual_page("guides/gateways.md")
        ));
    }
    notices
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::fixtures::{replicated, status_mut};
    use crate::overview::{Health, HealthState, NodeReply};

    /// A cluster in which one node has allowed checks of `api`, and another has failed some.
    fn cluster_with(allowed: u64, failed: u64) -> Vec<NodeReply> {
        let mut good = PolicyActivity {
            policy: "api".into(),
            ..PolicyActivity::default()
        };
        let mut bad = good.clone();
        good.checks.allowed = allowed;
        bad.checks.failed = failed;
        bad.failures.record(FailureReason::Timeout, failed);

        let mut replies = replicated(3);
        status_mut(&mut replies[0]).recent_checks.policies = vec![good];
        status_mut(&mut replies[1]).recent_checks.policies = vec![bad];
        replies
    }

    #[test]
    fn a_warning_takes_a_number_and_a_share_of_failures() {
        for (allowed, failed, state) in [
            (0, 9, HealthState::Healthy),
            (0, 10, HealthState::Warning),
            (950, 50, HealthState::Healthy),
            (949, 51, HealthState::Warning),
        ] {
            let replies = cluster_with(allowed, failed);
            let cluster = ClusterSnapshot::new(&replies);
            assert_eq!(Health::new(&cluster).state, state, "{failed}");
            assert!(cluster.redundancy.tolerates_node_loss());
        }
    }

    #[test]
    fn a_refused_caller_is_not_hidden_by_the_policys_other_callers() {
        let mut replies = cluster_with(2400, 0);
        let refused = &mut status_mut(&mut replies[1]).recent_checks.policies[0];
        refused.checks.failed = 60;
        refused.failures.record(FailureReason::NotPermitted, 60);
        let summary = Health::new(&ClusterSnapshot::new(&replies)).summary;
        assert!(summary.contains("token does not permit them"), "{summary}");
    }

    #[test]
    fn an_envoy_domain_is_reported_until_a_request_matches_on_any_node() {
        let domain = |matched, unmatched| DomainActivity {
            domain: "edge".into(),
            matched,
            unmatched,
        };
        for (other, is_reported) in [
            (domain(0, 4), false),
            (domain(0, 5), true),
            (domain(1, 50), false),
        ] {
            let mut replies = replicated(3);
            status_mut(&mut replies[0]).recent_checks.envoy_domains = vec![domain(0, 5)];
            status_mut(&mut replies[1]).recent_checks.envoy_domains = vec![other];
            let warnings = Health::new(&ClusterSnapshot::new(&replies)).warnings;
            assert_eq!(warnings.concat().contains("10 for `edge`"), is_reported);
            assert_eq!(warnings.len(), usize::from(is_reported), "{warnings:?}");
        }
    }

    #[test]
    fn a_policy_is_named_only_to_those_who_may_see_it() {
        let replies = cluster_with(10, 30);
        let cluster = ClusterSnapshot::new(&replies);
        assert_eq!(
            Health::new(&cluster).summary,
            "Checks have failed because they timed out (30 of 40 for `api` in the last 30 s)."
        );
        let visibility = Visibility {
            policy: &|_| false,
            ..Visibility::ALL
        };
        let limited = Health::with_visibility(&cluster, visibility);
        assert_eq!(limited.state, HealthState::Warning);
        assert!(!format!("{limited:?}").contains("api"), "{limited:?}");
    }
}
