//! Describes the differences between two policy sets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use ratelimit_config::{format_duration, limit_implies};
use ratelimit_core::policy::descriptors::{
    DescriptorRule, DescriptorRules, DomainRules, EntryMatch, Hits, RuleAction, ValueMatch,
};
use ratelimit_core::policy::{Algorithm, Limit, LimitKind, LimitList, Limits, Policy, PolicySet};
use serde::Serialize;

use crate::format::{abbreviate_key, descriptor_entries, escape_truncated, plural};

const MAX_KEY_CHARS: usize = 60;
const MAX_ENTRIES_CHARS: usize = 120;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ChangeKind {
    Added,
    Removed,
    Changed,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct PolicyChange {
    /// `None` for the global settings and the Envoy rules.
    pub(super) policy: Option<String>,
    pub(super) change: ChangeKind,
    pub(super) details: Vec<String>,
    /// The effects of the change that are easy to overlook.
    pub(super) warnings: Vec<String>,
}

/// Returns the changes to the global settings, then those to each policy by name.
pub(super) fn diff(old: &PolicySet, new: &PolicySet) -> Vec<PolicyChange> {
    let mut changes = Vec::new();
    let details = diff_settings(old, new);
    if !details.is_empty() {
        changes.push(PolicyChange {
            policy: None,
            change: ChangeKind::Changed,
            details,
            warnings: Vec::new(),
        });
    }

    let names: BTreeSet<&String> = old.policies.keys().chain(new.policies.keys()).collect();
    for name in names {
        let mut warnings = Vec::new();
        let (change, details) = match (old.policies.get(name), new.policies.get(name)) {
            (None, Some(new)) => (ChangeKind::Added, describe_policy(new)),
            (Some(old), None) => {
                let mut details = describe_policy(old);
                details.push("checks against it will fail; its counts expire normally".to_owned());
                (ChangeKind::Removed, details)
            }
            (Some(old), Some(new)) if old != new => {
                warnings.extend(consequences(&old.limits, &new.limits));
                warnings.extend(tier_warnings(old, new));
                warnings.extend(enforcement_warnings(old, new));
                (ChangeKind::Changed, diff_policy(old, new))
            }
            _ => continue,
        };
        changes.push(PolicyChange {
            policy: Some(name.clone()),
            change,
            details,
            warnings,
        });
    }
    changes
}

fn diff_settings(old: &PolicySet, new: &PolicySet) -> Vec<String> {
    let mut details = Vec::new();
    details.extend(diff_value(
        "max_policies",
        &old.max_policies,
        &new.max_policies,
    ));
    details.extend(diff_value(
        "allow_inline_limits",
        &old.allow_inline_limits,
        &new.allow_inline_limits,
    ));
    details.extend(diff_value(
        "max_inline_pause",
        &or_none(old.max_inline_pause.map(format_duration)),
        &or_none(new.max_inline_pause.map(format_duration)),
    ));
    if let Some(change) = diff_value("ipv6_prefix", &old.ipv6_prefix, &new.ipv6_prefix) {
        details.push(format!("{change}: IPv6 clients start with a fresh budget"));
    }
    details.extend(diff_domains(&old.descriptors, &new.descriptors));
    details
}

fn or_none(value: Option<impl Display>) -> String {
    value.map_or_else(|| "none".to_owned(), |value| value.to_string())
}

fn diff_domains(old: &DescriptorRules, new: &DescriptorRules) -> Vec<String> {
    let domains = old.domains().chain(new.domains());
    let names: BTreeSet<&str> = domains.map(|(name, _)| name).collect();
    let count = |domain: &DomainRules| plural(domain.rules().len() as u64, "rule");
    let mut details = Vec::new();
    for name in names {
        let label = format!("envoy \"{}\"", escape_truncated(name, MAX_KEY_CHARS));
        match (old.domain(name), new.domain(name)) {
            (None, Some(new)) => details.push(format!("{label} added: {}", count(new))),
            (Some(old), None) => details.push(format!("{label} removed: {}", count(old))),
            (Some(old), Some(new)) if old != new => details.extend(diff_rules(&label, old, new)),
            _ => {}
        }
    }
    details
}

fn diff_rules(domain: &str, old: &DomainRules, new: &DomainRules) -> Vec<String> {
    let mut details = Vec::from_iter(diff_value(
        &format!("{domain} headers"),
        &old.headers(),
        &new.headers(),
    ));
    details.extend(diff_map(&actions(old), &actions(new), |entries| {
        let entries = escape_truncated(&descriptor_entries(entries), MAX_ENTRIES_CHARS);
        format!("{domain} ({entries})")
    }));

    if wildcard_order(old, new) != wildcard_order(new, old) {
        details.push(format!(
            "{domain} rules with wildcards reordered; the first match wins"
        ));
    } else if details.is_empty() {
        details.push(format!("{domain} rules reordered, which has no effect"));
    }
    details
}

/// Lists the entries of the wildcard rules of `domain`, in order. Rules that `other` lacks are left
/// out, so that adding or removing one does not count as reordering.
fn wildcard_order<'a>(domain: &'a DomainRules, other: &DomainRules) -> Vec<&'a Vec<EntryMatch>> {
    let common: BTreeSet<_> = other.rules().iter().map(|rule| &rule.entries).collect();
    let is_wildcard = |entry: &EntryMatch| matches!(entry.value, ValueMatch::Wildcard(_));
    domain
        .rules()
        .iter()
        .map(|rule| &rule.entries)
        .filter(|entries| entries.iter().any(is_wildcard) && common.contains(entries))
        .collect()
}

