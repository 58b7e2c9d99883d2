//! Maps Envoy's rate limit descriptors, which are lists of `(key, value)` entries, to a policy and
//! a key.
//!
//! [`DomainRules::find`] selects the rule for a descriptor, and [`DescriptorRule::key`] builds the
//! key under which it is counted.

mod piece_index;
mod rule;
mod template;
#[cfg(test)]
mod tests;
mod tree;

pub use rule::{DescriptorRule, EntryMatch, Hits, RuleAction, ValueMatch, Wildcard};
pub use template::{KeyTemplate, TemplateError, join_values};
pub use tree::{DescriptorRules, DomainRules, MAX_ENTRIES};

pub use crate::types::HeaderStyle;
