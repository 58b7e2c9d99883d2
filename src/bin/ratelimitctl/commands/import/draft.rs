//! The policies and rules so far, and what could not be carried over.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use distributed_rate_limiter::policy::descriptors::{
    DescriptorRule, DomainRules, EntryMatch, HeaderStyle, KeyTemplate, MAX_ENTRIES, ValueMatch,
};
use distributed_rate_limiter::policy::{MAX_POLICY_NAME_BYTES, Policy, PolicySet, is_policy_name};
use serde::Serialize;

/// Most policies that a set may have.
const POLICIES_MAX: usize = 65_536;

/// Bytes of a policy's name that are left for a number that tells it from others.
const NUMBER_BYTES: usize = 6;

/// What could not be carried over, or means something else.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Note {
    pub(super) file: String,
    pub(super) line: usize,
    pub(super) message: String,
}

/// An entry of a descriptor, and how it counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Step {
    pub(super) entry: EntryMatch,
    /// All values that match count as one.
    pub(super) shared: bool,
}

/// What was made of the files so far.
#[derive(Debug, Default)]
pub(super) struct Draft {
    /// The one that is read.
    pub(super) file: String,
    policies: BTreeMap<String, Policy>,
    domains: BTreeMap<String, Vec<DescriptorRule>>,
    matched: BTreeSet<(String, Vec<EntryMatch>)>,
    /// Policies by the domain and entries that they were made for, where more limits may join them.
    pub(super) made: BTreeMap<(String, Vec<Step>), String>,
    notes: Vec<Note>,
}

impl Draft {
    /// Notes what could not be carried over.
    pub(super) fn note(&mut self, line: usize, message: impl Into<String>) {
        self.notes.push(Note {
            file: self.file.clone(),
            line,
            message: message.into(),
        });
    }

    /// Puts a policy in under a name like `wanted`, and returns its name.
    pub(super) fn policy(&mut self, wanted: &str, policy: Policy) -> String {
        let base = policy_name(wanted);
        let mut name = base.clone();
        let mut number: u32 = 1;
        while self.policies.contains_key(&name) {
            number = number.saturating_add(1);
            let mut short = base.clone();
            short.truncate(MAX_POLICY_NAME_BYTES.saturating_sub(NUMBER_BYTES));
            name = format!("{short}-{number}");
        }
        self.policies.insert(name.clone(), policy);
        name
    }

    /// A policy that was put in.
    pub(super) fn policy_mut(&mut self, name: &str) -> Option<&mut Policy> {
        self.policies.get_mut(name)
    }

    /// Makes a domain known, if only without rules.
    pub(super) fn domain(&mut self, domain: &str) {
        self.domains.entry(domain.to_owned()).or_default();
    }

    /// Whether a rule for these entries, which `counts` or does not, may be put in; notes why not.
    pub(super) fn has_room(
        &mut self,
        domain: &str,
        path: &[Step],
        (line, counts): (usize, bool),
    ) -> bool {
        if path.len() > MAX_ENTRIES {
            self.note(
                line,
                format!("not carried over: more than {MAX_ENTRIES} entries"),
            );
            return false;
        }
        // Without its key it would count by all values.
        if counts && path.iter().any(|step| step.shared) && shared_key(path).is_none() {
            self.note(line, "not carried over: no key can name all of its entries");
            return false;
        }
        let entries = path.iter().map(|step| step.entry.clone()).collect();
        if self.matched.insert((domain.to_owned(), entries)) {
            return true;
        }
        self.note(
            line,
            "not carried over: an earlier limit has the same entries",
        );
        false
    }

    /// Puts a rule in; see [`Draft::has_room`].
    pub(super) fn rule(&mut self, domain: &str, rule: DescriptorRule) {
        self.domains
            .entry(domain.to_owned())
            .or_default()
            .push(rule);
    }

    /// The set, and the notes in the order of their files and lines.
    pub(super) fn finish(mut self) -> anyhow::Result<(PolicySet, Vec<Note>)> {
        let count = self.policies.len();
        ensure!(
            count <= POLICIES_MAX,
            "cannot import {count} limits, at most {POLICIES_MAX} are allowed"
        );
        let mut set = PolicySet::default();
        set.max_policies = set.max_policies.max(count);
        set.policies = self.policies;
        for (domain, rules) in self.domains {
            let rules = DomainRules::new(HeaderStyle::None, rules);
            set.descriptors.insert(domain, rules);
        }
        let place = |note: &Note| (note.file.clone(), note.line);
        self.notes.sort_by_cached_key(place);
        Ok((set, self.notes))
    }
}

/// The key where some entries count as one: what they share stands for their values. `None` if none do, or
/// if an entry has a name that a key cannot ask for; see [`Draft::has_room`].
pub(super) fn shared_key(path: &[Step]) -> Option<KeyTemplate> {
    if !path.iter().any(|step| step.shared) {
        return None;
    }
    let piece = |(n, step): (usize, &Step)| {
        let key = &step.entry.key;
        if let (true, ValueMatch::Prefix(prefix)) = (step.shared, &step.entry.value) {
            return format!("{}*", prefix.replace('{', "{{").replace('}', "}}"));
        }
        let before = path.iter().take(n).filter(|it| it.entry.key == *key);
        match before.count() {
            0 => format!("{{{key}}}"),
            earlier => format!("{{{key}#{}}}", earlier.saturating_add(1)),
        }
    };
    let pieces: Vec<String> = path.iter().enumerate().map(piece).collect();
    let key = KeyTemplate::parse(&pieces.join("|")).ok();
    let names = path.iter().map(|step| step.entry.key.as_str());
    key.filter(|key| key.first_missing_entry(&names).is_none())
}

/// A name for entries, to read: `path:/api.remote_address`.
pub(super) fn entries_name(domain: &str, entries: &[EntryMatch]) -> String {
    let mut name = domain.to_owned();
    for entry in entries {
        name.push('.');
        name.push_str(&entry.key);
        if let ValueMatch::Exact(value) | ValueMatch::Prefix(value) = &entry.value {
            name.push(':');
            name.push_str(value);
        }
    }
    name
}

/// A name that can name a policy, as much like `wanted` as may be.
fn policy_name(wanted: &str) -> String {
    let mut name = String::new();
    for c in wanted.chars() {
        if name.len() == MAX_POLICY_NAME_BYTES {
            break;
        }
        let fits = c.is_ascii_alphanumeric() || "-_.:".contains(c);
        if fits {
            name.push(c);
        } else if !name.ends_with('-') {
            name.push('-');
        }
    }
    if is_policy_name(&name) {
        name
    } else {
        "limit".to_owned()
    }
}