/// Describes each rule, by the entries that it matches.
fn actions(domain: &DomainRules) -> BTreeMap<&[EntryMatch], String> {
    domain
        .rules()
        .iter()
        .map(|rule| (rule.entries.as_slice(), describe_rule(rule)))
        .collect()
}

fn describe_rule(rule: &DescriptorRule) -> String {
    let escape = |text: &str| escape_truncated(text, MAX_KEY_CHARS);
    let action = match &rule.action {
        RuleAction::Limit { policy, key } => match key {
            Some(key) => format!("policy {policy} by {}", escape(key.as_str())),
            None => format!("policy {policy}"),
        },
        RuleAction::Unlimited => "unlimited".to_owned(),
        RuleAction::Blocked => "blocked".to_owned(),
    };

    let mut parts = vec![action];
    if let Some(name) = &rule.name {
        parts.push(format!("named {}", escape(name)));
    }
    for name in &rule.replaces {
        parts.push(format!("replaces {}", escape(name)));
    }
    if rule.hits != Hits::default() {
        parts.push(format!("hits {}", rule.hits));
    }
    if rule.allow_refunds {
        parts.push("allows refunds".to_owned());
    }
    parts.join(", ")
}

/// Lists the limits of a policy and the settings that differ from their defaults.
fn describe_policy(policy: &Policy) -> Vec<String> {
    let mut details = vec![format!("limit {}", policy.limit_list())];
    let defaults = settings(&Policy::new(policy.limits.clone()));
    for ((name, value), (_, default)) in settings(policy).into_iter().zip(defaults) {
        if value != default {
            details.push(format!("{name} {value}"));
        }
    }

    for (name, limits) in policy.tier_lists() {
        details.push(format!("tier {name}: {limits}"));
    }
    let overrides = policy.overrides().count();
    if overrides > 0 {
        details.push(plural(overrides as u64, "override"));
    }
    details
}

