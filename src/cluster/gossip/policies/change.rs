//! Describes the activation of a policy set, for the log.

use std::fmt;

use ratelimit_core::types::NodeId;

use super::versioned::VersionedPolicies;

/// Maximum removed policies to list by name. The rest are counted.
const MAX_LOGGED_NAMES: usize = 5;

/// Where a policy set came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyOrigin {
    /// It was active when the node last stopped.
    Stored,
    /// The node's policy file.
    File,
    /// An operator applied it on this node.
    Operator,
    /// It was fetched from this peer.
    Node(NodeId),
}

/// The activation of a policy set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyChange {
    pub(crate) set: VersionedPolicies,
    pub(crate) origin: PolicyOrigin,
    /// The previously active set. `None` at startup, or if a joining node only had its own file.
    pub(crate) replaced: Option<VersionedPolicies>,
}

impl PolicyChange {
    /// Lists the policies that this change removes, if any.
    pub(crate) fn removed_policies(&self) -> Option<String> {
        let before = self.replaced.as_ref()?.set.policies.keys();
        let after = &self.set.set.policies;
        let removed: Vec<&str> = before
            .filter(|name| !after.contains_key(*name))
            .map(String::as_str)
            .collect();
        let (listed, more) = removed.split_at(removed.len().min(MAX_LOGGED_NAMES));
        if listed.is_empty() {
            return None;
        }

        let names = listed.join(", ");
        match more.len() {
            0 => Some(names),
            more => Some(format!("{names} and {more} more")),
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
    fn removed_policies_are_listed_up_to_a_limit() {
        let set = |names: &[&str]| {
            let lines = names
                .iter()
                .map(|name| format!("policy.{name}.limit = \"1/s\"\n"));
            VersionedPolicies::parse(1, "f", &lines.collect::<String>()).unwrap()
        };
        let all = ["a", "b", "c", "d", "e", "f", "g"];
        for (before, after, removed) in [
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
                removed,
                "{before:?} {after:?}"
            );
        }
    }
}
