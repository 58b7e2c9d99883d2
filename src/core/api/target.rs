//! A policy and key, or a whole check, that outlive the request they came in.

use serde::{Deserialize, Serialize};

use crate::policy::RawLimit;
use crate::protocol::client::{CheckRequest, Namespace, PolicyKey, PolicyRef};

/// An owned [`PolicyKey`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OwnedTarget {
    key: String,
    policy: String,
    /// `None` for a configured policy.
    namespace: Option<Namespace>,
    /// The limits of an inline policy.
    limits: Vec<RawLimit>,
}

impl OwnedTarget {
    pub fn new(target: &PolicyKey<'_>) -> Self {
        let (namespace, limits) = match &target.policy {
            PolicyRef::Named(_) => (None, Vec::new()),
            PolicyRef::Inline {
                namespace, limits, ..
            } => (Some(*namespace), limits.clone()),
        };
        Self {
            key: target.key.to_owned(),
            policy: target.policy.name().to_owned(),
            namespace,
            limits,
        }
    }

    pub fn get(&self) -> PolicyKey<'_> {
        let name = &self.policy;
        let policy = match self.namespace {
            None => PolicyRef::Named(name),
            Some(namespace) => PolicyRef::Inline {
                namespace,
                name,
                limits: self.limits.clone(),
            },
        };
        let key = &self.key;
        PolicyKey { policy, key }
    }

    /// Returns whether both name the same counts, whatever their inline limits.
    pub(super) fn shares_counts_with(&self, other: &Self) -> bool {
        self.key == other.key && self.policy == other.policy && self.namespace == other.namespace
    }
}

/// An owned [`CheckRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnedCheck {
    target: OwnedTarget,
    cost: u64,
    is_credential: bool,
    needs_receipt: bool,
}

impl OwnedCheck {
    pub fn new(check: &CheckRequest<'_>) -> Self {
        Self {
            target: OwnedTarget::new(&check.target),
            cost: check.cost,
            is_credential: check.is_credential,
            needs_receipt: check.needs_receipt,
        }
    }

    pub fn get(&self) -> CheckRequest<'_> {
        CheckRequest {
            target: self.target.get(),
            cost: self.cost,
            is_credential: self.is_credential,
            needs_receipt: self.needs_receipt,
        }
    }
}