/// The name and value of each setting of a policy, other than its limits.
fn settings(policy: &Policy) -> [(&'static str, String); 12] {
    // Without `..`, so that a new field does not compile until it is handled here.
    // `diff_policy` compares the limits, the tiers and the file overrides.
    let Policy {
        limits: _,
        shadow_limits: _,
        on_failure,
        durability,
        shadow,
        exact: _,
        ranges: _,
        prefixes: _,
        literal_overrides,
        tiers: _,
        tier_shadow_limits: _,
        timezone,
        block_for,
        max_pause,
        max_ttl,
        max_keys,
        store_keys,
        secret_keys,
        tolerance,
    } = policy;
    let shadow = if *shadow {
        "true (no limit denies)"
    } else {
        "false"
    };
    let durability = durability.map_or_else(|| "default".to_owned(), |level| level.to_string());
    let secret_keys = secret_keys.map_or_else(|| "default".to_owned(), |flag| flag.to_string());
    [
        ("on_failure", on_failure.to_string()),
        ("durability", durability),
        ("tolerance", or_none(*tolerance)),
        ("shadow", shadow.to_owned()),
        ("timezone", timezone.to_string()),
        ("block_for", or_none(block_for.map(format_duration))),
        ("max_pause", or_none(max_pause.map(format_duration))),
        ("max_ttl", or_none(max_ttl.map(format_duration))),
        ("max_keys", or_none(*max_keys)),
        ("secret_keys", secret_keys),
        ("store_keys", store_keys.to_string()),
        ("literal overrides", literal_overrides.len().to_string()),
    ]
}

fn diff_policy(old: &Policy, new: &Policy) -> Vec<String> {
    let old_limits = old.limit_list();
    let new_limits = new.limit_list();
    let mut details = Vec::from_iter(diff_value("limit", &old_limits, &new_limits));
    for ((name, old), (_, new)) in settings(old).into_iter().zip(settings(new)) {
        let remark = match name {
            "store_keys" => " (for each existing key, once it is next used)",
            _ => "",
        };
        details.extend(diff_value(name, &old, &new).map(|change| change + remark));
    }
    details.extend(diff_map(&old.tier_lists(), &new.tier_lists(), |name| {
        format!("tier {name}")
    }));
    details.extend(diff_file_overrides(old, new));
    details
}

/// Warns of the limits that deny requests now, and will not after the change.
fn enforcement_warnings(old: &Policy, new: &Policy) -> Vec<String> {
    if old.shadow {
        return Vec::new();
    }
    if new.shadow {
        let warning = "none of the policy's limits is enforced any more; to try one more limit, \
                       keep `shadow = false` and add one like \"30/min shadow\"";
        return vec![warning.to_owned()];
    }

    let warn = |limit| format!("{limit} is no longer enforced");
    let new_limits = new.limit_list();
    let mut warnings: Vec<_> = dropped_limits(&old.limits, &new_limits).map(warn).collect();
    for (name, new_limits) in new.tier_lists() {
        if let Some(old_limits) = old.tiers.get(name) {
            let dropped = dropped_limits(old_limits, &new_limits);
            warnings.extend(dropped.map(|limit| format!("tier {name}: {}", warn(limit))));
        }
    }
    warnings
}

/// Returns the limits of `old` that have become shadow limits, or that nothing replaces.
///
/// `100/min` is replaced by any stricter limit, such as `1/s`. It is also replaced by a new limit
/// per minute, such as `200/min`, since whoever edits that number knows what it does.
fn dropped_limits(old: &Limits, new: &LimitList) -> impl Iterator<Item = Limit> {
    let period_ms = |limit: Limit| match limit.algorithm() {
        Algorithm::TokenBucket(rate) => rate.period_ms.get(),
        _ => limit.window_ms(),
    };
    old.as_slice().iter().copied().filter(move |&limit| {
        let is_on_trial = new.shadow.iter().any(|it| it.as_slice().contains(&limit));
        let replaces = |&other: &Limit| {
            let is_edited =
                !old.as_slice().contains(&other) && period_ms(other) == period_ms(limit);
            other == limit || limit_implies(other, limit) || (is_edited && !is_on_trial)
        };
        new.enforced != Limits::BLOCKED && !new.enforced.as_slice().iter().any(replaces)
    })
}

fn tier_warnings(old: &Policy, new: &Policy) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, old_limits) in &old.tiers {
        match new.tiers.get(name) {
            Some(limits) => warnings.extend(
                consequences(old_limits, limits).map(|note| format!("tier {name}: {note}")),
            ),
            None => warnings.push(format!(
                "removing tier {name} is refused while an override names it, unless you force it"
            )),
        }
    }
    warnings
}

