//! A single descriptor rule: what it matches, and the action it takes.

use std::fmt;

use strum::{Display, IntoStaticStr, VariantArray};
use wildmatch::WildMatchPattern;

use super::template::{KeyTemplate, join_values};
use crate::policy::address::{AddressRange, RangeError, is_range_syntax};
use crate::types::{names_credential, standard_spelling};

/// A condition on the value of a descriptor entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ValueMatch {
    /// Matches exactly this value.
    Exact(String),
    /// Matches the addresses in this range, and the ranges inside it, which Envoy's
    /// `masked_remote_address` sends.
    Range(AddressRange),
    /// Matches this pattern, in which each `*` stands for any text, even an empty one.
    Wildcard(String),
    /// Matches every value.
    Any,
}

impl ValueMatch {
    /// Interprets the `value` of a rule: a CIDR range, a pattern if it contains `*`, or else an
    /// exact value.
    ///
    /// # Errors
    /// [`RangeError`] if `text` looks like a range but is not a valid one.
    pub fn parse(text: &str) -> Result<Self, RangeError> {
        if is_range_syntax(text) {
            text.parse().map(Self::Range)
        } else if text.contains('*') {
            Ok(Self::Wildcard(text.to_owned()))
        } else {
            Ok(Self::Exact(text.to_owned()))
        }
    }

    /// Returns whether this is an exact value that a rule's `value` cannot express, because it is
    /// empty or would be read as a pattern or a range.
    pub fn needs_quoting(&self) -> bool {
        matches!(self, Self::Exact(text) if text.is_empty() || Self::parse(text).as_ref() != Ok(self))
    }
}

impl fmt::Display for ValueMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(text) | Self::Wildcard(text) => f.write_str(text),
            // A single address keeps its prefix length, so that it is parsed as a range again.
            Self::Range(range) => match range.to_string() {
                text if text.contains('/') => f.write_str(&text),
                address => write!(f, "{address}/{}", range.prefix_len()),
            },
            Self::Any => f.write_str("*"),
        }
    }
}

/// The compiled pattern of a [`ValueMatch::Wildcard`].
///
/// Paths contain `?`, so the single-character wildcard is moved to a Unicode noncharacter.
pub type Wildcard = WildMatchPattern<'*', { char::MAX }>;

/// A condition on one descriptor entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryMatch {
    /// The entry's key, which must match exactly.
    pub key: String,
    /// The condition on the entry's value.
    pub value: ValueMatch,
}

impl EntryMatch {
    /// Returns the condition in the spelling in which it is compared with a descriptor's value.
    pub(super) fn standard_value(&self) -> ValueMatch {
        let respell = |text: &str| standard_spelling(&self.key, text).into_owned();
        match &self.value {
            ValueMatch::Exact(text) => ValueMatch::Exact(respell(text)),
            ValueMatch::Wildcard(pattern) => ValueMatch::Wildcard(respell(pattern)),
            ValueMatch::Range(_) | ValueMatch::Any => self.value.clone(),
        }
    }
}

/// What to do with a descriptor that matches a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleAction {
    /// Check it against a policy.
    Limit {
        /// The policy's name.
        policy: String,
        /// How to build the key. If `None`, all values are combined by [`join_values`].
        key: Option<KeyTemplate>,
    },
    /// Always allow it, without counting.
    Unlimited,
    /// Always deny it, without counting.
    Blocked,
}

/// What a descriptor's own `hits_addend` means. Envoy uses that field for two purposes, and a
/// request does not say which.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Display, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Hits {
    /// What a request has already used. It is charged in full, even beyond the limit.
    #[default]
    Usage,
    /// The cost of a request that has not run yet. It joins the atomic check of the request's
    /// descriptors, so a denial counts nothing.
    Cost,
}

/// A rule for the descriptors that have exactly these entries, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescriptorRule {
    /// One condition per entry. Never empty.
    pub entries: Vec<EntryMatch>,
    /// What to do with a matching descriptor.
    pub action: RuleAction,
    /// The name by which other rules replace this one. Several rules may have the same name.
    pub name: Option<String>,
    /// If a descriptor matches this rule, the descriptors of the same request that match a rule
    /// with one of these names are allowed without being counted.
    pub replaces: Vec<String>,
    /// What a matching descriptor's own `hits_addend` means.
    pub hits: Hits,
    /// Whether a matching descriptor may lower its count with `is_negative_hits`.
    pub allow_refunds: bool,
}

impl DescriptorRule {
    /// Creates a rule that has no name, replaces no other rule, takes hits as usage and allows no
    /// refunds.
    pub const fn new(entries: Vec<EntryMatch>, action: RuleAction) -> Self {
        Self {
            entries,
            action,
            name: None,
            replaces: Vec::new(),
            hits: Hits::Usage,
            allow_refunds: false,
        }
    }

    /// Whether the value of an entry with this `name` goes into the key.
    pub fn has_in_key(&self, name: &str) -> bool {
        match &self.action {
            RuleAction::Limit { key, .. } => key.as_ref().is_none_or(|key| key.uses_entry(name)),
            RuleAction::Unlimited | RuleAction::Blocked => false,
        }
    }

    /// Whether its keys contain an entry whose name means a credential.
    pub fn counts_credentials(&self) -> bool {
        let mut names = self.entries.iter().map(|entry| entry.key.as_str());
        names.any(|name| names_credential(name) && self.has_in_key(name))
    }

    /// Builds the key for a matching descriptor. Returns `None` if the action counts nothing.
    pub fn key(&self, entries: &[(&str, &str)]) -> Option<String> {
        match &self.action {
            RuleAction::Limit {
                key: Some(template),
                ..
            } => Some(template.render(entries)),
            RuleAction::Limit { key: None, .. } => {
                Some(join_values(entries.iter().map(|(_, value)| *value)))
            }
            RuleAction::Unlimited | RuleAction::Blocked => None,
        }
    }
}
