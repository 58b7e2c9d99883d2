//! Finds the rule for a descriptor.
//!
//! A domain's rules form a tree with one level per entry. At each level, the lookup takes the child
//! with the entry's exact value, else the narrowest address range, else the first wildcard in file
//! order, else the child for any value. It never backtracks. A descriptor matches only a rule that
//! ends where its own entries end.
//!
//! Authorizations are compared in one spelling, so `bearer  abc` cannot escape a rule for
//! `Bearer abc`. Apart from that and the ranges, this is how envoyproxy/ratelimit matches, and
//! `policy import` depends on that.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use super::piece_index::PieceIndex;
use super::rule::{DescriptorRule, EntryMatch, ValueMatch, Wildcard};
use crate::policy::address::{AddressRange, longest_range};
use crate::types::{HeaderStyle, standard_spelling};

/// Maximum number of entries in a rule. A longer descriptor matches nothing.
pub const MAX_ENTRIES: usize = 32;

/// The rules of all domains, from the `[[envoy]]` sections of `limits.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DescriptorRules {
    domains: BTreeMap<String, DomainRules>,
}

/// The rules of one domain.
#[derive(Debug, Clone)]
pub struct DomainRules {
    headers: HeaderStyle,
    rules: Vec<DescriptorRule>,
    /// An index over `rules`.
    tree: RuleNode,
}

impl PartialEq for DomainRules {
    fn eq(&self, other: &Self) -> bool {
        self.headers == other.headers && self.rules == other.rules
    }
}

impl Eq for DomainRules {}

#[derive(Debug, Clone, Default)]
struct RuleNode {
    /// The index of the rule that ends here.
    rule: Option<usize>,
    /// Keyed by the next entry's key.
    next: BTreeMap<String, RuleBranches>,
}

#[derive(Debug, Clone, Default)]
struct RuleBranches {
    exact: BTreeMap<String, RuleNode>,
    ranges: BTreeMap<AddressRange, RuleNode>,
    /// Keyed by the pattern's text.
    wildcards: BTreeMap<String, RuleNode>,
    /// The keys of `wildcards` in file order, each with its compiled pattern.
    wildcard_order: Vec<(String, Wildcard)>,
    /// An index over `wildcard_order`, built when it is first needed.
    pieces: OnceLock<Box<PieceIndex>>,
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
            let value = standard_spelling(key, value);
            node = node.next.get(*key)?.matching(&value)?;
        }
        self.rules.get(node.rule?)
    }

    /// Returns a wildcard of an earlier rule that hides one of `rule`'s wildcards. For example,
    /// `/api/*` hides a later `/api/v1/*`, because the first wildcard that matches wins.
    pub fn hiding_wildcard(&self, rule: &DescriptorRule) -> Option<&str> {
        let mut node = &self.tree;
        for entry in &rule.entries {
            let branches = node.next.get(&entry.key)?;
            node = match &entry.standard_value() {
                ValueMatch::Exact(value) => branches.exact.get(value)?,
                ValueMatch::Range(range) => branches.ranges.get(range)?,
                ValueMatch::Any => branches.any.as_deref()?,
                // Look up the pattern's own text as if it were a value. If `/api/*` matches the
                // text `/api/v1/*`, it also matches every value that `/api/v1/*` does.
                ValueMatch::Wildcard(pattern) => match branches.first_wildcard_by_index(pattern)? {
                    first if first == pattern => branches.wildcards.get(pattern)?,
                    earlier => return Some(earlier),
                },
            };
        }
        None
    }
}

impl RuleNode {
    /// Returns the child for `entry`, creating it if necessary.
    fn child(&mut self, entry: &EntryMatch) -> &mut Self {
        let children = self.next.entry(entry.key.clone()).or_default();
        match &entry.standard_value() {
            ValueMatch::Any => children.any.get_or_insert_default(),
            ValueMatch::Exact(value) => children.exact.entry(value.clone()).or_default(),
            ValueMatch::Range(range) => children.ranges.entry(*range).or_default(),
            ValueMatch::Wildcard(pattern) => {
                if !children.wildcards.contains_key(pattern) {
                    let compiled = Wildcard::new(pattern);
                    children.wildcard_order.push((pattern.clone(), compiled));
                }
                children.wildcards.entry(pattern.clone()).or_default()
            }
        }
    }
}

impl RuleBranches {
    fn matching(&self, value: &str) -> Option<&RuleNode> {
        self.exact
            .get(value)
            // A value that is spelled exactly like a pattern selects that pattern, even if an
            // earlier one matches too. Envoy Gateway sends route names that contain a `*`.
            .or_else(|| self.wildcards.get(value))
            .or_else(|| longest_range(&self.ranges, value))
            .or_else(|| self.wildcards.get(self.first_wildcard(value)?))
            .or(self.any.as_deref())
    }

    fn first_wildcard(&self, value: &str) -> Option<&str> {
        let mut wildcards = self.wildcard_order.iter();
        let (text, _) = wildcards.find(|(_, pattern)| pattern.matches(value))?;
        Some(text)
    }

    /// Like [`Self::first_wildcard`], but slower among a few wildcards, and far quicker among
    /// thousands. Looking up each of those by a scan would take quadratic time.
    fn first_wildcard_by_index(&self, value: &str) -> Option<&str> {
        let texts = self.wildcard_order.iter().map(|(text, _)| text.as_str());
        let index = self.pieces.get_or_init(|| Box::new(PieceIndex::new(texts)));
        let positions = index.candidates(value).into_iter();
        let mut candidates = positions.map(|position| &self.wildcard_order[position]);
        let (text, _) = candidates.find(|(_, pattern)| pattern.matches(value))?;
        Some(text)
    }
}
