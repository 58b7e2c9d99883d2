//! A set that comes into force, as the log tells it: where it is from, and what it has replaced.

use std::fmt;

use super::versioned::VersionedPolicies;
use crate::types::NodeId;

/// Most names that are told of policies that are gone; the rest is counted.
const MAX_LOGGED_NAMES: usize = 5;

/// Where a set is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyOrigin {
    /// It was in force when the node stopped.
    Stored,
    /// The node's own file.
    File,
    /// An admin has applied it at this node.
    Operator,
    /// This node has told of it.
    Node(NodeId),
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PolicyChange {
    /// The set that comes into force.
    pub(crate) set: VersionedPolicies,
    /// Where it is from.
    pub(crate) origin: PolicyOrigin,
    /// The set that was in force; none at the start, and where only a joining node's own file was.
    pub(crate) replaced: Option<VersionedPolicies>,
}

impl PolicyChange {
    /// The names of the policies that are no longer there, if any.
    pub(crate) fn removed_policies(&self) -> Option<String> {
        let before = self.replaced.as_ref()?.set.policies.keys();
        let stay = &self.set.set.policies;
        let gone = before.filter(|name| !stay.contains_key(*name));
        let gone: Vec<&str> = gone.map(String::as_str).collect();
        let (told, more) = gone.split_at(gone.len().min(MAX_LOGGED_NAMES));
        let told = told.join(", ");
        match (told.is_empty(), more.len()) {
            (true, _) => None,
            (false, 0) => Some(told),
            (false, more) => Some(format!("{told} and {more} more")),
        }
    }
}

impl fmt::Display for PolicyOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stored => f.write_str("stored"),
            Self::File => f.write_str("file"),
            Self::Operator => f.write_str("operator"),
            Self::Node(node) => fmt::Display::fmt(node, f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_that_are_gone_are_named_up_to_a_bound() {
        let set = |names: &[&str]| {
            let lines = names
                .iter()
                .map(|name| format!("policy.{name}.limit = \"1/s\"\n"));
            VersionedPolicies::parse(1, "f", &lines.collect::<String>()).unwrap()
        };
        let all = ["a", "b", "c", "d", "e", "f", "g"];
        for (before, after, gone) in [
            (None, &all[..1], None),
            (Some(&all[..2]), &all[..], None),
            (Some(&all[..3]), &all[1..2], Some("a, c")),
            (Some(&all[..]), &all[..1], Some("b, c, d, e, f and 1 more")),
        ] {
            let change = PolicyChange {
                set: set(after),
                origin: PolicyOrigin::File,
                replaced: before.map(set),
            };
            assert_eq!(
                change.removed_policies().as_deref(),
                gone,
                "{before:?} {after:?}"
            );
        }
    }
}
