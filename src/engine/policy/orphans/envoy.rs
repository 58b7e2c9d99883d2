//! Finds the Envoy rules whose descriptors a change counts under another policy or other keys.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::policy::descriptors::{EntryMatch, RuleAction};
use ratelimit_core::policy::{Limits, Policy, PolicySet};

use super::OrphanCause;

/// How a rule builds its keys.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KeyShape<'a> {
    Template(&'a str),
    /// The values of the entries with these names.
    Joined(Vec<&'a str>),
}

/// The policy and the keys of each rule that counts, by its domain and its `match`.
type CountingRules<'a> = BTreeMap<(&'a str, &'a [EntryMatch]), (&'a str, KeyShape<'a>)>;

/// Returns each cause, with the number of file overrides that it leaves behind.
///
/// A rule that is gone has been edited, if its domain has a new rule for the same policy. A rule
/// that is only removed does what it says, and a removed policy is a cause of its own.
pub(super) fn changed_rules(old: &PolicySet, new: &PolicySet) -> Vec<(OrphanCause, u64)> {
    let before = counting_rules(old);
    let after = counting_rules(new);
    let mut shapes = BTreeSet::new();
    let mut with_new_rules = BTreeSet::new();
    for (rule @ (domain, _), (policy, shape)) in &after {
        shapes.insert((domain, policy, shape));
        if !before.contains_key(rule) {
            with_new_rules.insert((domain, policy));
        }
    }

    // The policy of each changed rule, before and after.
    let mut moves = BTreeSet::new();
    for (rule @ (domain, _), target @ (policy, shape)) in &before {
        let successor = match after.get(rule) {
            Some(other @ (other_policy, _)) => (other != target).then_some(other_policy),
            None if shapes.contains(&(domain, policy, shape)) => None,
            None => with_new_rules.contains(&(domain, policy)).then_some(policy),
        };
        moves.extend(successor.map(|successor| (*policy, *successor)));
    }

    let causes = moves.into_iter().filter_map(|(from, to)| {
        let kept = new.policies.get(from)?;
        Some(if from == to {
            let unchanged = shared_overrides(kept, old.policies.get(from)?);
            (OrphanCause::EnvoyKey(from.to_owned()), unchanged as u64)
        } else {
            let missing = kept.overrides().count() - shared_overrides(kept, new.policies.get(to)?);
            (OrphanCause::EnvoyPolicy(from.to_owned()), missing as u64)
        })
    });
    causes.collect()
}

fn counting_rules(set: &PolicySet) -> CountingRules<'_> {
    let mut counting = BTreeMap::new();
    for (domain, rules) in set.descriptors.domains() {
        for rule in rules.rules() {
            if let RuleAction::Limit { policy, key } = &rule.action {
                let shape = match key {
                    Some(template) => KeyShape::Template(template.as_str()),
                    None => KeyShape::Joined(rule.entries.iter().map(|it| &*it.key).collect()),
                };
                counting.insert((domain, rule.entries.as_slice()), (policy.as_str(), shape));
            }
        }
    }
    counting
}

/// The number of keys, ranges and prefixes for which both policies have a file override.
fn shared_overrides(a: &Policy, b: &Policy) -> usize {
    fn shared<K: Ord>(a: &BTreeMap<K, Limits>, b: &BTreeMap<K, Limits>) -> usize {
        a.keys().filter(|key| b.contains_key(key)).count()
    }
    shared(&a.exact, &b.exact) + shared(&a.ranges, &b.ranges) + shared(&a.prefixes, &b.prefixes)
}

#[cfg(test)]
mod tests {
    use ratelimit_config::PolicyFile;

    use super::*;

    #[test]
    fn a_rule_has_changed_if_its_descriptors_are_counted_elsewhere() {
        const RULE: &str = "{ match = [{ key = 'ip' }], policy = 'a' }";
        let set = |rules: &str| {
            let text = format!(
                "policy.a = {{ limit = '1/s', override.'192.0.2.0/24' = 'blocked' }}
                policy.bare = {{ limit = '1/s' }}
                policy.copy = {{ limit = '1/s', override.'192.0.2.0/24' = 'blocked' }}
                envoy = [{{ domain = 'edge', rule = [{rules}] }}]"
            );
            PolicyFile::parse("f", &text).unwrap().value
        };
        let key = Some((OrphanCause::EnvoyKey("a".into()), 1));
        let policy = |count| Some((OrphanCause::EnvoyPolicy("a".into()), count));
        for (from, to, expected) in [
            ("'a'", "'bare'", policy(1)),
            ("'a'", "'copy'", policy(0)),
            ("'a'", "'a', key = 'ip:{ip}'", key.clone()),
            ("'ip' }", "'ip' }, { key = 'path' }", key.clone()),
            ("'ip'", "'i-p'", key),
            ("'ip'", "'ip', value = '192.0.0.0/8'", None),
            ("'a'", "'a', hits = 'cost'", None),
            ("policy = 'a'", "unlimited = true", None),
            (RULE, "", None),
        ] {
            let causes = changed_rules(&set(RULE), &set(&RULE.replace(from, to)));
            assert_eq!(causes, expected.as_slice(), "{to}");
        }
    }
}
