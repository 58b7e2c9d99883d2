//! Collects the policies, Envoy rules and notes of an import.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use distributed_rate_limiter::config::HeaderStyle;
use distributed_rate_limiter::policy::descriptors::{
    DescriptorRule, DomainRules, EntryMatch, KeyTemplate, MAX_ENTRIES, RuleAction, ValueMatch,
};
use distributed_rate_limiter::policy::{MAX_POLICY_NAME_BYTES, Policy, PolicySet, is_policy_name};
use serde::Serialize;

use crate::format::join;

/// The upper bound of `max_policies`.
const MAX_POLICIES: usize = 65_536;

/// The space at the end of a policy name for a suffix such as `-65536`, which makes it unique.
const NAME_SUFFIX_BYTES: usize = 6;

/// Something in the input that was skipped or has a different meaning here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct ImportNote {
    pub(super) file: String,
    pub(super) line: usize,
    pub(super) message: String,
}

/// One entry of a descriptor.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DescriptorEntry {
    pub(super) matcher: EntryMatch,
    /// All matching values share one counter, instead of having one each.
    pub(super) shared: bool,
}

#[derive(Debug)]
pub(super) enum ImportedAction {
    /// Adds `policy`. Without a `name`, it is named after the descriptor.
    Limit {
        policy: Box<Policy>,
        name: Option<String>,
    },
    Unlimited,
    Blocked,
}

#[derive(Debug, Default)]
pub(super) struct PolicySetBuilder {
    current_file: String,
    policies: BTreeMap<String, Policy>,
    domains: BTreeMap<String, Vec<DescriptorRule>>,
    /// The domain and entries of every rule.
    rule_matchers: BTreeSet<(String, Vec<EntryMatch>)>,
    /// The name of each policy, by the domain and descriptor of its rule.
    policy_names: BTreeMap<(String, Vec<DescriptorEntry>), String>,
    notes: Vec<ImportNote>,
}

impl PolicySetBuilder {
    /// Sets the file that the following notes refer to.
    pub(super) fn start_file(&mut self, name: &str) {
        name.clone_into(&mut self.current_file);
    }

    pub(super) fn note(&mut self, line: usize, message: impl Into<String>) {
        self.notes.push(ImportNote {
            file: self.current_file.clone(),
            line,
            message: message.into(),
        });
    }

    /// Notes that a whole descriptor, limit or document is not imported.
    pub(super) fn skip(&mut self, line: usize, reason: &str) {
        self.note(line, format!("skipped: {reason}"));
    }

    /// Notes that a field is not imported, while the rest of its parent is.
    pub(super) fn ignore_field(&mut self, line: usize, name: &str, reason: &str) {
        self.note(line, format!("ignored `{name}`: {reason}"));
    }

    /// Adds a domain, even if it gets no rules.
    pub(super) fn add_domain(&mut self, domain: &str) -> &mut Vec<DescriptorRule> {
        self.domains.entry(domain.to_owned()).or_default()
    }

    /// Adds a rule for `descriptor`, or notes why that is impossible. Returns whether it was added.
    pub(super) fn add_rule(
        &mut self,
        line: usize,
        domain: &str,
        descriptor: &[DescriptorEntry],
        action: ImportedAction,
    ) -> bool {
        if descriptor.len() > MAX_ENTRIES {
            self.skip(line, &format!("more than {MAX_ENTRIES} entries"));
            return false;
        }
        let needs_template = matches!(action, ImportedAction::Limit { .. })
            && descriptor.iter().any(|entry| entry.shared);
        let key = needs_template.then(|| shared_key(descriptor)).flatten();
        if needs_template && key.is_none() {
            self.skip(line, "its entry names cannot be used in a key template");
            return false;
        }
        let entries: Vec<_> = descriptor.iter().map(|e| e.matcher.clone()).collect();
        if !self
            .rule_matchers
            .insert((domain.to_owned(), entries.clone()))
        {
            self.skip(line, "an earlier limit has the same entries");
            return false;
        }
        let action = match action {
            ImportedAction::Unlimited => RuleAction::Unlimited,
            ImportedAction::Blocked => RuleAction::Blocked,
            ImportedAction::Limit { policy, name } => {
                let name =
                    self.unique_name(&name.unwrap_or_else(|| default_name(domain, &entries)));
                self.policies.insert(name.clone(), *policy);
                let rule = (domain.to_owned(), descriptor.to_vec());
                self.policy_names.insert(rule, name.clone());
                RuleAction::Limit { policy: name, key }
            }
        };
        self.add_domain(domain)
            .push(DescriptorRule { entries, action });
        true
    }

