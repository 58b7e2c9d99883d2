//! What changes if one policy set takes the place of another, in words.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use distributed_rate_limiter::policy::descriptors::{
    DomainRules, EntryMatch, RuleAction, ValueMatch,
};
use distributed_rate_limiter::policy::{Durability, OnFailure, Policy, PolicySet};
use serde::Serialize;

use crate::output::{number, printable};

/// Longest key of an override that is shown whole, in characters.
const KEY_CHARS_MAX: usize = 60;

/// Longest list of a rule's entries that is shown whole, in characters.
const ENTRIES_CHARS_MAX: usize = 120;

/// What happens to a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Added,
    Removed,
    Changed,
}

/// What happens to one policy, or to the settings of all.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct PolicyChange {
    /// Null for the settings of all.
    pub(super) policy: Option<String>,
    pub(super) change: Kind,
    pub(super) details: Vec<String>,
}

/// All that changes, by name.
pub(super) fn difference(now: &PolicySet, next: &PolicySet) -> Vec<PolicyChange> {
    let settings = settings(now, next);
    let mut changes = Vec::new();
    if !settings.is_empty() {
        changes.push(PolicyChange {
            policy: None,
            change: Kind::Changed,
            details: settings,
        });
    }
    let names: BTreeSet<&String> = now.policies.keys().chain(next.policies.keys()).collect();
    for name in names {
        let (change, details) = match (now.policies.get(name), next.policies.get(name)) {
            (None, Some(policy)) => (Kind::Added, described(policy)),
            (Some(policy), None) => {
                let mut details = described(policy);
                let refused = "checks that name it will be refused; its counts stay until their \
                               window has passed";
                details.push(refused.to_owned());
                (Kind::Removed, details)
            }
            (Some(old), Some(new)) if old != new => (Kind::Changed, changed(old, new)),
            (Some(_) | None, _) => continue,
        };
        changes.push(PolicyChange {
            policy: Some(name.clone()),
            change,
            details,
        });
    }
    changes
}

fn settings(now: &PolicySet, next: &PolicySet) -> Vec<String> {
    let mut details = Vec::new();
    let (from, to) = (now.max_policies, next.max_policies);
    if from != to {
        details.push(format!("max_policies {from} → {to}"));
    }
    let (from, to) = (now.allow_request_limits, next.allow_request_limits);
    if from != to {
        details.push(format!("allow_request_limits {from} → {to}"));
    }
    details.extend(domains(now, next));
    details
}

/// What changes in the rules for Envoy's descriptors.
fn domains(now: &PolicySet, next: &PolicySet) -> Vec<String> {
    let (now, next) = (&now.descriptors, &next.descriptors);
    let names: BTreeSet<&str> = now.domains().chain(next.domains()).map(|it| it.0).collect();
    let change = |name: &str| {
        let count = |rules: &DomainRules| number(u64::try_from(rules.rules().len()).unwrap_or(0));
        let shown = printable(name, KEY_CHARS_MAX);
        match (now.domain(name), next.domain(name)) {
            (None, Some(to)) => vec![format!("envoy \"{shown}\" added: {} rules", count(to))],
            (Some(from), None) => vec![format!("envoy \"{shown}\" removed: {} rules", count(from))],
            (Some(from), Some(to)) if from != to => rules(&shown, from, to),
            (Some(_) | None, _) => Vec::new(),
        }
    };
    names.into_iter().flat_map(change).collect()
}

/// What changes in the rules of one domain.
fn rules(domain: &str, from: &DomainRules, to: &DomainRules) -> Vec<String> {
    let name = |entries: &&[EntryMatch]| format!("envoy \"{domain}\" {}", matched(entries));
    let mut details = Vec::new();
    let (old, new) = (from.headers().as_str(), to.headers().as_str());
    if old != new {
        details.push(format!("envoy \"{domain}\" headers {old} → {new}"));
    }
    details.extend(changes(&by_entries(from), &by_entries(to), name));
    if details.is_empty() {
        details.push(format!(
            "envoy \"{domain}\" has its rules in another order, which does not matter"
        ));
    }
    details
}

