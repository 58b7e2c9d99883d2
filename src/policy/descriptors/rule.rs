//! A single descriptor rule: what it matches, and the action it takes.

use super::template::{KeyTemplate, join_values};

/// A condition on the value of a descriptor entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ValueMatch {
    /// Matches exactly this value.
    Exact(String),
    /// Matches every value with this prefix.
    Prefix(String),
    /// Matches every value.
    Any,
}

/// A condition on one descriptor entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryMatch {
    /// The entry's key, which must match exactly.
    pub key: String,
    /// The condition on the entry's value.
    pub value: ValueMatch,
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

/// A rule for the descriptors that have exactly these entries, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescriptorRule {
    /// One condition per entry. Never empty.
    pub entries: Vec<EntryMatch>,
    /// What to do with a matching descriptor.
    pub action: RuleAction,
}

impl DescriptorRule {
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