    /// Returns the policy of an earlier rule for `descriptor`.
    pub(super) fn policy_for(
        &mut self,
        domain: &str,
        descriptor: &[DescriptorEntry],
    ) -> Option<&mut Policy> {
        let rule = (domain.to_owned(), descriptor.to_vec());
        self.policies.get_mut(self.policy_names.get(&rule)?)
    }

    /// Returns the policy set, and the notes sorted by file and line.
    pub(super) fn finish(mut self) -> anyhow::Result<(PolicySet, Vec<ImportNote>)> {
        let count = self.policies.len();
        ensure!(
            count <= MAX_POLICIES,
            "cannot import {count} limits; the maximum is {MAX_POLICIES}"
        );
        let mut set = PolicySet::default();
        set.max_policies = set.max_policies.max(count);
        set.policies = self.policies;
        for (domain, rules) in self.domains {
            let rules = DomainRules::new(HeaderStyle::None, rules);
            set.descriptors.insert(domain, rules);
        }
        self.notes
            .sort_by(|a, b| (&a.file, a.line).cmp(&(&b.file, b.line)));
        Ok((set, self.notes))
    }

    fn unique_name(&self, preferred: &str) -> String {
        let mut name = sanitize_name(preferred);
        let stem = name[..name.len().min(MAX_POLICY_NAME_BYTES - NAME_SUFFIX_BYTES)].to_owned();
        let mut suffix = 1;
        while self.policies.contains_key(&name) {
            suffix += 1;
            name = format!("{stem}-{suffix}");
        }
        name
    }
}

/// Builds a key template in which each shared entry contributes its prefix instead of its value.
/// Returns `None` if an entry's name cannot be written as a placeholder.
fn shared_key(descriptor: &[DescriptorEntry]) -> Option<KeyTemplate> {
    let names = descriptor.iter().map(|entry| entry.matcher.key.as_str());
    let segments = descriptor.iter().enumerate().map(|(index, entry)| {
        let name = &entry.matcher.key;
        match &entry.matcher.value {
            ValueMatch::Prefix(prefix) if entry.shared => {
                format!("{}*", prefix.replace('{', "{{").replace('}', "}}"))
            }
            _ => match names.clone().take(index).filter(|n| n == name).count() {
                0 => format!("{{{name}}}"),
                earlier => format!("{{{name}#{}}}", earlier + 1),
            },
        }
    });
    let template = KeyTemplate::parse(&join(segments, "|")).ok()?;
    template
        .first_missing_entry(&names)
        .is_none()
        .then_some(template)
}

/// Names a policy after its descriptor: `edge.generic_key:login.remote_address`.
fn default_name(domain: &str, entries: &[EntryMatch]) -> String {
    let parts = entries.iter().map(|EntryMatch { key, value }| match value {
        ValueMatch::Exact(value) | ValueMatch::Prefix(value) => format!("{key}:{value}"),
        ValueMatch::Any => key.clone(),
    });
    format!("{domain}.{}", join(parts, "."))
}

/// Replaces the characters that a policy name cannot contain, and truncates it.
fn sanitize_name(text: &str) -> String {
    let mut name = String::new();
    for c in text.chars() {
        if c.is_ascii_alphanumeric() || "-_.:".contains(c) {
            name.push(c);
        } else if !name.ends_with('-') {
            name.push('-');
        }
    }
    name.truncate(MAX_POLICY_NAME_BYTES);
    if is_policy_name(&name) {
        name
    } else {
        "limit".to_owned()
    }
}