/// What holds for the entries of each rule.
fn by_entries(rules: &DomainRules) -> BTreeMap<&[EntryMatch], String> {
    let then = |then: &RuleAction| match then {
        RuleAction::Limit { policy, key: None } => format!("policy {policy}"),
        RuleAction::Limit {
            policy,
            key: Some(key),
        } => format!(
            "policy {policy} by {}",
            printable(key.as_str(), KEY_CHARS_MAX)
        ),
        RuleAction::Unlimited => "unlimited".to_owned(),
        RuleAction::Blocked => "blocked".to_owned(),
    };
    let rules = rules.rules().iter();
    rules
        .map(|rule| (rule.entries.as_slice(), then(&rule.action)))
        .collect()
}

/// What a rule is for: `(generic_key=login, remote_address)`.
fn matched(entries: &[EntryMatch]) -> String {
    let entry = |EntryMatch { key, value }: &EntryMatch| match value {
        ValueMatch::Any => key.clone(),
        ValueMatch::Exact(value) => format!("{key}={value}"),
        ValueMatch::Prefix(prefix) => format!("{key}={prefix}*"),
    };
    let entries: Vec<String> = entries.iter().map(entry).collect();
    format!("({})", printable(&entries.join(", "), ENTRIES_CHARS_MAX))
}

/// What a policy says.
fn described(policy: &Policy) -> Vec<String> {
    let mut details = vec![format!("limit {}", policy.limits)];
    if policy.on_failure != OnFailure::default() {
        details.push(format!("on_failure {}", policy.on_failure.as_str()));
    }
    if policy.durability != Durability::default() {
        details.push(format!("durability {}", policy.durability.as_str()));
    }
    if policy.shadow {
        details.push("shadow: it counts and denies nothing".to_owned());
    }
    let overrides = policy.exact.len().saturating_add(policy.prefixes.len());
    match u64::try_from(overrides).unwrap_or(u64::MAX) {
        0 => {}
        1 => details.push("1 override".to_owned()),
        more => details.push(format!("{} overrides", number(more))),
    }
    details
}

fn changed(old: &Policy, new: &Policy) -> Vec<String> {
    let mut details = Vec::new();
    if old.limits != new.limits {
        details.push(format!("limit {} → {}", old.limits, new.limits));
        if new.limits.longest_window_ms() > old.limits.longest_window_ms() {
            details.push("the longer window starts from what the shorter one remembers".to_owned());
        }
    }
    details.extend(modes(old, new));
    let key = |key: &String| format!("override \"{}\"", printable(key, KEY_CHARS_MAX));
    details.extend(changes(&old.exact, &new.exact, key));
    let prefix = |prefix: &String| format!("override \"{}*\"", printable(prefix, KEY_CHARS_MAX));
    details.extend(changes(&old.prefixes, &new.prefixes, prefix));
    details
}

fn modes(old: &Policy, new: &Policy) -> Vec<String> {
    let on_failure = (old.on_failure.as_str(), new.on_failure.as_str());
    let durability = (old.durability.as_str(), new.durability.as_str());
    let shadow = if new.shadow {
        ("false", "true: it counts and denies nothing")
    } else {
        ("true", "false: it denies")
    };
    let modes = [
        ("on_failure", on_failure, old.on_failure != new.on_failure),
        ("durability", durability, old.durability != new.durability),
        ("shadow", shadow, old.shadow != new.shadow),
    ];
    let changed = modes.into_iter().filter(|(_, _, changed)| *changed);
    changed
        .map(|(name, (from, to), _)| format!("{name} {from} → {to}"))
        .collect()
}

