//! Finds the rule for a descriptor.
//!
//! A domain's rules form a tree with one level per entry. At each level, the lookup takes the child
//! with the entry's exact value, else the one with the longest matching prefix, else the wildcard.
//! It never backtracks. A descriptor matches only a rule that ends where its own entries end.
//!
//! This is how envoyproxy/ratelimit matches, except that it takes the first matching prefix in the
//! file instead of the longest.

use std::collections::BTreeMap;

use super::rule::{DescriptorRule, EntryMatch, ValueMatch};
use crate::policy::longest_prefix::longest_prefix;
use crate::types::HeaderStyle;

/// Maximum number of entries in a rule. A longer descriptor matches nothing.
pub const MAX_ENTRIES: usize = 32;

/// The rules of all domains, from the `[[envoy]]` sections of `limits.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DescriptorRules {
    domains: BTreeMap<String, DomainRules>,
}

/// The rules of one domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainRules {
    headers: HeaderStyle,
    rules: Vec<DescriptorRule>,
    /// An index over `rules`.
    tree: RuleNode,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct RuleNode {
    /// The index of the rule that ends here.
    rule: Option<usize>,
    /// Keyed by the next entry's key.
    next: BTreeMap<String, RuleBranches>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct RuleBranches {
    exact: BTreeMap<String, RuleNode>,
    prefixes: BTreeMap<String, RuleNode>,
    any: Option<Box<RuleNode>>,
}

impl DescriptorRules {
    /// Sets the rules of a domain, replacing any previous ones.
    pub fn insert(&mut self, domain: String, rules: DomainRules) {
        self.domains.insert(domain, rules);
    }

    /// Looks up a domain by name.
    pub fn domain(&self, name: &str) -> Option<&DomainRules> {
        self.domains.get(name)
    }

    /// Iterates over all domains, sorted by name.
    pub fn domains(&self) -> impl ExactSizeIterator<Item = (&str, &DomainRules)> {
        self.domains
            .iter()
            .map(|(name, rules)| (name.as_str(), rules))
    }
}

impl DomainRules {
    /// Indexes `rules`. If two have the same conditions, the later one wins.
    pub fn new(headers: HeaderStyle, rules: Vec<DescriptorRule>) -> Self {
        let mut tree = RuleNode::default();
        for (index, rule) in rules.iter().enumerate() {
            let mut node = &mut tree;
            for entry in &rule.entries {
                node = node.child(entry);
            }
            node.rule = Some(index);
        }
        Self {
            headers,
            rules,
            tree,
        }
    }

    /// The rate limit headers that Envoy should add to responses.
    pub const fn headers(&self) -> HeaderStyle {
        self.headers
    }

    /// The rules, in their original order.
    pub fn rules(&self) -> &[DescriptorRule] {
        &self.rules
    }

    /// Returns the rule that matches a descriptor, if any.
    pub fn find(&self, entries: &[(&str, &str)]) -> Option<&DescriptorRule> {
        let mut node = &self.tree;
        for (key, value) in entries {
            node = node.next.get(*key)?.matching(value)?;
        }
        self.rules.get(node.rule?)
    }
}

impl RuleNode {
    /// Returns the child for `entry`, creating it if necessary.
    fn child(&mut self, entry: &EntryMatch) -> &mut Self {
        let children = self.next.entry(entry.key.clone()).or_default();
        match &entry.value {
            ValueMatch::Any => children.any.get_or_insert_default(),
            ValueMatch::Exact(value) => children.exact.entry(value.clone()).or_default(),
            ValueMatch::Prefix(prefix) => children.prefixes.entry(prefix.clone()).or_default(),
        }
    }
}

impl RuleBranches {
    fn matching(&self, value: &str) -> Option<&RuleNode> {
        self.exact
            .get(value)
            .or_else(|| longest_prefix(&self.prefixes, value))
            .or(self.any.as_deref())
    }
}