fn diff_file_overrides(old: &Policy, new: &Policy) -> Vec<String> {
    let mut details = Vec::new();
    details.extend(diff_map(&old.exact, &new.exact, |key| {
        format!("override \"{}\"", abbreviate_key(key, MAX_KEY_CHARS))
    }));
    details.extend(diff_map(&old.ranges, &new.ranges, |range| {
        format!("override \"{range}\"")
    }));
    details.extend(diff_map(&old.prefixes, &new.prefixes, |prefix| {
        let pattern = format!("{prefix}*");
        format!("override \"{}\"", abbreviate_key(&pattern, MAX_KEY_CHARS))
    }));
    details
}

/// Describes the effects of a change of limits that are easy to overlook.
fn consequences(old: &Limits, new: &Limits) -> impl Iterator<Item = String> {
    let longest_ms = |limits: &Limits| {
        let kinds = [LimitKind::SlidingWindow, LimitKind::CalendarQuota];
        let windows = limits
            .as_slice()
            .iter()
            .filter(|limit| kinds.contains(&limit.kind()));
        windows.map(|limit| limit.window_ms()).max()
    };
    let is_longer = longest_ms(old).is_some() && longest_ms(new) > longest_ms(old);
    let must_reserve =
        new.contains(LimitKind::Concurrency) && !old.contains(LimitKind::Concurrency);

    let notes = [
        is_longer.then_some(
            "the new window is longer, but it starts with at most the counts of the old one, and a \
             key loses those too if it stays idle for the length of the old window",
        ),
        must_reserve.then_some("plain checks will fail, because callers must now reserve"),
    ];
    notes.into_iter().flatten().map(str::to_owned)
}

fn diff_value<T: PartialEq + Display + ?Sized>(label: &str, old: &T, new: &T) -> Option<String> {
    (old != new).then(|| format!("{label} {old} → {new}"))
}