/// A line for each key whose value is another one, or is there only before or after.
fn changes<K: Ord, V: PartialEq + Display>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
    name: impl Fn(&K) -> String,
) -> Vec<String> {
    let keys: BTreeSet<&K> = old.keys().chain(new.keys()).collect();
    let line = |key: &K| match (old.get(key), new.get(key)) {
        (None, Some(to)) => Some(format!("{} added: {to}", name(key))),
        (Some(from), None) => Some(format!("{} removed: was {from}", name(key))),
        (Some(from), Some(to)) if from != to => Some(format!("{} {from} → {to}", name(key))),
        (Some(_) | None, _) => None,
    };
    keys.into_iter().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::config::PolicyFile;

    use super::*;

    fn set(text: &str) -> PolicySet {
        PolicyFile::parse("f", text).unwrap().value
    }

    /// Each change as `kind name: detail; detail`.
    fn told(now: &str, next: &str) -> Vec<String> {
        let line = |it: PolicyChange| {
            let policy = it.policy.unwrap_or_else(|| "-".to_owned());
            format!("{:?} {policy}: {}", it.change, it.details.join("; "))
        };
        difference(&set(now), &set(next))
            .into_iter()
            .map(line)
            .collect()
    }

    #[test]
    fn what_changes_is_said_policy_by_policy() {
        let api = "[policy.api]\nlimit = \"100/min\"\n";
        for (now, next, expected) in [
            (
                api,
                "# now with a comment\npolicy.api.limits = [\"100/60s\"]",
                &[][..],
            ),
            ("", api, &["Added api: limit 100/min"]),
            (
                "",
                "[policy.b]\nlimit = \"1/s\"\ndurability = \"fsync\"\nshadow = true\n[policy.b.override]\nx = \"2/s\"",
                &[
                    "Added b: limit 1/s; durability fsync; shadow: it counts and denies nothing; 1 override",
                ],
            ),
            (
                api,
                "",
                &[
                    "Removed api: limit 100/min; checks that name it will be refused; its counts stay until their window has passed",
                ],
            ),
            (
                api,
                "[policy.api]\nlimits = [\"50/min\", \"900/hour\"]\non_failure = \"allow\"",
                &[
                    "Changed api: limit 100/min → 50/min, 900/hour; the longer window starts from what the shorter one remembers; on_failure deny → allow",
                ],
            ),
            (
                "max_policies = 5\n[policy.a]\nlimit = \"1/s\"\n[policy.a.override]\nx = \"2/s\"\ny = \"3/s\"\n\"ip:*\" = \"4/s\"",
                "allow_request_limits = true\n[policy.a]\nlimit = \"1/s\"\n[policy.a.override]\nx = \"5/s\"\nz = \"6/s\"",
                &[
                    "Changed -: max_policies 5 → 1024; allow_request_limits false → true",
                    "Changed a: override \"x\" 2/s → 5/s; override \"y\" removed: was 3/s; override \"z\" added: 6/s; override \"ip:*\" removed: was 4/s",
                ],
            ),
        ] {
            assert_eq!(told(now, next), expected, "{next}");
        }
    }

    #[test]
    fn rules_for_envoy_are_told_one_by_one() {
        let head = "policy.a.limit = \"1/s\"\n[[envoy]]\ndomain = \"edge\"\n";
        let both = "headers = \"both\"\n";
        let ip = "[[envoy.rule]]\nmatch = [{ key = \"ip\" }]\npolicy = \"a\"\n";
        let by_ip = "key = \"{ip}\"\n";
        let path =
            "[[envoy.rule]]\nmatch = [{ key = \"path\", value = \"/x*\" }]\nblocked = true\n";
        let more = "[[envoy.rule]]\nmatch = [{ key = \"b\", value = \"1\" }, { key = \"ip\" }]\nunlimited = true\n";
        let now = [head, ip, path].concat();
        assert_eq!(
            told(&now, &[head, both, ip, by_ip, more].concat()),
            [
                "Changed -: envoy \"edge\" headers none → both; envoy \"edge\" (b=1, ip) added: unlimited; envoy \"edge\" (ip) policy a → policy a by {ip}; envoy \"edge\" (path=/x*) removed: was blocked"
            ]
        );
        assert_eq!(
            told(&now, &[head, path, ip].concat()),
            ["Changed -: envoy \"edge\" has its rules in another order, which does not matter"]
        );
    }
}
