//! Collects the policies and Envoy rules of an import.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use ratelimit_config::HeaderStyle;
use ratelimit_core::policy::descriptors::{
    DescriptorRule, DomainRules, EntryMatch, KeyTemplate, RuleAction, ValueMatch, join_values,
};
use ratelimit_core::policy::{MAX_POLICY_NAME_BYTES, Policy, PolicySet};
use xxhash_rust::xxh3::xxh3_64;

use super::report::{ImportNote, Report};
use crate::format::join;

/// The upper bound of `max_policies`.
const MAX_POLICIES: usize = 65_536;

/// One entry of a descriptor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DescriptorEntry {
    pub(super) key: String,
    pub(super) value: ValueMatch,
    /// All matching values share one counter, instead of having one each.
    pub(super) shared: bool,
}

impl DescriptorEntry {
    pub(super) fn matcher(&self) -> EntryMatch {
        let key = self.key.clone();
        let value = self.value.clone();
        EntryMatch { key, value }
    }
}

#[derive(Debug)]
pub(super) enum ImportedAction {
    Limit(Box<Policy>),
    Unlimited,
    Blocked,
}

/// A [`DescriptorRule`] without its entries, and with its policy instead of the policy's name.
#[derive(Debug)]
pub(super) struct ImportedRule {
    pub(super) action: ImportedAction,
    pub(super) name: Option<String>,
    pub(super) replaces: Vec<String>,
}

impl From<ImportedAction> for ImportedRule {
    fn from(action: ImportedAction) -> Self {
        Self {
            action,
            name: None,
            replaces: Vec::new(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct PolicySetBuilder {
    pub(super) report: Report,
    policies: BTreeMap<String, Policy>,
    domains: BTreeMap<String, Vec<DescriptorRule>>,
    /// The domain and entries of every rule, to detect duplicates.
    rule_ids: BTreeSet<(String, Vec<EntryMatch>)>,
}

impl PolicySetBuilder {
    /// Adds a domain, even if it gets no rules, and returns its rules so far.
    pub(super) fn add_domain(&mut self, domain: &str) -> &mut Vec<DescriptorRule> {
        self.domains.entry(domain.to_owned()).or_default()
    }

    /// Adds a rule for `descriptor`, or notes why that is impossible.
    pub(super) fn add_rule(
        &mut self,
        line: usize,
        domain: &str,
        descriptor: &[DescriptorEntry],
        rule: ImportedRule,
    ) {
        let entries: Vec<_> = descriptor.iter().map(DescriptorEntry::matcher).collect();
        let id = (domain.to_owned(), entries.clone());
        if self.rule_ids.contains(&id) {
            let reason = "an earlier limit has the same entries";
            self.report.skip(line, reason);
            return;
        }

        let action = match rule.action {
            ImportedAction::Unlimited => RuleAction::Unlimited,
            ImportedAction::Blocked => RuleAction::Blocked,
            ImportedAction::Limit(policy) => {
                let is_shared = descriptor.iter().any(|entry| entry.shared);
                let key = is_shared.then(|| shared_key(descriptor)).flatten();
                if is_shared && key.is_none() {
                    let reason = "its entry names cannot be used in a key template";
                    self.report.skip(line, reason);
                    return;
                }
                let name = policy_name(domain, descriptor);
                self.policies.insert(name.clone(), *policy);
                RuleAction::Limit { policy: name, key }
            }
        };

        self.rule_ids.insert(id);
        self.add_domain(domain).push(DescriptorRule {
            name: rule.name,
            replaces: rule.replaces,
            ..DescriptorRule::new(entries, action)
        });
    }

    pub(super) fn finish(self) -> anyhow::Result<(PolicySet, Vec<ImportNote>)> {
        let count = self.policies.len();
        ensure!(
            count <= MAX_POLICIES,
            "cannot import {count} limits; the maximum is {MAX_POLICIES}"
        );

        let mut set = PolicySet::default();
        set.max_policies = set.max_policies.max(count);
        set.policies = self.policies;
        for (domain, mut rules) in self.domains {
            // Replacing a name that no rule has is harmless in the input, but an error in the
            // output.
            let names: BTreeSet<_> = rules.iter().filter_map(|r| r.name.clone()).collect();
            for rule in &mut rules {
                rule.replaces.retain(|name| names.contains(name));
            }
            let rules = DomainRules::new(HeaderStyle::None, rules);
            set.descriptors.insert(domain, rules);
        }
        Ok((set, self.report.into_notes()))
    }
}

/// Builds a key template in which each shared entry contributes its pattern instead of its value.
///
/// For example, a shared `path=/api*` followed by any `user` gives `/api*|{user}`, so each user has
/// one counter for all of those paths.
///
/// Returns `None` if an entry's name cannot be written as a placeholder.
fn shared_key(descriptor: &[DescriptorEntry]) -> Option<KeyTemplate> {
    let names = descriptor.iter().map(|entry| entry.key.as_str());
    let segments = descriptor.iter().enumerate().map(|(index, entry)| {
        let EntryMatch { key, value } = &entry.matcher();
        if entry.shared || matches!(value, ValueMatch::Exact(_)) {
            return value.to_string().replace('{', "{{").replace('}', "}}");
        }
        // The second entry with the same name is written `{name#2}`.
        match names.clone().take(index).filter(|n| n == key).count() {
            0 => format!("{{{key}}}"),
            earlier => format!("{{{key}#{}}}", earlier + 1),
        }
    });

    let template = KeyTemplate::parse(&join(segments, "|")).ok()?;
    template
        .first_missing_entry(&names)
        .is_none()
        .then_some(template)
}

/// Names a policy after its descriptor: `edge.generic_key:login.remote_address`. If that would be
/// ambiguous or too long, it is shortened and followed by `::` and a hash.
///
/// Counts are stored under the name. It must therefore depend on no other rule, and this function
/// must never change.
fn policy_name(domain: &str, entries: &[DescriptorEntry]) -> String {
    // `name` joins the `words`. Unlike the name, the `identity` tells any two descriptors apart.
    let mut words = vec![domain];
    let mut identity = vec![domain];
    let mut name = domain.to_owned();
    for DescriptorEntry { key, value, .. } in entries {
        let (kind, text) = match value {
            ValueMatch::Exact(text) => ("exact", Some(text.as_str())),
            ValueMatch::Wildcard(text) => ("wildcard", Some(text.as_str())),
            ValueMatch::Any => ("any", None),
            ValueMatch::Range(_) => unreachable!("envoyproxy/ratelimit has no ranges"),
        };
        identity.extend([key.as_str(), kind, text.unwrap_or_default()]);
        words.push(key);
        words.extend(text);
        name.extend([".", key.as_str()]);
        name.extend(text.into_iter().flat_map(|text| [":", text]));
    }

    let is_word_char = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let is_word = |word: &&str| !word.is_empty() && word.chars().all(is_word_char);
    if words.iter().all(is_word) && name.len() <= MAX_POLICY_NAME_BYTES {
        return name;
    }

    let hash = xxh3_64(join_values(identity.into_iter()).as_bytes());
    let suffix = format!("::{hash:016x}");
    let mut name = name.replace(|c| !is_word_char(c) && !".:".contains(c), "-");
    name.truncate(MAX_POLICY_NAME_BYTES - suffix.len());
    name + &suffix
}