/// Returns one line for each key that was added, removed or changed.
fn diff_map<K: Ord, V: PartialEq + Display>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
    label: impl Fn(&K) -> String,
) -> Vec<String> {
    let keys: BTreeSet<&K> = old.keys().chain(new.keys()).collect();
    keys.into_iter()
        .filter_map(|key| match (old.get(key), new.get(key)) {
            (Some(old), Some(new)) => diff_value(&label(key), old, new),
            (Some(old), None) => Some(format!("{} removed: was {old}", label(key))),
            (None, new) => Some(format!("{} added: {}", label(key), new?)),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use ratelimit_config::PolicyFile;

    use super::*;

    /// Formats each change as `kind name: detail; detail; warning: warning`.
    fn changes(old: &str, new: &str) -> Vec<String> {
        let [old, new] = [old, new].map(|text| PolicyFile::parse("f", text).unwrap().value);
        let format = |change: PolicyChange| {
            let policy = change.policy.as_deref().unwrap_or("-");
            let mut lines = change.details;
            lines.extend(change.warnings.iter().map(|it| format!("warning: {it}")));
            format!("{:?} {policy}: {}", change.change, lines.join("; "))
        };
        diff(&old, &new).into_iter().map(format).collect()
    }

    #[test]
    #[rustfmt::skip]
    fn lists_changes_per_policy() {
        let api = "[policy.api]\nlimit = \"100/min\"\n";
        assert!(changes(api, "# reformatted\npolicy.api.limits = [\"100/60s\"]").is_empty());
        assert_eq!(changes("", api), ["Added api: limit 100/min"]);
        assert_eq!(
            changes("", "[policy.b]\nlimit = \"1/s\"\ndurability = \"fsync\"\nshadow = true\noverride.x = \"2/s\""),
            ["Added b: limit 1/s; durability fsync; shadow true (no limit denies); 1 override"]
        );
        assert_eq!(
            changes(api, ""),
            ["Removed api: limit 100/min; checks against it will fail; its counts expire normally"]
        );
        assert_eq!(
            changes(api, "[policy.api]\nlimits = [\"50/min\", \"900/hour\"]\non_failure = \"allow\""),
            ["Changed api: limit 100/min → 50/min, 900/hour; on_failure deny → allow; \
              warning: the new window is longer, but it starts with at most the counts of the old one, \
              and a key loses those too if it stays idle for the length of the old window"]
        );
        let policy = "[policy.a]\nlimit = \"1/s\"\n[policy.a.override]";
        assert_eq!(
            changes(
                &format!("max_policies = 5\n{policy}\nx = \"2/s\"\ny = \"3/s\"\n\"ip:*\" = \"4/s\""),
                &format!("allow_inline_limits = true\n{policy}\nx = \"5/s\"\nz = \"6/s\""),
            ),
            [
                "Changed -: max_policies 5 → 1024; allow_inline_limits false → true",
                "Changed a: override \"x\" 2/s → 5/s; override \"y\" removed: was 3/s; \
                 override \"z\" added: 6/s; override \"ip:*\" removed: was 4/s",
            ]
        );
    }

    #[test]
    #[rustfmt::skip]
    fn lists_changes_of_tiers_and_of_the_settings_for_other_limit_types() {
        let old = "[policy.a]\nlimit = '1/s'\nblock_for = '60s'\ntier.free = '2/s'\ntier.pro = '9/s'";
        let new = "[policy.a]\nlimit = '1/s burst 9'\ntimezone = 'Asia/Tokyo'\nmax_ttl = '5min'\n\
                   tier.pro = ['9/s', '4 concurrent']";
        assert_eq!(changes(old, new), [
            "Changed a: limit 1/s → 1/s burst 9; timezone UTC → Asia/Tokyo; block_for 1min → none; \
             max_ttl none → 5min; tier free removed: was 2/s; tier pro 9/s → 9/s, 4 concurrent; \
             warning: removing tier free is refused while an override names it, unless you force \
             it; warning: tier pro: plain checks will fail, because callers must now reserve",
        ]);
        assert_eq!(changes("", new), [
            "Added a: limit 1/s burst 9; timezone Asia/Tokyo; max_ttl 5min; tier pro: 9/s, 4 concurrent",
        ]);
    }

    #[test]
    #[rustfmt::skip]
    fn warns_when_a_limit_is_no_longer_enforced() {
        for (old, new, dropped) in [
            ("100/min", "100/min, 30/min shadow", None),
            ("100/min, 30/min shadow", "30/min", None),
            ("100/min, 30/min shadow", "100/min", None),
            ("100/min", "200/min", None),
            ("100/min", "1/s", None),
            ("100/min", "blocked", None),
            ("100/min", "30/min shadow", Some("100/min")),
            ("100/min", "unlimited", Some("100/min")),
            ("30/min", "100/min, 30/min shadow", Some("30/min")),
            ("9/s, 500/calendar-month", "9/s, 400/calendar-month shadow", Some("500/calendar-month")),
            ("9/s, 500/calendar-month", "9/s, 20/min", Some("500/calendar-month")),
            ("9/s, 2 concurrent", "9/s", Some("2 concurrent")),
        ] {
            let [old, new] = [old, new].map(|limits| {
                let text = format!("policy.a = {{ limit = '{limits}', tier.pro = '{limits}' }}");
                PolicyFile::parse("f", &text).unwrap().value
            });
            let mut warnings = diff(&old, &new).remove(0).warnings;
            warnings.retain(|warning| warning.contains("no longer enforced"));
            let expected = dropped.into_iter().flat_map(|limit| {
                ["", "tier pro: "].map(|place| format!("{place}{limit} is no longer enforced"))
            });
            assert_eq!(warnings, expected.collect::<Vec<_>>(), "{old:?} to {new:?}");
        }
    }

    #[test]
    fn shows_shadow_limits_and_warns_only_when_shadow_mode_begins() {
        let enforced = "policy.a.limit = '100/min'";
        let on_trial = "policy.a.limits = ['100/min', '30/min shadow']";
        let in_shadow_mode = "policy.a = { limit = '30/hour', shadow = true }";
        assert_eq!(
            changes(enforced, on_trial),
            ["Changed a: limit 100/min → 100/min, 30/min shadow"]
        );
        let warning = "none of the policy's limits is enforced any more";
        assert!(changes(enforced, in_shadow_mode)[0].contains(warning));
        assert!(!changes(in_shadow_mode, enforced)[0].contains("enforced"));
    }

    #[test]
    #[rustfmt::skip]
    fn lists_changes_of_ranges_blocks_and_the_ipv6_prefix() {
        let old = "[policy.a]\nlimit = \"blocked\"\noverride.'10.0.0.0/8' = \"1/s\"";
        let new = "ipv6_prefix = 56\n[policy.a]\nlimit = \"1/s\"\noverride.'10.0.0.0/8' = \"unlimited\"";
        assert_eq!(changes(old, new), [
            "Changed -: ipv6_prefix 64 → 56: IPv6 clients start with a fresh budget",
            "Changed a: limit blocked → 1/s; override \"10.0.0.0/8\" 1/s → unlimited",
        ]);
    }

    #[test]
    #[rustfmt::skip]
    fn lists_changes_per_envoy_rule() {
        let domain = "policy.a.limit = \"1/s\"\n[[envoy]]\ndomain = \"edge\"\n";
        let ip_rule = "[[envoy.rule]]\nmatch = [{ key = \"ip\" }]\npolicy = \"a\"\n";
        let path_rule = "[[envoy.rule]]\nmatch = [{ key = \"path\", value = \"/x*\" }]\nblocked = true\n";
        let new_rule = "[[envoy.rule]]\nmatch = [{ key = \"b\", value = \"1\" }, { key = \"ip\" }]\nunlimited = true\n";
        let old = [domain, ip_rule, path_rule].concat();
        let new = [domain, "headers = \"both\"\n", ip_rule, "key = \"{ip}\"\n", new_rule].concat();
        assert_eq!(
            changes(&old, &new),
            ["Changed -: envoy \"edge\" headers none → both; envoy \"edge\" (b=1, ip) added: unlimited; \
              envoy \"edge\" (ip) policy a → policy a by {ip}; envoy \"edge\" (path=/x*) removed: was blocked"]
        );
        assert_eq!(
            changes(&old, &[domain, path_rule, ip_rule].concat()),
            ["Changed -: envoy \"edge\" rules reordered, which has no effect"]
        );
        assert_eq!(
            changes(&old, &[domain, ip_rule, "hits = \"cost\"\n", path_rule].concat()),
            ["Changed -: envoy \"edge\" (ip) policy a → policy a, hits cost"]
        );
        let other_path = path_rule.replace("/x*", "*y");
        assert_eq!(
            changes(
                &[domain, ip_rule, path_rule, &other_path].concat(),
                &[domain, ip_rule, "allow_refunds = true\n", &other_path, path_rule].concat(),
            ),
            ["Changed -: envoy \"edge\" (ip) policy a → policy a, allows refunds; \
              envoy \"edge\" rules with wildcards reordered; the first match wins"]
        );
    }
}
